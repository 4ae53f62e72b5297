"""Runs commands from standard input with nacos-sdk-rust-binding-py. `programs.py` describes them."""

import json
import os
import sys

import nacos_sdk_rust_binding_py as nacos

GROUP = "DEFAULT_GROUP"


def say(kind, value):
    # One write, because listeners run in other threads.
    os.write(1, f"> {json.dumps([kind, value])}\n".encode())


def run(naming, config, command, name, value):
    def on_instances(instances):
        say(f"service {name}", [{"ip": one.ip, "port": one.port} for one in instances])

    match command:
        case "register":
            naming.register_instance(name, GROUP, nacos.NacosServiceInstance(**value))
        case "subscribe":
            naming.subscribe(name, GROUP, None, on_instances)
        case "publish":
            return config.publish_config(name, GROUP, value)
        case "get":
            return config.get_config(name, GROUP)
        case "listen":
            config.add_listener(name, GROUP, lambda response: say(f"config {name}", response.content))
        case _:
            raise ValueError(command)
    return True


def main(servers, namespace, password):
    login = {"username": "nacos", "password": password} if password else {}
    options = nacos.ClientOptions(servers, namespace, **login)
    clients = nacos.NacosNamingClient(options), nacos.NacosConfigClient(options)
    for line in sys.stdin:
        try:
            say("result", run(*clients, *json.loads(line)))
        except RuntimeError as error:
            say("result", f"error {error}")


main(*sys.argv[1:])
