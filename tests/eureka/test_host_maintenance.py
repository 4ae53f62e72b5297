"""Eureka clients see the maintenance of a host, whichever node stores it."""

from tests.eureka.harness import serving


async def test_only_the_drained_hosts_instance_is_out_of_service():
    async with serving() as server:
        for number in (1, 2):
            node = {"Node": f"other{number}", "Address": f"10.1.1.{number}"}
            await server.consul("catalog/register", node | {"Service": {"Service": "pay", "Port": 80}})
        for enable, expected in (("false", "UP_2_"), ("true", "OUT_OF_SERVICE_1_UP_1_"), ("false", "UP_2_")):
            await server.consul(f"raftreg/maintenance?enable={enable}&host=10.1.1.1")
            counts, _ = await server.fetch()
            assert expected == counts
