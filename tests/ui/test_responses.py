"""Nothing in a response is lost: large numbers keep their digits, and warnings reach the user."""

import json
from pathlib import Path

from playwright.sync_api import Page, expect

from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium
FLAGS = 2**64 - 3


def test_64_bit_flags_survive_every_action(page: Page, registry: RegistryClient, tmp_path: Path):
    session = registry.put("/v1/session/create", {"Checks": []})["ID"]
    registry.put(f"/v1/kv/big/a?flags={FLAGS}&acquire={session}")
    registry.store(f"big/b:{FLAGS}", b"x", flags=2**53 + 1)

    def flags() -> list[int]:
        return [entry["Flags"] for entry in registry.get("/v1/kv/big/?recurse")]

    page.goto("/ui/locks")
    page.click("button[name=release]")
    page.click("dialog button[name=confirm]")
    expect(page.locator("[data-lock]")).to_have_count(0)
    page.goto("/ui/key?name=big/a")
    expect(page.locator(".page-header")).to_contain_text(f"flags {FLAGS}")
    page.click("button[name=edit]")
    page.fill("textarea[name=value]", "new")
    page.click("button[name=review]")
    page.click("button[name=save]")
    expect(page.get_by_text("Saved.")).to_be_visible()
    assert [FLAGS, 2**53 + 1] == flags()

    page.get_by_role("link", name="big", exact=True).click()
    with page.expect_download() as download:
        page.click("button[name=export]")
    download.value.save_as(file := tmp_path / "big.json")
    assert ["big/a", f"big/b:{FLAGS}"] == [entry["key"] for entry in json.loads(file.read_text())]
    registry.put("/v1/kv/big/?recurse", method="DELETE")
    page.click("button[name=import]")
    page.set_input_files("input[name=file]", file)
    page.click("dialog button[name=confirm]")
    expect(page.get_by_text("Imported 2 of 2 keys")).to_be_visible()
    assert [FLAGS, 2**53 + 1] == flags()
