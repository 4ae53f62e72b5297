"""`raftreg kv import` of the ZIP files that Nacos's console exports."""

import asyncio
import io
import zipfile

import pytest

from raftreg.cli.kv import nacos_export
from tests.cli.test_cli import Runner
from tests.nacos.client import nacos_node

CONFIGS = {"DEFAULT_GROUP/orders.yml": "port: 端口\r\n", "支付/rules": "{}", "G/007": ""}
OLD_FORMAT = {".meta.yml": "DEFAULT_GROUP.orders~yml.app=orders\r\n"}
NEW_FORMAT = {
    ".metadata.yml": """metadata:
- appName: orders
  dataId: orders.yml
  desc: 订单
  group: DEFAULT_GROUP
  type: yaml
- {appName: '', dataId: rules, desc: null, group: 支付, type: json}
- {appName: '', dataId: '007', group: G, type: null}
"""
}


def pack(files, method=zipfile.ZIP_DEFLATED):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", method) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return buffer.getvalue()


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("metadata", "namespace", "types"),
    [({}, "", "yaml text text"), (OLD_FORMAT, "", "yaml text text"), (NEW_FORMAT, "prod", "yaml json text")],
)
async def test_nacos_clients_read_the_imported_configurations(metadata, namespace, types):
    async with nacos_node() as node:
        cli, options = (
            Runner(f"127.0.0.1:{node.server.http_port}"),
            ["--namespace", namespace] * bool(namespace),
        )
        given = pack(CONFIGS | metadata | {"G/": "", "__MACOSX/G/._007": "x"})
        assert "stored 3 keys\n" == await asyncio.to_thread(
            cli.output, "kv", "import", "-", *options, given=given
        )
        client = await node.connect()
        for (name, content), type_name in zip(CONFIGS.items(), types.split(), strict=True):
            group, data_id = name.split("/")
            found = await client.ok("ConfigQueryRequest", dataId=data_id, group=group, tenant=namespace)
            assert (content, type_name) == (found["content"], found["contentType"])


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (pack({}), "has no configurations"),
        (pack(CONFIGS)[:-30], "is damaged"),
        (pack({"G/a": "abcd"}, zipfile.ZIP_STORED).replace(b"abcd", b"abce"), "is damaged"),
        (pack({"G/a": "1", "G/b": "2"}).replace(b"G/b", b"G/a"), "appears twice"),
        (pack(CONFIGS | {"export/G/a": ""}), '"export/G/a" is not named GROUP/DATAID'),
        (pack({"../a": ""}), "is not named GROUP/DATAID"),
        (pack({"G/a\n": ""}), "printable"),
        (pack({"G/a": "端口".encode("gbk")}), '"G/a" is not valid UTF-8'),
        (pack({"G/a": ""}, zipfile.ZIP_BZIP2), "another method"),
        (pack({"G/a": bytes(600_000)}), '"G/a" has 600000 bytes'),
        (pack({f"G/{number}": bytes(400_000) for number in range(3)}), "unpacks to more than 1 MiB"),
        (pack({f"G/{number}": "" for number in range(11)}), "more than 10 entries"),
        (pack({"G/007": ""} | NEW_FORMAT), "which the ZIP file lacks"),
        (pack(CONFIGS | {".metadata.yml": "metadata: [1]"}), "must have a list"),
        (pack(CONFIGS | {".metadata.yml": "a: &a [*a]"}), "aliases expand"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_invalid_export_stores_nothing(cli, tmp_path, monkeypatch, content, message):
    monkeypatch.setattr(nacos_export, "ENTRIES_MAX", 10)
    monkeypatch.setattr(nacos_export, "BYTES_MAX", 1 << 20)
    (tmp_path / "export.zip").write_bytes(content)
    assert message in cli.failure("kv", "import", str(tmp_path / "export.zip"))
    assert "" == cli.output("kv", "list", "nacos/")


def test_decrypted_secrets_get_a_warning_and_a_namespace_needs_a_zip_file(cli):
    result = cli.run("kv", "import", "-", "--dry-run", given=pack({"G/cipher-aes-db": "secret"}))
    assert (0, True) == (result.exit_code, "stores values unencrypted" in result.stderr)
    assert 2 == cli.run("kv", "import", "-", "--namespace", "prod", given=b"[]").exit_code
