"""The web page in headless Chromium: finding a failed job, its detail, and sending matches back."""

import json
import re

import pytest
from playwright.sync_api import Browser, Page, Route, expect

from contract import lines
from letters import jobs, reject, source
from nodes import Node, until
from pages import MARKUP, HeldCalls, answer, look, press, search, tab, values

TRACE = f'Traceback (most recent call last):\n  File "bill.py", line 7, in <module>\nValueError: {MARKUP}'
SEARCHES = re.compile(r"/jobs\?.*search=")


@pytest.fixture
def node(alone: Node) -> Node:
    return alone


@pytest.fixture
def dead(node: Node, name: str) -> str:
    return node.create(f"{name}-dead")


def await_refresh(page: Page) -> None:
    expect(page.locator("#updated")).not_to_have_text(page.locator("#updated").inner_text())


def test_one_of_many_dead_jobs_is_found_and_sent_back(browser: Browser, node: Node, name: str) -> None:
    dead = node.create(f"{name}-dead", 3)
    topic = source(node, name, dead)
    orders = [json.dumps({"order": n, "customer": "Zoë Müller" if n == 73 else "Ann Lee"}) for n in range(100)]
    node.fill(topic, [{"payload": order} for order in orders])
    reject(node, topic, dead, 100, reason="ValueError: no card", detail=TRACE)
    child = node.create(f"{name}-billing", parent=name)

    with tab(browser, node) as page:
        page.goto(f"/#/{name}-dead")
        search(page, "zoë MÜLLER")
        expect(page.locator("#searched")).to_contain_text(re.compile("ended .* 100 records looked at, 1 found"))
        expect(values(page)).to_have_text([orders[73]])
        expect(page.locator(".reason")).to_have_text(["ValueError: no card"])

        page.get_by_text("Detail", exact=True).click()
        await_refresh(page)
        assert page.locator(".detail").inner_text() == TRACE
        expect(page.get_by_text("bill.py")).to_have_count(1)
        expect(page.locator("img, b")).to_have_count(0)
        look(page, "found")

        press(page, "Redrive record ")
        expect(page.locator("#ask")).to_contain_text(f"if they had them: {name}-billing")
        answer(page, "Redrive")
        expect(page.get_by_role("status")).to_contain_text(f"It went back to {name}.1 child of {name} gets it again.")
        answer(page, "Close")
        expect(values(page)).to_have_count(0)

    assert [job["payload"] for job in until(lambda: jobs(node, topic))] == [orders[73]]
    until(lambda: orders[73] in [job["payload"] for job in jobs(node, child)])


def test_a_search_shows_its_progress_and_is_stopped(browser: Browser, node: Node, topic: str, name: str) -> None:
    for first in "needle 1", "hay", "needle 2":
        node.fill(topic, [{"payload": first}] + [{"payload": "hay"}] * 9_999)

    with tab(browser, node) as page:
        calls = HeldCalls(page, SEARCHES)
        progress = page.locator("#searched")
        page.goto(f"/#/{name}")
        search(page, "needle")
        expect(progress).to_contain_text("is running: 0 of about 30,000 records looked at")
        expect(values(page)).to_have_count(0)
        calls.take().continue_()
        expect(progress).to_contain_text(re.compile(r"is running: [1-9][\d,]+ of about 30,000 .* 1 found"))
        look(page, "searching")

        # A stop and a refresh lose nothing, and the call that was on its way has no successor.
        late = calls.take()
        press(page, "Stop")
        expect(page.get_by_role("button", name="Continue")).to_be_focused()
        stopped = progress.inner_text()
        late.continue_()
        await_refresh(page)
        assert "is stopped" in stopped and progress.inner_text() == stopped and not calls.waiting
        expect(values(page)).to_have_text(["needle 1"])

        press(page, "Continue")
        resumed = calls.take()
        assert resumed.request.url == late.request.url
        calls.is_holding = False
        resumed.continue_()
        expect(progress).to_contain_text("30,000 records looked at, 2 found")
        expect(values(page)).to_have_text(["needle 1", "needle 2"])


def test_a_new_search_waits_for_the_old_and_shows_nothing_of_it(
    browser: Browser, node: Node, topic: str, name: str
) -> None:
    node.fill(topic, [{"payload": payload} for payload in ("ada", "bob", "eve")])
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        search(page, "ada")
        expect(values(page)).to_have_text(["ada"])

        calls = HeldCalls(page, SEARCHES)
        search(page, "bob")
        old = calls.take()
        expect(values(page)).to_have_count(0)
        search(page, "eve")
        expect(page.locator("#searched code")).to_have_text("eve")
        await_refresh(page)
        assert not calls.waiting

        old.continue_()
        new = calls.take()
        expect(values(page)).to_have_count(0)
        new.continue_()
        expect(values(page)).to_have_text(["eve"])


def test_matches_of_all_states_have_their_actions(browser: Browser, node: Node, topic: str, name: str) -> None:
    node.fill(topic, [{"payload": payload} for payload in ("ada held", "ada retry", "ada ready", "bob")])
    _, retry = lines(node.http.post(f"{topic}/leases?max=2&wait=30s"))
    node.http.post(f"{topic}/nacks?delay=1h", json=retry | {"reason": "no", "detail": TRACE}).raise_for_status()

    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        search(page, "ada")
        expect(values(page)).to_have_text(["ada held", "ada retry", "ada ready"])
        expect(page.locator("article .buttons button")).to_have_text(["Give back", "Discard"] * 2 + ["Discard"])

        # The detail stays open while its job is read again, and moves in the list.
        page.get_by_text("Detail", exact=True).click()
        page.get_by_label("Newest first").check()
        expect(values(page)).to_have_text(["ada ready", "ada retry", "ada held"])
        press(page, "Give back record 0 ")
        answer(page, "Give back")
        expect(page.locator("article").last.locator(".buttons button")).to_have_text(["Discard"])
        assert page.locator(".detail").inner_text() == TRACE

        press(page, "Delayed")
        expect(values(page)).to_have_text(["ada retry"])
        search(page, MARKUP)
        expect(page.locator("#records")).to_contain_text("No delayed record has this text")
        expect(page.locator("#records")).to_contain_text("Finished records and details are not searched.")
        expect(page.locator("img, b")).to_have_count(0)

        press(page, "All unfinished")
        page.get_by_label("Text to search for").clear()
        expect(values(page)).to_have_text(["bob", "ada ready", "ada retry", "ada held"])


def test_a_search_holds_a_bounded_number_of_matches(browser: Browser, node: Node, topic: str, name: str) -> None:
    node.fill(topic, [{"payload": f"job {n}"} for n in range(1_002)])
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        search(page, "job")
        expect(page.locator("#searched")).to_contain_text("The page holds no more matches")
        press(page, "Later records")
        expect(values(page)).to_have_text([f"job {n}" for n in range(20, 40)])
        press(page, "Continue")
        expect(values(page)).to_have_text(["job 1000", "job 1001"])
        expect(page.locator("#searched")).to_contain_text("1,002 found, 2 of them still listed")


def test_all_matches_go_back_with_an_account(browser: Browser, node: Node, name: str, dead: str) -> None:
    topic = source(node, name, dead)
    node.fill(topic, [{"payload": f"ada {n}"} for n in range(8)] + [{"payload": "bob"}])
    reject(node, topic, dead, 9)
    node.create(f"{name}-billing", parent=name)
    node.http.post(f"{dead}/leases?max=1&visibility=1h&wait=30s").raise_for_status()

    with tab(browser, node) as page:
        calls = HeldCalls(page, re.compile("/redrive-one"))
        outcome = page.get_by_role("status")
        page.goto(f"/#/{name}-dead")
        search(page, "ada")
        press(page, "Redrive 7 found")
        for text in f"Redrive 7 records of {name}-dead?", "1 match is left out", f"had them: {name}-billing":
            expect(page.locator("#ask")).to_contain_text(text)

        # Somebody else has dealt with the second meanwhile. The stop comes during the third.
        node.http.post(f"{dead}/discard?partition=0&offset=2").raise_for_status()
        answer(page, "Redrive")
        for _ in range(2):
            calls.take().continue_()
        expect(outcome).to_have_text("1 of 7 records sent back, 1 failed…")
        answer(page, "Stop")
        calls.take().continue_()
        for text in "2 of 7 records went back", "1 record was refused", "is done", "4 records were not tried":
            expect(outcome).to_contain_text(text)
        expect(outcome).to_contain_text(f"1 child of {name} gets them again")
        look(page, "sent")
        answer(page, "Close")

        # After a lost answer the page stops, and does not send that record again.
        press(page, "Redrive 4 found")
        answer(page, "Redrive")
        calls.take().abort()
        for text in "Whether 1 record went back is not known", "3 records were not tried":
            expect(outcome).to_contain_text(text)
        answer(page, "Close")

        calls.is_holding = False
        press(page, "Redrive 3 found")
        answer(page, "Redrive")
        expect(outcome).to_contain_text("3 of 3 records went back")
        expect(values(page)).to_have_text(["ada 0", "ada 2", "ada 4"])

    until(lambda: [job["payload"] for job in jobs(node, topic)] == [f"ada {n}" for n in (1, 3, 5, 6, 7)])
    assert [job["payload"] for job in jobs(node, dead)] == ["ada 4", "bob"]


def test_sending_back_ends_when_nothing_succeeds(browser: Browser, node: Node, name: str, dead: str) -> None:
    topic = source(node, name, dead)
    node.fill(topic, [{"payload": "too large"}] * 12)
    reject(node, topic, dead, 12)
    node.http.patch(topic, json={"max_record_bytes": 4}).raise_for_status()
    with tab(browser, node) as page:
        page.goto(f"/#/{name}-dead")
        search(page, "large")
        press(page, "Redrive 12 found")
        answer(page, "Redrive")
        for text in "0 of 12 records went back", "10 records were refused", "2 records were not tried":
            expect(page.get_by_role("status")).to_contain_text(text)


def test_a_list_and_a_search_warn_of_damaged_records(browser: Browser, node: Node, name: str, topic: str) -> None:
    """The test adds to the node's answers what it says after passing over damage."""
    node.fill(topic, [{"payload": "whole"}])

    def add_damage(route: Route) -> None:
        answered = node.get(route.request.url.removeprefix(node.url))
        route.fulfill(json=answered | {"skipped": 2})

    with tab(browser, node) as page:
        page.route(re.compile(r"/jobs\?"), add_damage)
        page.goto(f"/#/{name}")
        expect(page.locator("#topic")).to_contain_text("2 records are damaged, and not listed.")

        search(page, "whole")
        expect(page.locator("#searched")).to_contain_text("2 records are damaged, so matches may be missing.")
