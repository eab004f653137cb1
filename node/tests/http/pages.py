"""Tabs of headless Chromium on the web page."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, Locator, Page, Route

from contract import CONTRACT
from nodes import PATIENCE_S, ROOT, Node, until

SOURCE = ROOT / "node/api/src/http/page"
FROM_SOURCE = bool(os.environ.get("NARAD_PAGE_SOURCE"))
FILES = {"/" + file.name.removesuffix("index.html"): file.name for file in SOURCE.glob("[a-z]*.*[a-z]")}
MARKUP = '<img src="data:," onerror="document.title=1"><b>bold</b>'


def serve_file(page: Page, node: Node, path: str, prefix: str = "") -> None:
    # The program may lack a script that the source has.
    served = node.http.get("/page.js" if FROM_SOURCE and ("get", path) not in CONTRACT.routes() else path)
    body = (SOURCE / FILES[path]).read_bytes() if FROM_SOURCE else served.content
    headers = {name: served.headers[name] for name in ("content-type", "content-security-policy")}
    page.route(node.url + prefix + path, lambda route: route.fulfill(body=body, headers=headers))


@contextmanager
def tab(browser: Browser, node: Node, **options: Any) -> Iterator[Page]:
    """Fails on a script error or a breach of the content policy."""
    errors: list[str] = []
    with browser.new_context(base_url=node.url, ignore_https_errors=node.tls, **options) as context:
        page = context.new_page()
        page.set_default_timeout(PATIENCE_S * 1_000)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda said: errors.append(said.text) if "Security Policy" in said.text else None)
        if FROM_SOURCE:
            for path in FILES:
                serve_file(page, node, path)
        yield page
    assert not errors


def look(page: Page, name: str) -> None:
    """Checks that nothing scrolls sideways, and saves pictures if asked to."""
    directory = os.environ.get("NARAD_SCREENSHOTS")
    for form, width in ("phone", 360), ("dark", 900), ("light", 1280):
        page.set_viewport_size({"width": width, "height": 800})
        page.emulate_media(color_scheme="dark" if form == "dark" else "light")
        if directory:
            page.screenshot(path=Path(directory) / f"{name}-{form}.png", full_page=True)
        assert page.locator("html, dialog").evaluate_all("all => all.every(one => one.scrollWidth <= one.clientWidth)")


def cell(page: Page, table: str, row: str, column: str) -> Locator:
    return page.locator(f"#{table} tr", has_text=row).locator(f'td[data-label="{column}"]')


def press(page: Page, name: str) -> None:
    """Presses a button of the topic's dialog."""
    page.locator("#topic").get_by_role("button", name=name).press("Enter")


def answer(page: Page, verb: str) -> None:
    """Presses a button of the confirmation."""
    page.locator("#ask").get_by_role("button", name=verb, exact=True).click()


def search(page: Page, text: str) -> None:
    page.get_by_label("Text to search for").fill(text)
    page.keyboard.press("Enter")


def values(page: Page) -> Locator:
    return page.locator("article > pre")


class HeldCalls:
    """Keeps the page's calls back until the test lets them go."""

    def __init__(self, page: Page, pattern: re.Pattern[str]) -> None:
        self.page = page
        self.waiting: list[Route] = []
        self.is_holding = True
        page.route(pattern, lambda route: self.waiting.append(route) if self.is_holding else route.continue_())

    def take(self) -> Route:
        # Playwright hears of calls only while it is asked something.
        until(lambda: self.page.title() and self.waiting)
        [only] = self.waiting
        self.waiting.clear()
        return only
