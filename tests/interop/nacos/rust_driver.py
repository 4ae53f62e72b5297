"""Runs commands from standard input with nacos-sdk-rust-binding-py. `programs.py` describes them."""

import asyncio
import json
import os
import sys

import nacos_sdk_rust_binding_py as nacos

GROUP = "DEFAULT_GROUP"


def say(kind, value):
    # One write, because listeners run in other threads.
    os.write(1, f"> {json.dumps([kind, value])}\n".encode())


async def run(naming, config, command, name, value):
    def on_instances(instances):
        say(f"service {name}", [{"ip": one.ip, "port": one.port} for one in instances])

    match command:
        case "register":
            await naming.register_instance(name, GROUP, nacos.NacosServiceInstance(**value))
        case "subscribe":
            await naming.subscribe(name, GROUP, None, on_instances)
        case "publish":
            return await config.publish_config(name, GROUP, value)
        case "get":
            return await config.get_config(name, GROUP)
        case "listen":
            await config.add_listener(name, GROUP, lambda response: say(f"config {name}", response.content))
        case _:
            raise ValueError(command)
    return True


async def main(servers, namespace, password):
    login = {"username": "nacos", "password": password} if password else {}
    options = nacos.ClientOptions(servers, namespace, **login)
    # The blocking clients hold the GIL, and deadlock if a listener is called meanwhile.
    clients = nacos.AsyncNacosNamingClient(options), nacos.AsyncNacosConfigClient(options)
    while line := await asyncio.to_thread(sys.stdin.readline):
        try:
            say("result", await run(*clients, *json.loads(line)))
        except RuntimeError as error:
            say("result", f"error {error}")


asyncio.run(main(*sys.argv[1:]))
