"""Applications that notice a broken guarantee of the migration guide: applications.py DC [OTHER_DC OTHER_CLIENT_HOST]

Runs on a client host. Each guarantee in `main` is repeated in its own thread, which counts its rounds in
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
from collections.abc import Callable
from pathlib import Path
from typing import Any

DC, OTHER_DC, OTHER_HOST = [*sys.argv[1:], "", ""][:3]
LAB = Path(os.environ["LAB"])
SHARED = LAB / "applications"
TOKEN = (SHARED / "app.token").read_text().strip()
CONSUL_CA = SHARED / "consul-agent-ca.pem"
# The client host of the secondary serves no HTTPS.
HAS_HTTPS = CONSUL_CA.exists() and DC == "dc1"
TIMEOUT = 30

Connection = http.client.HTTPConnection
Json = Any


class Unavailable(Exception):
    """A request has failed, as it may only while an agent restarts."""


def agents_may_restart() -> bool:
    return (SHARED / "restarts").exists()


def this_host() -> Connection:
    return http.client.HTTPConnection("127.0.0.1", 8500, timeout=TIMEOUT)


def with_tls(host: str) -> Connection:
    trust = ssl.create_default_context(cafile=CONSUL_CA)
    trust.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return http.client.HTTPSConnection(host, 8501, timeout=TIMEOUT, context=trust)


def other_site() -> Connection:
    return http.client.HTTPConnection(OTHER_HOST, 8500, timeout=TIMEOUT)


def send(connection: Connection, method: str, path: str, body: object = None, token: str = TOKEN) -> tuple[int, str]:
    connection.request(method, "/v1/" + path, None if body is None else json.dumps(body), {"X-Consul-Token": token})
    response = connection.getresponse()
    return response.status, response.read().decode()


def call(connection: Connection, method: str, path: str, body: object = None) -> Json:
    status, text = send(connection, method, path, body)
    if status >= 500 or "no server could verify" in text:
        raise Unavailable(f"{method} {path}: {status} {text}")
    assert status == 200, f"{method} {path}: {status} {text}"
    return json.loads(text or "null")


def put(path: str, body: object = None) -> Json:
    return call(this_host(), "PUT", path, body)


def wait_for_instances(service: str, expected: list[str]) -> None:
    """Waits until the other site, or else this one, sees exactly the given healthy instances here."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        entries = call(other_site() if OTHER_DC else this_host(), "GET", f"health/service/{service}?passing&dc={DC}")
        if [entry["Service"]["ID"] for entry in entries] == expected:
            return
        assert time.monotonic() < deadline, f"expected {expected}: {entries}"
        time.sleep(0.5)


def check_writes(datacenter: str, reader: Connection, number: int) -> None:
    prefix = f"load/from-{DC}/"
    put(f"kv/{prefix}{number}?dc={datacenter}", number)
    acknowledged[datacenter].add(f"{prefix}{number}")
    lost = acknowledged[datacenter] - set(call(reader, "GET", f"kv/{prefix}?keys&consistent"))
    assert not lost, lost


def no_write_is_lost(number: int) -> None:
    check_writes(DC, this_host(), number)


def no_write_to_the_other_site_is_lost(number: int) -> None:
    check_writes(OTHER_DC, other_site(), number)


def the_lock_has_one_holder(_: int) -> None:
    put("agent/check/pass/renewed")
    put(f"session/renew/{holder}")
    assert put(f"kv/locks/api?acquire={rival}") is False, "granted again"
    assert lock_command.poll() is None or agents_may_restart(), "`consul lock` has exited"


def the_lock_is_not_granted_through_the_other_site(_: int) -> None:
    assert call(other_site(), "PUT", f"kv/locks/api?acquire={rival}&dc={DC}") is False, "granted again"


def the_lock_in_the_other_site_is_kept(_: int) -> None:
    put(f"session/renew/{remote_holder}?dc={OTHER_DC}")
    [entry] = call(other_site(), "GET", "kv/locks/remote")
    assert entry.get("Session") == remote_holder, entry


def a_steady_service_resolves(_: int) -> None:
    command = ["dig", f"@{OTHER_HOST or '127.0.0.1'}", "-p8600", f"steady.service.{DC}.consul"]
    answer = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    if "status: NOERROR" not in answer and "status: NXDOMAIN" not in answer:
        raise Unavailable(answer)
    assert "ANSWER: 1," in answer, answer


def a_changing_service_is_followed(number: int) -> None:
    check = {"TTL": "10m", "Status": "passing"}
    put("agent/service/register", {"Name": "rolling", "ID": f"rolling-{number}", "Check": check})
    for instance in call(this_host(), "GET", "agent/services"):
        if instance.startswith("rolling-") and instance != f"rolling-{number}":
            put(f"agent/service/deregister/{instance}")
    wait_for_instances("rolling", [f"rolling-{number}"])


def tokens_keep_their_validity(_: int) -> None:
    for directory, expected in [("valid", 200), ("revoked", 403)]:
        for file in (SHARED / directory).iterdir():
            status, text = send(this_host(), "GET", "acl/token/self", token=file.name)
            if status >= 500 or "no server could verify" in text:
                raise Unavailable(text)
            # The file is moved away before its token is revoked.
            assert status == expected or not file.exists(), f"a {directory} token: {status} {text}"


def https_keeps_its_issuer(_: int) -> None:
    for host in ["localhost", "10.0.1.11"]:
        try:
            call(with_tls(host), "GET", "status/leader")
        except ssl.SSLCertVerificationError as error:
            raise AssertionError(host) from error


def old_connections_reach_the_registry_in_charge(number: int) -> None:
    for scheme, connection in kept_open.items():
        try:
            call(connection, "PUT", f"kv/locks/{scheme}", number)
        except (ConnectionError, ssl.SSLEOFError) as error:
            # The enrollment of this host closes each of them, once.
            connection.close()
            assert scheme not in closed or agents_may_restart(), f"{scheme} was closed again: {error!r}"
            closed.add(scheme)
            continue
        assert call(this_host(), "GET", f"kv/locks/{scheme}?raw") == number, scheme


def repeat(guarantee: Callable[[int], None]) -> None:
    name = f"{DC}-{getattr(guarantee, '__name__', '')}"
    for number in range(sys.maxsize):
        try:
            guarantee(number)
        except Exception as error:  # noqa: BLE001
            is_outage = isinstance(error, Unavailable | OSError | http.client.HTTPException)
            if not (is_outage and agents_may_restart()):
                with (LAB / "logs.d/violations").open("a") as file:
                    print(time.strftime("%T"), name, repr(error), file=file)
        else:
            with (SHARED / "rounds" / name).open("a") as file:
                print(number, file=file)
        time.sleep(0.5)


def main() -> None:
    guarantees = [
        no_write_is_lost,
        the_lock_has_one_holder,
        a_steady_service_resolves,
        a_changing_service_is_followed,
        tokens_keep_their_validity,
        old_connections_reach_the_registry_in_charge,
    ]
    if HAS_HTTPS:
        guarantees.append(https_keeps_its_issuer)
    if OTHER_DC:
        guarantees += [
            no_write_to_the_other_site_is_lost,
            the_lock_is_not_granted_through_the_other_site,
            the_lock_in_the_other_site_is_kept,
        ]
    for guarantee in guarantees:
        (SHARED / "rounds" / f"{DC}-{guarantee.__name__}").touch()
        threading.Thread(target=repeat, args=[guarantee], daemon=True).start()
    (SHARED / f"{DC}.started").touch()
    while not (SHARED / "stop").exists():
        time.sleep(0.2)
    lock_command.terminate()


def accept_probes() -> None:
    while True:
        backend.accept()[0].close()


backend = socket.create_server(("127.0.0.1", 9000))
threading.Thread(target=accept_probes, daemon=True).start()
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
if OTHER_DC:
    # Only its servers pass the creation of a session to another datacenter.
    remote_holder = call(other_site(), "PUT", "session/create", {"TTL": "15s"})["ID"]
    assert put(f"kv/locks/remote?acquire={remote_holder}&dc={OTHER_DC}")
acknowledged: dict[str, set[str]] = {DC: set(), OTHER_DC: set()}
kept_open = {"http": this_host()}
if HAS_HTTPS:
    kept_open["https"] = with_tls("localhost")
closed: set[str] = set()
main()
