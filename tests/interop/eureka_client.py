"""Runs py_eureka_client as the application `py-shop`. Reads one JSON command per line, and prints one result."""

import asyncio
import json
import sys

# The library logs to the standard output that it finds when it is imported.
results, sys.stdout = sys.stdout, sys.stderr


async def main(url, address):
    from py_eureka_client import eureka_basic
    from py_eureka_client.eureka_client import EurekaClient

    client = EurekaClient(
        eureka_server=url,
        app_name="py-shop",
        instance_id="py host:1",
        instance_host=address,
        instance_ip=address,
        instance_port=6001,
        metadata={"a.b": "c"},
        renewal_interval_in_secs=1,
        duration_in_secs=4,
    )
    await client.start()
    for line in sys.stdin:
        command, argument = json.loads(line)
        result = None
        if command == "instances":
            found = client.applications.get_application(argument).up_instances if client.applications else []
            result = sorted(f"{one.hostName}:{one.port.port}" for one in found)
        elif command == "health":
            await client.register(status=argument)
        elif command == "override" and argument == "UP":
            await client.delete_status_override()
        elif command == "override":
            await eureka_basic.status_update(url, "PY-SHOP", "py host:1", 0, argument)
        else:
            await client.stop()
        print(json.dumps(result), file=results, flush=True)
        if command == "stop":
            return


asyncio.run(main(*sys.argv[1:]))
