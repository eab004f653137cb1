"""The web page in headless Chromium: long jobs, keys that look alike, and exact settings."""

from typing import Any

import pytest
from playwright.sync_api import Browser, expect

from letters import jobs
from nodes import Node, until
from pages import MARKUP, answer, cell, look, press, search, tab, values


@pytest.fixture
def node(alone: Node) -> Node:
    return alone


def test_a_job_is_read_and_copied_whole(browser: Browser, node: Node, topic: str, name: str) -> None:
    payload = f"{MARKUP}\r\n\t{'x' * 1_000_000}Needle (1)😀 end"
    node.fill(topic, [{"payload": payload, "key": "k" * 3_000, "headers": {"trace": "t" * 700}}])

    with tab(browser, node, permissions=["clipboard-read"]) as page:
        page.goto(f"/#/{name}")
        search(page, "needle (")
        expect(values(page)).to_have_text("…" + "x" * 200 + "Needle (1)😀 end")
        expect(page.locator("article mark")).to_have_text("Needle (")

        press(page, "Open record 0 ")
        assert page.locator(".whole").all_text_contents() == [payload, "k" * 3_000, "trace=" + "t" * 700]
        expect(page.locator("#ask mark")).to_be_in_viewport()
        expect(page.locator("img, b")).to_have_count(0)
        answer(page, "Copy: Value")
        assert page.evaluate("navigator.clipboard.readText()") == payload
        look(page, "whole")


@pytest.mark.parametrize("settings", [{"fair": True}, {"ordered": True}, {"replace_waiting": True}], ids=str)
def test_keys_that_differ_look_different(browser: Browser, node: Node, name: str, settings: dict[str, Any]) -> None:
    shown = {
        "a b": "a b",
        "a b ": r"a b\u{20}",
        " a b": r"\u{20}a b",
        "a  b": r"a\u{20}\u{20}b",
        "❤️👩‍👩‍👧": "❤️👩‍👩‍👧",
        "é": "é",
        "e\u0301": r"e\u{301}",
        "a\ufe0f": r"a\u{fe0f}",
    }
    topic = node.create(name, **settings)
    node.fill(topic, [{"payload": "job", "key": key} for key in shown])
    # An ordered topic knows only the keys of the jobs that it has read for a consumer.
    until(lambda: node.http.post(f"{topic}/leases?visibility=1h") and len(jobs(node, topic, "in_flight")) == len(shown))

    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        press(page, "List keys")
        for part in "keys", "records":
            keys = page.locator(f"#{part} .key-text")
            expect(keys).to_have_count(len(shown))
            assert sorted(keys.all_text_contents()) == sorted(shown.values())
        look(page, f"keys-{next(iter(settings))}")


@pytest.mark.parametrize("key", ["é" * 1_500, "é" * 500_000], ids=["3 kB", "1 MB"])
def test_a_long_key_is_purged(browser: Browser, node: Node, name: str, key: str) -> None:
    topic = node.create(name, fair=True)
    for payload, its_key in ("a", key), ("a", key), ("b", key + "é"):
        node.fill(topic, [{"payload": payload, "key": its_key}])

    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        press(page, "List keys")
        press(page, "Purge the key of row 1")
        expect(page.locator(".whole")).to_have_js_property("textContent", key)
        answer(page, "Purge")
        expect(page.get_by_role("status")).to_have_text("Purged 2 records.")
    assert [job["payload"] for job in jobs(node, topic)] == ["b"]


def test_what_was_set_is_shown_exactly(browser: Browser, node: Node, name: str) -> None:
    topic = node.create(name, visibility_ms=90_500, retention_bytes=1_500_000_000, max_record_bytes=2_048)
    node.create(f"{name}-later", parent=name, fanout_delay_ms=3_660_000)
    node.narad("schedule", "set", name, "daily", "--every", "25h")

    with tab(browser, node) as page:
        page.goto(f"/#/?filter={name}")
        expect(page.locator("#topics")).to_contain_text("after 1 h 1 min")
        page.get_by_role("link", name=name, exact=True).click()
        expect(cell(page, "schedules", "daily", "Timing")).to_have_text("every 1 d 1 h")
        for text in "1 min 30 s 500 ms", "1,500,000,000 B", "2 KiB":
            expect(page.locator("#settings")).to_contain_text(text)
    node.http.delete(topic).raise_for_status()
