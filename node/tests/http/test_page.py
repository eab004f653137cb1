"""The web page in headless Chromium."""

import os
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Locator, Page, Route, expect, sync_playwright

from nodes import PASSWORD, PATIENCE_S, ROOT, Node

FILES = {"/": "index.html", "/page.js": "page.js", "/page.css": "page.css"}
MARKUP = '<img src="data:," onerror="document.title=1"><b>bold</b>'


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    expect.set_options(timeout=PATIENCE_S * 1_000)
    args = ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=args)


def serve_file(page: Page, node: Node, path: str, prefix: str = "") -> None:
    served = node.http.get(path)
    source = ROOT / "node/src/http/page" / FILES[path]
    body = source.read_bytes() if os.environ.get("NARAD_PAGE_SOURCE") else served.content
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
        if os.environ.get("NARAD_PAGE_SOURCE"):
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


def test_files_are_served_under_a_policy(node: Node) -> None:
    for path, media in zip(FILES, ("text/html", "text/javascript", "text/css"), strict=True):
        headers = node.http.get(path).headers
        assert headers["content-type"].startswith(media)
        assert "default-src 'self'" in headers["content-security-policy"]


def test_from_an_empty_node_through_a_move_to_an_outage(browser: Browser, tmp_path: Path) -> None:
    with Node(tmp_path).running("--max-voters", "1", "--min-voters", "1") as node, tab(browser, node) as page:
        page.goto("/")
        expect(page.locator("#topics")).to_contain_text("No topics yet")
        look(page, "empty")
        node.http.post("/v1/cluster/pause")
        orders = node.create("orders")
        node.create("reminders", parent="orders", fanout_delay_ms=1_800_000)
        node.fill(orders, [{"payload": "x" * 2_500, "timestamp_ms": int(time.time() - 3 * 86_400) * 1_000}] * 1_200)
        node.http.post(f"{orders}/leases?max=7&visibility=1h&wait=30s")
        node.http.post(f"{orders}/acks?extend=0&delay=1h", content=node.http.post(f"{orders}/leases?max=3").content)
        with Node(tmp_path, "n2").running("--join", node.address):
            node.narad("cluster", "throttle", "16KiB/s")
            node.narad("cluster", "move", "orders/0", "--to", "n2")
            expect(cell(page, "moves", "orders/0", "Phase")).to_have_text("catch up")
            expect(cell(page, "moves", "orders/0", "Copied")).to_contain_text(re.compile(r"of [\d.]+ MiB"))
            expect(cell(page, "nodes", "n2", "Disk")).to_contain_text("free")
            for column, text in ("Waiting", "1,193"), ("Ready", "1,190"), ("For retry", "3"), ("Leased", "7"):
                expect(cell(page, "topics", "orders", column).first).to_have_text(text)
            # The records' own time is three days ago, but they have been due only since they were stored.
            for column in "Oldest waiting", "Oldest lease":
                expect(cell(page, "topics", "orders", column).first).to_have_text(re.compile(r"^[\d.]+ (ms|s|min)"))
            expect(cell(page, "topics", "reminders", "Not due")).to_have_text("1,200")
            look(page, "moving")
            node.narad("cluster", "throttle", "unlimited")
            expect(cell(page, "moves", "orders/0", "Phase")).to_contain_text("done")
            expect(cell(page, "moves", "orders/0", "Freeze")).to_have_text(re.compile(r"\d m?s"))
        expect(page.locator("#topics")).to_contain_text("1 of 1 partitions unavailable")
        expect(page.locator("#summary")).to_contain_text("≥ 0")
        node.process.kill()
        expect(page.get_by_role("alert")).to_contain_text("does not answer")
        expect(page.locator("#topics")).to_have_class("stale")
        look(page, "unreachable")
        with node.running():
            expect(page.get_by_role("alert")).to_be_hidden()


def test_newest_records_stay_text_and_are_not_taken(browser: Browser, node: Node, topic: str, name: str) -> None:
    for _ in range(2):
        node.fill(topic, [{"payload": "x" * 1_000_000}] * 3)
    node.fill(topic, [{"payload": "/wA=", "payload_encoding": "base64"}, {"key": MARKUP, "payload": MARKUP}])
    with tab(browser, node) as page:
        page.goto("/")
        page.get_by_label("Filter topics").fill(name)
        link = page.get_by_role("link", name=name)
        expect(link).to_be_visible()
        for key in "Tab", "Tab", "Enter":
            page.keyboard.press(key)
        expect(page.locator("#records pre")).to_have_text([MARKUP, "/wA=", "x" * 2_000 + "…"])
        expect(page.locator("#records code")).to_have_text(MARKUP)
        expect(page.locator("img, b")).to_have_count(0)
        look(page, "records")
        page.keyboard.press("Escape")
        expect(link).to_be_focused()
        page.goto("/#/missing")
        expect(page.locator("#records")).to_contain_text("there is no topic missing")
    first = node.get(f"{topic}/consume")
    assert (first["offset"], first["deliveries"]) == (0, 1)


def test_a_thousand_topics_behind_a_prefix(browser: Browser, node: Node, topic: str) -> None:
    """The test is the proxy. It lists a real topic a thousand times, and holds the page's clock."""
    real = node.get(topic)
    topics = [
        {**real, "id": n, "name": f"q{n:03}", "partitions": [{**real["partitions"][0], "hwm": 1}]} for n in range(1_000)
    ]
    topics[1]["name"] += "w" * 124
    ages: list[str] = []

    def proxy(route: Route) -> None:
        path = route.request.url.removeprefix(f"{node.url}/narad")
        if path.endswith("/age"):
            ages.append(path)
            route.fulfill(json={"oldest_waiting_ms": 5_000})
        else:
            route.fulfill(json={"topics": topics} if path == "/v1/topics" else node.get(path))

    with tab(browser, node) as page:
        page.route("/narad/v1/**", proxy)
        for path in FILES:
            serve_file(page, node, path, "/narad")
        page.clock.install(time=0)
        page.clock.pause_at(3_600)
        page.goto("/narad/")
        expect(cell(page, "topics", "q024", "Oldest waiting")).to_have_text("5 s")
        expect(page.locator("#updated")).to_contain_text("as of")
        expect(page.locator("#topics a")).to_have_count(25)
        page.get_by_label("Order of topics").select_option("waiting")
        page.get_by_role("link", name="q005").focus()
        topics[9]["partitions"][0].update(hwm=101, frontier=20)
        page.clock.run_for(2_000)
        expect(page.locator("#topics tbody tr").first.locator("td")).to_contain_text(["81", "5 s", "0", "50", "10"])
        expect(page.get_by_role("link", name="q005")).to_be_focused()
        assert len(ages) == 25
        look(page, "many")
        page.get_by_role("button", name="Next").press("Enter")
        expect(page.locator("#range")).to_have_text("26–50 of 1,000")
        page.get_by_label("Filter topics").fill("Q999")
        expect(page.locator("#topics a")).to_have_text(["q999"])


def test_login_and_a_missing_grant(browser: Browser, secure: Node, name: str) -> None:
    secure.fill(secure.create(name), [{"payload": "secret"}])
    with tab(browser, secure, http_credentials={"username": name, "password": PASSWORD}) as page:
        page.goto("/")
        expect(page.get_by_role("alert")).to_contain_text("Log in with")
        look(page, "login")
        secure.add_user(name, "produce", name)
        page.get_by_role("button", name="Log in").click()
        page.get_by_role("link", name=name).click()
        expect(page.locator("#records")).to_contain_text("Not allowed")
