"""The web page in headless Chromium: the keys of a topic."""

from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect

from letters import jobs
from nodes import Node
from pages import MARKUP, answer, cell, look, press, tab

BINARY = {"key": "/wAm", "key_encoding": "base64"}


@pytest.fixture
def node(alone: Node) -> Node:
    return alone


@pytest.fixture
def fair(node: Node, name: str) -> str:
    return node.create(name, fair=True, visibility_ms=3_600_000)


def fill(node: Node, topic: str, *keys: dict[str, str]) -> None:
    """Each key gets a job more than the next, so that they are listed in this order."""
    node.fill(topic, [{"payload": "job", **key} for at, key in enumerate(keys) for _ in keys[at:]])


def list_keys(page: Page, name: str) -> None:
    page.goto(f"/#/{name}")
    press(page, "List keys")


@pytest.mark.parametrize(
    "settings", [{}, {"fair": True}, {"key_max_leases": 2}, {"ordered": True}, {"replace_waiting": True}], ids=str
)
def test_only_a_plain_topic_offers_no_keys(browser: Browser, node: Node, name: str, settings: dict[str, Any]) -> None:
    node.create(name, **settings)
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        expect(page.locator("#purge")).to_be_visible()
        expect(page.locator("#read-keys")).to_be_visible(visible=bool(settings))


def test_keys_are_read_only_on_a_click(browser: Browser, node: Node, name: str, fair: str) -> None:
    fill(node, fair, {"key": "ann"})
    asked: list[str] = []
    with tab(browser, node) as page:
        page.on("request", lambda request: asked.append(request.url))
        list_keys(page, name)
        expect(cell(page, "keys", "ann", "Ready")).to_have_text("1")

        fill(node, fair, {"key": "ann"})
        expect(page.locator("#list-waiting")).to_have_text("Ready 2")
        press(page, "List keys again")
        expect(cell(page, "keys", "ann", "Ready")).to_have_text("2")
    assert sum("/keys?" in url for url in asked) == 2


def test_keys_stay_text(browser: Browser, node: Node, name: str, fair: str) -> None:
    fill(node, fair, {"key": MARKUP}, {"key": "a\u202eb\n\x1b\u200b"}, {"key": "x" * 250}, BINARY, {})
    with tab(browser, node) as page:
        list_keys(page, name)
        expect(page.locator("#keys tbody th")).to_have_text(
            [
                MARKUP,
                r"a\u{202e}b\u{a}\u{1b}\u{200b}",
                "x" * 120 + "…cut from 250 characters",
                "/wAmbinary, in base64",
                "no key",
            ]
        )
        expect(page.locator("img, b")).to_have_count(0)
        look(page, "keys")


def test_the_list_says_what_it_leaves_out(browser: Browser, node: Node, name: str, fair: str) -> None:
    listed = {"keys": [], "unindexed": 1_200, "unreached": [{"node": "n3", "reason": "it is away"}]}
    with tab(browser, node) as page:
        page.route("**/keys?*", lambda route: route.fulfill(json=listed))
        list_keys(page, name)
        for text in "No key is listed", "1,200 unfinished records are not indexed", "Node n3 was not reached":
            expect(page.locator("#keys")).to_contain_text(text)


def test_a_failure_replaces_the_list(browser: Browser, node: Node, name: str, fair: str) -> None:
    error = {"code": "unsupported", "message": "n3 is too old", "hint": "upgrade it"}
    fill(node, fair, {"key": "ann"})
    with tab(browser, node) as page:
        list_keys(page, name)
        expect(page.locator("#keys code")).to_have_text("ann")
        page.route("**/keys?*", lambda route: route.fulfill(status=501, json={"error": error}))
        press(page, "List keys again")
        expect(page.locator("#keys")).to_have_text("The cluster cannot do this yet: n3 is too old (upgrade it)")


def test_another_topic_shows_none_of_these_keys(browser: Browser, node: Node, name: str, fair: str) -> None:
    fill(node, fair, {"key": "ann"})
    node.create(f"{name}-other", fair=True)
    with tab(browser, node) as page:
        list_keys(page, name)
        expect(page.locator("#keys code")).to_have_text("ann")
        page.goto(f"/#/{name}-other")
        expect(page.locator("#keys")).to_be_empty()


@pytest.mark.parametrize("key", [BINARY, {"key": "a+b &%41=ü#" + "x" * 200}], ids=["binary", "text"])
def test_a_listed_key_is_purged(browser: Browser, node: Node, name: str, fair: str, key: dict[str, str]) -> None:
    fill(node, fair, key, {"key": "/wAm"}, {})
    with tab(browser, node) as page:
        list_keys(page, name)
        for verb, left in ("Cancel", 6), ("Purge", 3):
            assert len(jobs(node, fair)) == 6
            press(page, "Purge the key of row 1")
            expect(page.locator("#ask")).to_contain_text("This ends 3 records")
            look(page, "purge-key")
            answer(page, verb)
            expect(page.locator("#list-waiting")).to_have_text(f"Ready {left}")
        expect(page.get_by_role("status")).to_have_text("Purged 3 records.")
        expect(page.locator("#keys tbody th")).to_have_text(["/wAm", "no key"])


def test_records_without_a_key_have_no_purge(browser: Browser, node: Node, name: str, fair: str) -> None:
    fill(node, fair, {})
    with tab(browser, node) as page:
        list_keys(page, name)
        expect(cell(page, "keys", "no key", "Action")).to_have_text("–")


def test_a_purge_of_a_key_spares_a_topic_made_anew(browser: Browser, node: Node, name: str, fair: str) -> None:
    fill(node, fair, {"key": "ann"})
    with tab(browser, node) as page:
        list_keys(page, name)
        expect(page.locator("#keys code")).to_have_text("ann")
        node.http.delete(fair).raise_for_status()
        fill(node, node.create(name, fair=True), {"key": "ann"}, {})
        expect(page.locator("#list-waiting")).to_have_text("Ready 3")

        press(page, "Purge the key of row 1")
        answer(page, "Purge")
        expect(page.get_by_role("status")).to_contain_text("created again")
    assert len(jobs(node, fair)) == 3
