"""Test application on nacos-sdk-python, which uses gRPC. See ../README.md for its interface."""

import asyncio
import json
import os
import sys

from v2 import nacos
from v2.nacos.utils.net_util import NetUtils

GROUP = "DEFAULT_GROUP"
ENV = os.environ


def emit(event, **fields):
    print(json.dumps({"event": event, **fields}), file=sys.__stdout__, flush=True)


def check(result):
    if not result:
        raise RuntimeError(f"the call returned {result!r}")
    return result


async def on_instances(instances):
    emit("instances", instances=sorted(f"{i.ip}:{i.port}" for i in instances if i.healthy and i.enabled))


async def on_config(_tenant, _group, _data_id, content):
    emit("config", content=content)


async def run():
    options = nacos.ClientConfig(ENV["NACOS_SERVERS"], namespace_id=ENV.get("NACOS_NAMESPACE", ""))
    options.set_log_dir(ENV["APP_DIR"] + "/logs").set_cache_dir(ENV["APP_DIR"] + "/cache")
    options.set_load_cache_at_start(False).set_update_cache_when_empty(True)
    if ENV.get("NACOS_PASSWORD"):
        options.username, options.password = "app", ENV["NACOS_PASSWORD"]
    naming = await nacos.NacosNamingService.create_naming_service(options)
    config = await nacos.NacosConfigService.create_config_service(options)

    instance = {"service_name": ENV["APP_SERVICE"], "ip": ENV["APP_IP"], "port": int(ENV["APP_PORT"])}
    entry = {"data_id": ENV["APP_DATA_ID"], "group": GROUP}
    check(await naming.register_instance(nacos.RegisterInstanceParam(**instance, metadata={"app.client": "python"})))
    await naming.subscribe(nacos.SubscribeServiceParam(service_name=ENV["APP_PEER"], subscribe_callback=on_instances))
    emit("config", content=check(await config.get_config(nacos.ConfigParam(**entry))))
    await config.add_listener(**entry, listener=on_config)
    emit("ready")

    while line := await asyncio.to_thread(sys.stdin.readline):
        command, _, argument = line.rstrip("\n").partition(" ")
        try:
            if command == "publish":
                check(await config.publish_config(nacos.ConfigParam(**entry, content=argument)))
            elif command == "deregister":
                check(await naming.deregister_instance(nacos.DeregisterInstanceParam(**instance)))
            elif command == "services":
                page = await naming.list_services(nacos.ListServiceParam(page_size=1000))
                emit("services", services=sorted(page.services))
            else:
                emit("error", message=f"unknown command: {command}")
        except Exception as error:
            emit("error", message=str(error))


async def main():
    sys.stdout = sys.stderr  # Keeps the library's output out of the event stream.
    # The library cannot send any request from a host that has only loopback addresses.
    NetUtils.get_local_ip = lambda: ENV["APP_IP"]
    # Exit without waiting for the library's background tasks.
    try:
        await run()
    except Exception as error:
        emit("error", message=str(error))
        os._exit(1)
    os._exit(0)


asyncio.run(main())
