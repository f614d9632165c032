"""Applications that notice a broken guarantee of the migration guide: applications.py DC OTHER_DC OTHER_SERVER

Runs on a client host. Each function in `main` is repeated in its own thread, which counts its rounds in
$LAB/applications/rounds and appends its failures to $LAB/logs.d/violations.
"""
import http.client
import json
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path

DC, OTHER_DC, OTHER_SERVER = sys.argv[1:]
LAB = Path(os.environ["LAB"])
SHARED = LAB / "applications"
TOKEN = (SHARED / "app.token").read_text().strip()
SERVER_TLS = ssl.create_default_context(cafile=SHARED / "consul-agent-ca.pem")
AUTO_ENCRYPT_TLS = ssl.create_default_context(cafile=SHARED / "connect-ca.pem")
TIMEOUT = 30


def this_host():
    return http.client.HTTPConnection("127.0.0.1", 8500, timeout=TIMEOUT)


def this_host_with_tls():
    return http.client.HTTPSConnection("localhost", 8501, timeout=TIMEOUT, context=AUTO_ENCRYPT_TLS)


def other_site():
    return http.client.HTTPSConnection(OTHER_SERVER, 8501, timeout=TIMEOUT, context=SERVER_TLS)


def send(connection, method, path, body=None, token=TOKEN):
    connection.request(method, "/v1/" + path, None if body is None else json.dumps(body), {"X-Consul-Token": token})
    response = connection.getresponse()
    return response.status, response.read().decode()


def call(connection, method, path, body=None):
    status, text = send(connection, method, path, body)
    assert status == 200, f"{method} {path}: {status} {text}"
    return json.loads(text or "null")


def put(path, body=None):
    return call(this_host(), "PUT", path, body)


def wait_for_instances(service, expected):
    """Waits until the other site sees exactly the given healthy instances in this one."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        status, text = send(other_site(), "GET", f"health/service/{service}?passing&dc={DC}")
        if status == 200 and [entry["Service"]["ID"] for entry in json.loads(text)] == expected:
            return
        assert time.monotonic() < deadline, f"expected {expected}: {status} {text}"
        time.sleep(0.5)


def no_write_is_lost(number):
    put(f"kv/load/{number}", number)
    acknowledged.add(f"load/{number}")
    lost = acknowledged - set(call(this_host(), "GET", "kv/load/?keys"))
    assert not lost, lost


def the_lock_has_one_holder(_):
    put("agent/check/pass/renewed")
    put(f"session/renew/{holder}")
    assert put(f"kv/locks/api?acquire={rival}") is False, "granted again"
    _, granted = send(other_site(), "PUT", f"kv/locks/api?acquire={rival}&dc={DC}")
    assert granted.strip() != "true", "granted again through the other site"
    assert lock_command.poll() is None, "`consul lock` has exited"


def the_other_site_resolves_a_steady_service(_):
    command = ["dig", f"@{OTHER_SERVER}", "-p8600", f"steady.service.{DC}.consul"]
    answer = subprocess.run(command, capture_output=True, text=True).stdout
    assert "ANSWER: 1," in answer, answer


def the_other_site_follows_a_changing_service(number):
    check = {"TTL": "10m", "Status": "passing"}
    put("agent/service/register", {"Name": "rolling", "ID": f"rolling-{number}", "Check": check})
    if number > 0:
        put(f"agent/service/deregister/rolling-{number - 1}")
    wait_for_instances("rolling", [f"rolling-{number}"])


def tokens_keep_their_validity(_):
    for directory, expected in [("valid", 200), ("revoked", 403)]:
        for file in (SHARED / directory).iterdir():
            status, text = send(other_site(), "GET", "acl/token/self", token=file.name)
            # The file is moved away before its token is revoked.
            assert status == expected or not file.exists(), f"a {directory} token in {OTHER_DC}: {status} {text}"


def https_keeps_its_issuer(_):
    call(this_host_with_tls(), "GET", "status/leader")


def old_connections_reach_the_registry_in_charge(number):
    for scheme, connection in kept_open.items():
        try:
            call(connection, "PUT", f"kv/locks/{scheme}", number)
        except (ConnectionError, ssl.SSLEOFError) as error:
            # The guide closes each of them, once.
            connection.close()
            assert scheme not in closed, f"{scheme} was closed again: {error!r}"
            closed.add(scheme)
            continue
        assert call(this_host(), "GET", f"kv/locks/{scheme}?raw") == number, scheme


def repeat(guarantee):
    name = f"{DC}-{guarantee.__name__}"
    for number in range(sys.maxsize):
        try:
            guarantee(number)
        except Exception as error:
            with open(LAB / "logs.d/violations", "a") as file:
                print(time.strftime("%T"), name, repr(error), file=file)
        with open(SHARED / "rounds" / name, "a") as file:
            print(number, file=file)
        time.sleep(0.5)


def main():
    for guarantee in [
        no_write_is_lost,
        the_lock_has_one_holder,
        the_other_site_resolves_a_steady_service,
        the_other_site_follows_a_changing_service,
        tokens_keep_their_validity,
        https_keeps_its_issuer,
        old_connections_reach_the_registry_in_charge,
    ]:
        threading.Thread(target=repeat, args=[guarantee]).start()
    (SHARED / f"{DC}.started").touch()
    while True:
        backend.accept()[0].close()


backend = socket.create_server(("127.0.0.1", 9000))
checks = [
    {"CheckID": "probed", "Name": "probed", "TCP": "127.0.0.1:9000", "Interval": "2s"},
    {"CheckID": "renewed", "Name": "renewed", "TTL": "15s", "Status": "passing"},
]
put("agent/service/register", {"Name": "steady", "Checks": checks})
lock_command = subprocess.Popen(["consul", "lock", f"-token={TOKEN}", "locks/command", "sleep infinity"])
wait_for_instances("steady", ["steady"])
holder = put("session/create", {"TTL": "15s", "Checks": ["serfHealth", "probed", "renewed"]})["ID"]
rival = put("session/create")["ID"]
assert put(f"kv/locks/api?acquire={holder}")
acknowledged = set()
kept_open = {"http": this_host(), "https": this_host_with_tls()}
closed = set()
main()
