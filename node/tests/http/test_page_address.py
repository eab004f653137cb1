"""The web page in headless Chromium: its address, the history, and what outlives a view."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect

from letters import kill, source
from nodes import Node
from pages import FILES, HeldCalls, answer, look, press, search, serve_file, tab, values


@pytest.fixture
def node(alone: Node) -> Node:
    return alone


@contextmanager
def many_topics(browser: Browser, node: Node, name: str) -> Iterator[Page]:
    """The test lists 59 copies of a real topic after it, with the names NAME-01 and so on."""
    real = node.get(node.create(name))
    copies = [{**real, "id": 1_000_000 + n, "name": f"{name}-{n:02}"} for n in range(1, 60)]
    with tab(browser, node) as page:
        page.route("/v1/topics", lambda route: route.fulfill(json={"topics": [real, *copies]}))
        yield page


def expect_overview(page: Page, text: str, shown: str) -> None:
    expect(page.locator("#topic")).to_be_hidden()
    expect(page.get_by_label("Filter topics")).to_have_value(text)
    expect(page.get_by_label("Order of topics")).to_have_value("bytes")
    expect(page.locator("#range")).to_have_text(shown)


def test_filter_order_and_page_survive_a_reload_and_back(browser: Browser, node: Node, name: str) -> None:
    with many_topics(browser, node, name) as page:
        page.goto("/")
        page.get_by_label("Filter topics").fill(f"{name}-")
        page.get_by_label("Order of topics").select_option("bytes")
        page.get_by_role("button", name="Next").click()
        page.reload()
        expect_overview(page, f"{name}-", "26–50 of 59")

        page.get_by_role("link", name=f"{name}-30").click()
        page.reload()
        page.go_back()
        expect_overview(page, f"{name}-", "26–50 of 59")


def test_next_goes_to_the_top_of_the_topics(browser: Browser, node: Node, name: str) -> None:
    with many_topics(browser, node, name) as page:
        page.goto("/")
        page.get_by_role("button", name="Next").click()
        expect(page.get_by_role("link", name=f"{name}-25")).to_be_in_viewport()


def test_a_page_of_records_is_sent_to_a_colleague(browser: Browser, node: Node, topic: str, name: str) -> None:
    node.fill(topic, [{"payload": f"job {n}"} for n in range(65)])
    with tab(browser, node) as page, tab(browser, node) as colleague:
        page.goto(f"/#/{name}")
        for first in 0, 20:
            expect(values(page).first).to_have_text(f"job {first}")
            press(page, "Later records")
        expect(values(page).first).to_have_text("job 40")
        expect(values(page).first).to_be_in_viewport()

        colleague.goto(page.url)
        expect(values(colleague).first).to_have_text("job 40")
        press(colleague, "First page")
        expect(values(colleague).first).to_have_text("job 0")


def test_a_search_survives_a_visit_to_a_child_behind_a_prefix(browser: Browser, node: Node, name: str) -> None:
    """The test is the proxy."""
    text = "a&b=#ü %41"
    topic = node.create(name, 2)
    node.create(f"{name}-child", parent=name)
    node.fill(topic, [{"payload": f"{text} {n}", "delay": "1h"} for n in range(22)] + [{"payload": text}], partition=1)

    with tab(browser, node) as page:
        page.route("/narad/v1/**", lambda route: route.continue_(url=route.request.url.replace("/narad/", "/", 1)))
        for path in FILES:
            serve_file(page, node, path, "/narad")
        page.goto(f"/narad/#/{name}")
        press(page, "Delayed")
        page.get_by_label("Partition", exact=True).fill("1")
        page.get_by_label("Newest first").check()
        search(page, text)
        expect(page.locator("#searched")).to_contain_text("22 found")
        press(page, "Older records")

        page.locator("#notices").get_by_role("link", name=f"{name}-child").click()
        expect(page.locator("#notices")).to_contain_text(f"It is fed by {name}.")
        look(page, "child")
        page.reload()
        page.go_back()
        expect(values(page)).to_have_text([f"{text} 1", f"{text} 0"])
        expect(page.locator("#list-delayed")).to_have_attribute("aria-pressed", "true")
        expect(page.get_by_label("Partition", exact=True)).to_have_value("1")
        assert "/narad/#/" in page.url


@pytest.mark.parametrize("query", ["tab=nonsense", "tab=one", "tab=tail&search=job", "from=x&page=-1&partition=x"])
def test_a_mangled_address_still_opens_its_topic(
    browser: Browser, node: Node, topic: str, name: str, query: str
) -> None:
    node.fill(topic, [{"payload": "job"}])
    with tab(browser, node) as page:
        page.goto(f"/#/{name}?{query}")
        expect(values(page)).to_have_text(["job"])


@pytest.mark.parametrize("is_linked", [False, True], ids=["from the overview", "from a link"])
def test_closing_leaves_no_dead_entry(browser: Browser, node: Node, topic: str, name: str, is_linked: bool) -> None:
    node.create(f"{name}-child", parent=name)
    with tab(browser, node) as page:
        page.goto("/healthz")
        if is_linked:
            page.goto(f"/#/{name}")
        else:
            page.goto(f"/#/?filter={name}")
            page.get_by_role("link", name=name, exact=True).click()
            page.locator("#notices").get_by_role("link").click()
            expect(page.locator("#topic-title")).to_have_text(f"{name}-child")
        press(page, "Last stored")
        press(page, "Close")
        expect(page.locator("#topic")).to_be_hidden()

        page.go_back()
        assert page.url.endswith("/healthz")


def test_paused_updates_show_in_a_topic(browser: Browser, node: Node, topic: str, name: str) -> None:
    with tab(browser, node) as page:
        page.goto(f"/#/?filter={name}")
        expect(page.locator("#updated")).to_contain_text("as of")
        page.get_by_role("button", name="Pause updates").click()
        page.get_by_role("link", name=name).click()
        expect(page.locator("#topic").get_by_text("Updates are paused")).to_be_in_viewport()
        look(page, "paused")

        node.fill(topic, [{"payload": "job"}])
        press(page, "Resume updates")
        expect(page.locator("#list-waiting")).to_have_text("Ready 1")
        expect(page.locator("#topic-paused")).to_be_hidden()


def with_dead_letters(node: Node, name: str, count: int, **settings: Any) -> str:
    dead = node.create(f"{name}-dead")
    topic = source(node, name, dead, **settings)
    node.fill(topic, [{"payload": "job"}] * count)
    kill(node, topic, dead, count)
    return dead


def test_a_redrive_of_matches_stays_on_top_after_back(browser: Browser, node: Node, name: str) -> None:
    with_dead_letters(node, name, 3)
    with tab(browser, node) as page:
        calls = HeldCalls(page, re.compile("/redrive-one"))
        page.goto(f"/#/{name}")
        page.locator("#notices").get_by_role("link").click()
        expect(page.locator("#topic-title")).to_contain_text(f"{name}-dead")
        search(page, "job")
        press(page, "Redrive 3 found")
        answer(page, "Redrive")
        first = calls.take()

        page.go_back()
        expect(page.locator("#topic-title")).to_have_text(name)
        calls.is_holding = False
        first.continue_()
        expect(page.get_by_role("status")).to_contain_text("3 of 3 records went back")
        # A click reaches only the dialog that is on top.
        answer(page, "Close")


def test_the_overview_follows_a_redrive_whose_topic_was_closed(browser: Browser, node: Node, name: str) -> None:
    dead = with_dead_letters(node, name, 900)
    node.http.post(f"{dead}/redrive?records_per_s=1").raise_for_status()
    with tab(browser, node) as page:
        banner = page.locator("#redrives")
        page.goto(f"/#/{name}-dead")
        expect(page.locator("#redriven")).to_contain_text("is running")
        press(page, "Close")
        expect(banner).to_contain_text(f"The redrive of {name}-dead is running")

        node.http.delete(f"{dead}/redrive").raise_for_status()
        expect(banner).to_contain_text(re.compile(r"was stopped: \d+ of 900 records moved"))
        look(page, "followed")

        banner.get_by_role("link").click()
        expect(page.locator("#redriven")).to_contain_text("was stopped")
        press(page, "Close")
        expect(banner).to_be_empty()
