"""What the stored output of a check shows, and how often it is written."""

import pytest

from raftreg.api.schema.encode import check_json, health_json
from raftreg.checks.dial import ProbeFailed
from raftreg.formats.url_passwords import hide_password
from raftreg.model import Check, Node
from raftreg.state.commands import CheckUpdate
from tests.asynchronous import async_test
from tests.checks.fake_prober import WEB, http_check, run
from tests.checks.targets import Target, answer, probed


async def fail(scene, seconds, output_at):
    """Fail a probe in each of these seconds, and return the number of writes."""
    index = scene.registry.state.index
    for second in seconds:
        scene.answers["a"] = ProbeFailed(output_at(second))
        await scene.at(second)
    return scene.registry.state.index - index


@async_test(run)
async def test_new_reason_is_written_but_a_new_timestamp_is_not(scene):
    await scene.web(http_check("a", 1.0))
    assert 1 == await fail(scene, range(1, 60), lambda second: f"starting at {second}")
    assert 1 == await fail(scene, range(60, 90), lambda second: f"database is down at {second}")
    assert "database is down at 60" == scene.check("n1", "a").output


@async_test(run)
async def test_new_status_code_is_a_new_reason(scene):
    await scene.web(http_check("a", 1.0))
    await fail(scene, range(1, 15), lambda second: "500" if second < 10 else "503")
    assert "503" == scene.check("n1", "a").output


@async_test(run)
async def test_reason_that_keeps_changing_is_written_ever_less_often(scene):
    await scene.web(http_check("a", 1.0))
    # The first failure, then pauses of 5, 10, 20 and 40 s.
    assert 5 == await fail(scene, range(1, 150), lambda second: "x" * second)


@async_test(run)
async def test_stored_output_with_a_password_is_replaced(scene):
    url = "http://user:secret@web/"
    await scene.web(http_check(url, 1.0))
    await scene.registry.write(CheckUpdate("n1", url, "passing", f"HTTP GET {url}: 200 OK Output: "))
    await scene.at(1)
    await scene.at(2)
    assert "well" == scene.check("n1", url).output


@pytest.mark.real_time
@pytest.mark.parametrize("password", ["secret", "secret/x", "secret#", "x@secret", "%secret", "[secret]"])
@pytest.mark.parametrize(
    "response",
    [
        answer("200 OK"),
        b"",
        answer("302 Found", b"", "Location: /%zz"),
        answer("302 Found", b"", "Location: http://user:secret@[x/"),
        answer("302 Found", b"", "Location: http://user:secret@127.0.0.1:PORT/"),
    ],
)
async def test_no_outcome_shows_the_password(password, response):
    async with Target(response).listening() as target:
        outcome = await probed("http", HTTP=f"http://user:{password}@127.0.0.1:{target.port}/")
    assert "secret" not in outcome.output
    assert "user:***@" in outcome.output


@pytest.mark.parametrize(
    "url", ["http://web:80/a@b", "http://user@web:80/", "http://[::1]/a@b", "http://w/a:b@c"]
)
def test_url_without_a_password_is_unchanged(url):
    assert url == hide_password(url)


def test_lookups_hide_the_password_that_an_external_monitor_needs():
    check = Check("n1", "a", "a", definition={"HTTP": "http://user:secret@web/"})
    assert "secret" not in str(health_json(Node("n1", "", "10.0.0.1"), WEB, [check], "dc1"))
    assert "secret" in str(check_json(check))
