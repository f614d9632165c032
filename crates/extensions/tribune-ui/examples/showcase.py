#!/usr/bin/env python3
"""Runs a federation in the middle of an incident, for working on the web UI and for its screenshots.

Usage: showcase.py TRIBUNE DIRECTORY

Eight datacenters with ACLs and 200 services run on 127.77.0.0/16 (Linux only) until Ctrl-C. Proxies add round-trip
times. One datacenter is relayed and one becomes unreachable. Every failure comes from a real check.
"""

import asyncio, json, os, random, signal, subprocess, sys, time, urllib.request

BINARY, DIRECTORY = map(os.path.abspath, sys.argv[1:3])
ROOT = "11111111-2222-4333-8444-555555555555"
# The round-trip time to each datacenter in milliseconds.
ROUND_TRIPS = {"fra1": 0, "ams1": 7, "lon1": 14, "iad1": 88, "sfo1": 146, "sin1": 164, "gru1": 110, "syd1": 250}
# The relay is also the primary, because ACL replication needs a direct link.
RELAYED, RELAY, LOST, OLD_CERTIFICATE = "gru1", "iad1", "syd1", "sin1"
CHECKED = "checkout payments search-indexer orders-db mail auth cart gateway inventory storefront".split()
AREAS = "ads audit billing catalog chat fraud geo identity ledger media notify orders pricing profile promo".split()
AREAS += "reports returns shipping tax".split()
OTHERS = [f"{area}-{part}" for area in AREAS for part in "api cache cron db export queue stream sync web worker".split()]
responses, processes = {}, {}


def host(dc, number):
    return f"127.77.{list(ROUND_TRIPS).index(dc) + 1}.{number}"


def agents(dc):
    """Returns the name and host number of each server and each client agent."""
    servers, clients = (3, 4) if dc == "fra1" else (1, 0)
    return [(f"{dc}-server-{n}", n) for n in range(1, servers + 1)], [(f"{dc}-app-{n}", 10 + n) for n in range(1, clients + 1)]


def call(method, dc, number, path, body=None, token=ROOT):
    data = body.encode() if isinstance(body, str) else json.dumps(body).encode() if body is not None else None
    request = urllib.request.Request(f"http://{host(dc, number)}:8500/v1/{path}", data, {"X-Consul-Token": token}, method=method)
    for attempts_left in reversed(range(240)):
        try:
            return json.loads(urllib.request.urlopen(request, timeout=20).read() or "null")
        except OSError:
            if not attempts_left:
                raise
            time.sleep(0.5)


def start(dc, name, number, is_server):
    kind = "server" if is_server else "client"
    config = {
        "node_name": name, "datacenter": dc, "primary_datacenter": RELAY, "server": is_server, "data_dir": name,
        "bind_addr": host(dc, number), "client_addr": host(dc, number), "retry_join": [host(dc, 1)], "retry_interval": "1s",
        "ca_file": "consul-agent-ca.pem", "cert_file": f"{dc}-{kind}-consul-0.pem", "key_file": f"{dc}-{kind}-consul-0-key.pem",
        "verify_incoming": True, "verify_outgoing": True, "verify_server_hostname": True, "ui_config": {"enabled": True},
        "node_meta": {"zone": f"{dc}-{'abc'[number % 3]}"},
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT, "replication": ROOT, "dns": ROOT}},
    }
    if is_server:
        config.update(bootstrap_expect=len(agents(dc)[0]), serf_wan=host(dc, number), advertise_addr_wan=host(dc, 100 + number))
        config.update(retry_join_wan=[] if dc == RELAY else [host(RELAY, 101)], retry_interval_wan="1s")
        config["federation"] = {"via": [RELAY]} if dc == RELAYED else {"replicate_from": [LOST]} if dc == "fra1" else {}
    json.dump(config, open(f"{name}.json", "w"))
    log = open(f"{name}.log", "w")
    processes[name] = subprocess.Popen([BINARY, "agent", f"-config-file={name}.json"], stdout=log, stderr=log)


async def relay_bytes(reader, writer, dc):
    loop, delay = asyncio.get_running_loop(), ROUND_TRIPS[dc] / 2000
    try:
        while data := await reader.read(1 << 16):
            loop.call_later(delay, writer.write, data)
    except OSError:
        pass
    loop.call_later(delay + 0.01, writer.close)


async def serve():
    """Serves the health endpoints of all instances, and a proxy in front of each server's WAN port."""

    async def health(reader, writer):
        path = ((await reader.read(4096)).split() + [b"", b""])[1].decode()
        status, text = responses.get(path, ("200 OK", "ok"))
        writer.write(f"HTTP/1.1 {status}\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())
        writer.close()

    def proxy(dc, number):
        async def connect(reader, writer):
            if dc == RELAYED:
                return writer.close()
            try:
                far_reader, far_writer = await asyncio.open_connection(host(dc, number), 8302)
            except OSError:
                return writer.close()
            await asyncio.gather(relay_bytes(reader, far_writer, dc), relay_bytes(far_reader, writer, dc))

        return connect

    for dc in ROUND_TRIPS:
        await asyncio.start_server(health, host(dc, 200), 8080)
        for _, number in agents(dc)[0]:
            await asyncio.start_server(proxy(dc, number), host(dc, 100 + number), 8302)


def register(dc, service, index, token=ROOT, version="v1.41", port=8080):
    places = agents(dc)[1] or agents(dc)[0]
    url = f"http://{host(dc, 200)}:{port}/{dc}/{service}/{index}"
    body = {"Name": service, "ID": f"{service}-{index}", "Port": 8000 + index, "Tags": [version], "Meta": {"version": version, "team": "shop"},
            "Check": {"Name": "HTTP health", "HTTP": url, "Interval": "5s", "Status": "passing"}}
    call("PUT", dc, places[index % len(places)][1], "agent/service/register", body, token)


def populate(dc):
    chance = random.Random(dc)
    for service in CHECKED:
        for index in range(1, (4 if dc == "fra1" else chance.choice([2, 3, 4, 6])) + 1):
            register(dc, service, index)
    operations = [{"Node": {"Verb": "set", "Node": {"Node": f"{dc}-pool-{n}", "Address": f"10.{len(dc)}.0.{n}"}}} for n in range(1, 7)]
    for service in OTHERS:
        for index in range(chance.choice([0, 2, 2, 3, 4]) if dc != "fra1" else 3):
            instance = {"ID": f"{service}-{index + 1}", "Service": service, "Port": 9000}
            operations.append({"Service": {"Verb": "set", "Node": f"{dc}-pool-{chance.randint(1, 6)}", "Service": instance}})
    for at in range(0, len(operations), 64):
        call("PUT", dc, 1, "txn", operations[at : at + 64])


def play():
    put = lambda path, body=None, token=ROOT: call("PUT", "fra1", 11, path, body, token)
    put("acl/policy", {"Name": "read-everything", "Description": "Dashboards", "Rules": "\n".join(f'{it}_prefix "" {{ policy = "read" }}' for it in ["service", "node", "key"])})
    role = put("acl/role", {"Name": "on-call", "Description": "The weekly rotation", "Policies": [{"Name": "global-management"}]})
    maria, deploy = (put("acl/token", {"Description": name, "Roles": [{"ID": role["ID"]}]})["SecretID"] for name in ["Maria Okafor", "deploy pipeline"])
    viewer = put("acl/token", {"Description": "Wallboard", "Policies": [{"Name": "read-everything"}], "ExpirationTTL": "720h"})
    for service in CHECKED:
        put("acl/token", {"Description": f"{service} service", "ServiceIdentities": [{"ServiceName": service}]})
    for dc in ROUND_TRIPS:
        populate(dc)
    put("config", {"Kind": "sameness-group", "Name": "nearest", "DefaultForFailover": True, "IncludeLocal": True, "Members": [{"Peer": "*"}]})
    call("POST", "fra1", 11, "query", {"Name": "payments-anywhere", "Service": {"Service": "payments", "Failover": {"NearestN": 2}}})
    session = put("session/create", {"Name": "orders-db leader"})["ID"]
    put(f"kv/service/orders-db/leader?acquire={session}", "orders-db-1")
    pool = lambda size: json.dumps({"database": "orders-db.service.consul", "pool_size": size, "timeout": "2s"}, indent=2)
    put("kv/config/checkout/pool.json", pool(40), deploy)
    print(f"http://{host('fra1', 11)}:8500/ui/\nadministrator: {maria}\nread-only:     {viewer['SecretID']}", flush=True)
    time.sleep(60)
    for index in range(1, 5):
        register("fra1", "checkout", index + 4, deploy, "v1.42")
        call("PUT", "fra1", 11 + index % 4, f"agent/service/deregister/checkout-{index}")
        time.sleep(10)
    put("tribune/maintenance?node=fra1-app-3&service-id=inventory-2&enable=true&reason=disk%20replacement", None, maria)
    put("kv/config/checkout/pool.json", pool(4), maria)
    time.sleep(20)
    responses.update({f"/fra1/checkout/{index}": ("503 Service Unavailable", "pool exhausted") for index in range(5, 9)})
    responses.update({f"/{it}": ("429 Too Many Requests", "queue length 1840") for it in ["fra1/mail/2", "ams1/mail/1"]})
    responses.update({f"/sfo1/payments/{index}": ("502 Bad Gateway", "card processor timed out") for index in range(1, 7)})
    responses["/lon1/cart/1"] = ("500 Internal Server Error", "cache unreachable")
    for dc, index in [("fra1", 1), ("fra1", 2), ("iad1", 1)]:
        register(dc, "search-indexer", index, port=9200)
    processes[f"{LOST}-server-1"].send_signal(signal.SIGSTOP)
    print("the incident has begun", flush=True)


async def main():
    os.makedirs(DIRECTORY)
    os.chdir(DIRECTORY)
    tls = lambda *arguments: subprocess.run([BINARY, "tls", *arguments], check=True, capture_output=True)
    tls("ca", "create")
    await serve()
    for dc in ROUND_TRIPS:
        for kind, nodes in zip(["server", "client"], agents(dc)):
            tls("cert", "create", f"-{kind}", f"-dc={dc}", f"-days={9 if dc == OLD_CERTIFICATE else 365}")
            for name, number in nodes:
                start(dc, name, number, kind == "server")
    await asyncio.to_thread(play)
    await asyncio.Event().wait()


try:
    asyncio.run(main())
except KeyboardInterrupt:
    pass
finally:
    for process in processes.values():
        process.kill()
