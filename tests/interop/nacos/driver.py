"""Runs commands from standard input with nacos-sdk-python. `programs.py` describes them."""

import asyncio
import json
import sys

from v2 import nacos

GROUP = "DEFAULT_GROUP"


def say(kind, value):
    print(">", json.dumps([kind, value], default=lambda one: one.model_dump()), flush=True)


async def run_naming(naming, command, name, value):
    async def on_change(instances):
        say(f"service {name}", instances)

    match command:
        case "register":
            return await naming.register_instance(nacos.RegisterInstanceParam(service_name=name, **value))
        case "deregister":
            return await naming.deregister_instance(nacos.DeregisterInstanceParam(service_name=name, **value))
        case "batch":
            instances = [nacos.RegisterInstanceParam(service_name=name, **one) for one in value]
            batch = nacos.BatchRegisterInstanceParam(service_name=name, instances=instances)
            return await naming.batch_register_instances(batch)
        case "instances":  # The public calls read a cache that pushes fill.
            return (await naming.grpc_client_proxy.query_instance_of_service(name, GROUP, "", False)).hosts
        case "services":
            return (
                await naming.list_services(nacos.ListServiceParam(namespace_id="", page_size=100))
            ).services
        case "subscribe":
            await naming.subscribe(
                nacos.SubscribeServiceParam(service_name=name, subscribe_callback=on_change)
            )
            return True


async def run_config(config, command, name, value):
    async def on_change(tenant, group, data_id, content):
        say(f"config {name}", content or None)

    key = nacos.ConfigParam(data_id=name, group=GROUP, content=value or "", type="yaml")
    match command:
        case "publish":
            return await config.publish_config(key)
        case "get":
            return await config.get_config(key) or None
        case "remove":
            return await config.remove_config(key)
        case "listen":
            await config.add_listener(name, GROUP, on_change)
            return True


async def main(servers, namespace, password):
    builder = nacos.ClientConfigBuilder().server_address(servers).namespace_id(namespace)
    if password:
        builder.username("nacos").password(password)
    settings = builder.build()
    settings.set_update_cache_when_empty(True)
    naming = await nacos.NacosNamingService.create_naming_service(settings)
    config = await nacos.NacosConfigService.create_config_service(settings)
    while line := await asyncio.to_thread(sys.stdin.readline):
        command, name, value = json.loads(line)
        try:
            if command in ("publish", "get", "remove", "listen"):
                say("result", await run_config(config, command, name, value))
            else:
                say("result", await run_naming(naming, command, name, value))
        except nacos.NacosException as error:
            say("result", f"error {error.error_code}")


asyncio.run(main(*sys.argv[1:]))
