"""Regenerates the screenshots of the web UI in docs/img from a running `raftreg demo`.

Usage: raftreg demo --kill-every 25s, then a few minutes later: python docs/update_screenshots.py [ADDRESS]

It needs Playwright and Chromium. `tests/interop/install.sh fonts` provides the fonts, if the system lacks them.
"""

import os
import shutil
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import sync_playwright

DOCS = Path(__file__).resolve().parent
FONTS = DOCS.parent / ".clients" / "fonts"
SIZE_MAX = 200_000
STEADY = ".members:has(li):not(:has(li .mark:not(.passing)))"
# File name -> view, colour scheme, and an element that shows that the view is complete.
SCREENSHOTS = {
    "ui-cluster": ("cluster", "dark", "[data-phase=replicating]:not(:has(.down))"),
    "ui-overview": ("", "light", "[data-verdict]"),
    "ui-service": ("service?name=payment", "light", "[data-traffic=service-splitter] .split"),
    "ui-key": ("key?name=config/payment/settings.json", "light", "[data-version]"),
}


def main(address: str = "127.0.0.1:8500") -> None:
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        fonts = Path(folder) / "fonts.conf"
        fonts.write_text(
            f"<fontconfig><dir>{FONTS}</dir><dir>/usr/share/fonts</dir><cachedir>{folder}</cachedir></fontconfig>"
        )
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"),
            args=["--no-sandbox", "--disable-lcd-text", "--font-render-hinting=none"],
            env={**os.environ, "FONTCONFIG_FILE": str(fonts)},
        )
        for name, (view, scheme, ready) in SCREENSHOTS.items():
            page = browser.new_page(
                viewport={"width": 1360, "height": 900}, color_scheme=scheme, locale="en-GB"
            )
            page.set_default_timeout(120_000)
            page.goto(f"http://{address}/ui/{view}")
            # Try again if an election began meanwhile.
            while True:
                page.wait_for_selector(STEADY)
                page.wait_for_selector(ready)
                page.wait_for_timeout(500)
                image = page.screenshot()
                if page.locator(STEADY).count() and page.locator(ready).count():
                    break
            if len(image) > SIZE_MAX:
                sys.exit(f"{name}.png would have {len(image)} bytes, more than {SIZE_MAX}")
            (DOCS / "img" / f"{name}.png").write_bytes(image)
            page.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
