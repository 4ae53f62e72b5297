"""The manual's first example of mutual TLS, and its migration of the sample services."""

from collections import Counter
from contextlib import ExitStack, closing

import pytest

from tests.docs.pages import Block, Reader, blocks
from tests.e2e.cluster import request, wait_until
from tests.interop.installed import CLIENTS, ENVOY, needs
from tests.interop.rollouts import steady_traffic

pytestmark = [needs("envoy", "services"), pytest.mark.timeout(240)]

PAGE = list(blocks("docs/mutual-tls.md"))
SETUP = PAGE[:2]  # starts a node, and creates the CA
WITH_ENVOY = [block for block in PAGE if block.how.startswith("envoy")]
FIRST_EXAMPLE = WITH_ENVOY[:3]  # the server, the caller, and the calls
MIGRATION = WITH_ENVOY[3:]


class MigratingReader(Reader):
    def _here(self, code):
        code = code.replace("--service web)", "--service web --listen 9001 --admin 9901)")
        code = code.replace("envoy --config", "envoy --disable-hot-restart --concurrency 1 --config")
        return super()._here(code.replace("curl ", "curl --fail "))

    def stop(self, instance):
        (process,) = (one for one in self._running if f"--id {instance} " in one.args[-1])
        process.terminate()
        process.wait(30)


def test_the_first_call_is_denied_until_an_intention_allows_it(tmp_path):
    with closing(Reader(tmp_path, ENVOY.parent)) as reader:
        for block in SETUP + FIRST_EXAMPLE:
            reader.check(block)


def test_the_migration_fails_no_request(tmp_path):
    with closing(MigratingReader(tmp_path, CLIENTS / "services" / "bin", ENVOY.parent)) as reader:

        def post(service, body):
            return request(int(reader.port("9001")), "POST", f"/{service}", body.encode(), Host=service)

        def order():
            return post("order", f'{{"user": "{user}", "item": "tea"}}').status

        with ExitStack() as traffic:
            for block in SETUP + MIGRATION:
                if "--id order-new" in block.code:
                    user = post("user", '{"name": "Ada"}').json()["id"]
                    wait_until("an order", lambda: order() == 201, 60)
                    statuses = traffic.enter_context(steady_traffic(order))
                reader.check(block)
                if block.language == "console":
                    reader.stop(f"{block.code.split()[3]}-old")
            count = len(statuses)
            wait_until("more orders", lambda: len(statuses) > count + 10, 60)
        assert {201} == set(statuses), Counter(statuses)
        print(len(statuses), "orders")
        for source, service in (("web", "order"), ("order", "user")):
            lines = f"$ raftreg explain {service} --from {source}\n...plain text: none (strict)\n"
            reader.check(Block("console", lines, ""))
