"""A client that would notice a reload of this host's Consul: busy_client.py TOKEN FILE

Creates FILE once it holds a session. Until FILE is removed, it keeps updating the session's check and changing other
registrations. Fails if any request does, or if the session has ended.
"""

import http.client
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

TOKEN = sys.argv[1]
RUNNING = Path(sys.argv[2])
# They make a reload take long enough.
IDLE_SERVICES = [f"idle-{number}" for number in range(50)]


def put(path: str, body: object = None) -> str:
    connection = http.client.HTTPConnection("127.0.0.1", 8500, timeout=30)
    connection.request("PUT", f"/v1/{path}", None if body is None else json.dumps(body), {"X-Consul-Token": TOKEN})
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    assert response.status == 200, f"{path}: {response.status} {text}"
    return text


def update_check() -> None:
    while RUNNING.exists():
        put("agent/check/pass/busy")


def change_service() -> None:
    while RUNNING.exists():
        put("agent/service/register", {"Name": "changing"})
        put("agent/service/deregister/changing")


for name in IDLE_SERVICES:
    put("agent/service/register", {"Name": name})
put("agent/service/register", {"Name": "busy", "Check": {"CheckID": "busy", "TTL": "10m", "Status": "passing"}})
session = json.loads(put("session/create", {"Checks": ["busy"]}))["ID"]

RUNNING.touch()
with ThreadPoolExecutor() as pool:
    for job in [pool.submit(work) for work in [update_check, update_check, change_service]]:
        job.result()

put(f"session/renew/{session}")
for name in [*IDLE_SERVICES, "busy"]:
    put(f"agent/service/deregister/{name}")
