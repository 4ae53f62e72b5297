"""A file in `cache_dir` that is valid JSON, but not a valid response, is reported and ignored."""

import json
import socket

import pytest

from raftreg.client import AsyncClient, Unavailable
from tests.asynchronous import until
from tests.client.following import Pool, logged

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_waits")]


async def only_file(directory, pattern):
    await until(lambda: list(directory.glob(pattern)))
    (file,) = directory.glob(pattern)
    return file


async def test_settings_ignore_an_edited_cache_file(node, tmp_path, caplog):
    async with AsyncClient(node.address, cache_dir=tmp_path) as registry:
        await registry.kv.put("edited/size", "7")
        await registry.config("edited/", Pool)
        file = await only_file(tmp_path, "config-*.json")
        await registry.kv.delete("edited/size")
    row = {"Key": "edited/size", "Value": "Nw==", "Flags": 0, "CreateIndex": 1, "ModifyIndex": 1}
    edits = [
        [{"Key": "edited/size", "Value": "Nw=="}],
        [row | {"Value": "70"}],
        [row | {"Value": 70}],
        [row | {"Key": 70}],
        {},
    ]
    for number, edited in enumerate(edits):
        caplog.clear()
        directory = tmp_path / str(number)  # The previous client may still be writing to its own.
        directory.mkdir()
        (directory / file.name).write_text(json.dumps(edited))
        # An empty response makes the client consult its cache, like an outage.
        async with AsyncClient(node.address, cache_dir=directory) as registry:
            assert Pool() == (await registry.config("edited/", Pool)).value
        assert logged(caplog, "WARNING", "is damaged"), edited


async def test_lookup_ignores_an_edited_cache_file(node, tmp_path, caplog):
    async with AsyncClient(node.address, cache_dir=tmp_path) as registry:
        await registry.lookup("consul")
        file = await only_file(tmp_path, "service-*.json")
    rows = json.loads(file.read_text())
    rows[0]["Service"]["Port"] = "http"
    file.write_text(json.dumps(rows))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        async with AsyncClient(address, cache_dir=tmp_path, timeout=0.1) as registry:
            with pytest.raises(Unavailable):
                await registry.lookup("consul")
    assert logged(caplog, "WARNING", "is damaged")
