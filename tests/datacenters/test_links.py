"""The settings of links, and how a link treats its addresses."""

import asyncio

import msgpack
import pytest

from raftreg.config import load
from raftreg.datacenters.frames import CatalogFrame, encode_frame
from raftreg.errors import ConfigError
from tests.asynchronous import until
from tests.certificates import Authority
from tests.datacenters.sites import Sites, quick_links

pytestmark = pytest.mark.real_time


def urls(config):
    return {name: [one.url for one in some] for name, some in config.links.addresses.items()}


def test_settings_from_a_flag_and_from_toml(tmp_path):
    expected = {"dc2": ["http://10.2.0.1:8500", "http://[::1]:8500"], "dc3": ["https://r.example:8501"]}
    text = "dc1=10.1.0.1:8500,dc2=10.2.0.1:8500,dc3=https://r.example:8501,dc2=http://[::1]:8500"
    assert urls(load({"datacenters": text}, {}, in_dev=True)) == expected
    file, tokens = tmp_path / "raftreg.toml", tmp_path / "tokens"
    tokens.write_text("# links\ndc2 = abc=\n\ndc9=def\n")
    tokens.chmod(0o644)
    table = f'datacenter-tokens-file = "{tokens}"\n[datacenters]\n'
    file.write_text(table + 'dc2 = ["10.2.0.1:8500", "[::1]:8500"]\ndc3 = "https://r.example:8501"')
    config = load({}, {}, file, in_dev=True)
    assert (urls(config), config.links.tokens) == (expected, {"dc2": "abc=", "dc9": "def"})
    assert "can be read by others" in config.warnings[0]
    file.write_text(table)
    assert urls(load({}, {}, file, in_dev=True)) == {}
    tokens.write_text("dc2=abc\nhunter2\n")
    with pytest.raises(ConfigError, match="line 2: write NAME=SECRET") as error:
        load({}, {}, file, in_dev=True)
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("10.2.0.1:8500", "bad entry"),
        ("all=a:1", "reserved"),
        ("DC2=a:1", "bad name"),
        ("dc.2=a:1", "bad name"),
        ("dc2=a", "bad address"),
        ("dc2=a:0", "bad address"),
        ("dc2=ftp://a:1", "bad address"),
    ],
)
def test_invalid_links_are_rejected(text, reason):
    with pytest.raises(ConfigError, match=f"--datacenters: .*{reason}"):
        load({"datacenters": text}, {}, in_dev=True)


async def test_wrong_name_is_reported_and_the_next_address_is_tried(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc2, dc3 = await sites.start("dc2"), await sites.start("dc3")
        assert (await dc2.get("/v1/raftreg/catalog?name=dc2&since=x")).status == 400
        dc1 = await sites.start("dc1", {"dc2": dc3})
        link = dc1.datacenters.links["dc2"]
        await until(lambda: 'status 409: Wrong name: this is the datacenter "dc3"' in link.error)
        wires = {one.address: one for one in (await sites.wire(dc2), await sites.wire(dc2))}
        await dc1.relink({"dc2": [dc3, *wires]})
        await dc1.until_up("dc2")
        silent = str(link.address)
        wires[silent].drop()
        await dc2.register("web")
        await dc1.until_copied(dc2)
        assert (link.instances, str(link.address) != silent) == (2, True)
        await dc3.stop()
        await dc1.relink({"dc2": dc3})
        await until(lambda: link.error == f"{dc3.address}: connection refused")


@pytest.mark.parametrize(
    ("garbage", "reason"),
    [
        (b"<html>", "malformed frame: its length"),
        (b"\0\0\0\1\xc1", "frame: malformed"),
        (b"\0\0\0\2" + msgpack.packb([9]), "frame of version 9"),
    ],
)
async def test_bad_frames_mark_the_link_as_down_and_keep_the_copy(tmp_path, garbage, reason):
    streams = [encode_frame(CatalogFrame("begin", 5)) + encode_frame(CatalogFrame("complete", 5))]

    async def respond(reader, writer):
        is_stream = b"since=now" not in await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nX-Raftreg-Datacenter: dc2\r\n\r\n")
        writer.write((streams.pop() if streams and is_stream else b"") + garbage)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server, Sites(tmp_path) as sites:
        dc1 = await sites.start("dc1", {"dc2": f"127.0.0.1:{server.sockets[0].getsockname()[1]}"})
        link = dc1.datacenters.links["dc2"]
        await until(lambda: reason in link.error)
        assert (link.state, link.index) == ("down", 5)
        assert (await dc1.get("/v1/catalog/nodes?dc=dc2")).headers["X-Consul-KnownLeader"] == "false"
        await dc1.register("web")


async def test_a_slow_first_response_does_not_make_a_datacenter_distant(tmp_path):
    async with Sites(tmp_path) as sites:
        wire = await sites.wire(await sites.start("dc2"), delay_s=0.5)
        dc1 = await sites.start("dc1", {"dc2": wire})
        await until(lambda: wire.connections)
        await asyncio.sleep(0.1)
        wire.delay_s = 0.0
        await dc1.until_up("dc2")
        assert dc1.datacenters.links["dc2"].round_trip_s < 0.49


async def test_equally_near_datacenters_are_ordered_by_name(tmp_path):
    async with Sites(tmp_path) as sites:
        others = {name: await sites.start(name) for name in ("dc3", "dc2")}
        dc1 = await sites.start("dc1", others)
        await dc1.until_up(*others)
        for round_trip_s, expected in ((0.009, ["dc2", "dc3"]), (0.02, ["dc3", "dc2"])):
            links = dc1.datacenters.links
            links["dc2"].round_trip_s, links["dc3"].round_trip_s = round_trip_s, 0.001
            assert [link.name for link in dc1.datacenters.ordered()] == expected


async def test_https_with_a_delay_and_a_reloaded_ca(tmp_path):
    authority, ca_file = Authority(tmp_path), tmp_path / "trusted.pem"
    ca_file.write_bytes(Authority(tmp_path, "other").files.certificate.read_bytes())
    certificate, key = authority.issue("dc2")
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", https="127.0.0.1:0", tls_cert_file=certificate, tls_key_file=key)
        wire = await sites.wire(dc2.server.https_port, delay_s=0.04)
        dc1 = await sites.start("dc1", {"dc2": f"https://{wire.address}"}, datacenter_ca_file=ca_file)
        link = dc1.datacenters.links["dc2"]
        await until(lambda: "certificate verify failed" in link.error)
        ca_file.write_text("not a certificate")
        assert "it is not a PEM file" in (await dc1.server.reloads.run("test"))[0]
        ca_file.write_bytes(authority.files.certificate.read_bytes())
        assert await dc1.server.reloads.run("test") == []
        await dc2.register("web")
        await dc1.until_copied(dc2)
        assert len((await dc1.get("/v1/health/service/web?dc=dc2")).json) == 1
