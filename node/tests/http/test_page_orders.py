"""The web page in headless Chromium: the orders that it gives."""

import json
import re

import pytest
from playwright.sync_api import Browser, Page, expect

from contract import lines
from letters import jobs, kill, source
from nodes import Node, until
from pages import MARKUP, answer, cell, look, press, tab


@pytest.fixture
def node(alone: Node) -> Node:
    return alone


@pytest.fixture
def dead(node: Node, name: str) -> str:
    return node.create(f"{name}-dead")


def open_redrive(page: Page, name: str) -> None:
    page.goto(f"/#/{name}-dead")
    press(page, "Redrive all")


def test_an_order_spares_a_topic_that_was_made_anew(browser: Browser, node: Node, name: str) -> None:
    topic = node.create(name)
    node.fill(topic, [{"payload": "old"}])
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        expect(page.locator("#records pre")).to_have_text("old")
        node.http.delete(topic).raise_for_status()
        node.fill(node.create(name), [{"payload": "new"}] * 2)
        # The figures are now those of the new topic, but the listed record is not.
        expect(page.locator("#list-waiting")).to_have_text("Ready 2")
        press(page, "Discard record 0 ")
        page.locator("#confirm").click()
        expect(page.locator("#ask-outcome")).to_contain_text("created again")
    assert [job["offset"] for job in jobs(node, topic)] == [0, 1]


@pytest.mark.parametrize("status", [200, 302])
def test_a_proxy_confirms_no_order(browser: Browser, node: Node, topic: str, name: str, status: int) -> None:
    node.fill(topic, [{"payload": "job"}])
    headers = {"Content-Type": "text/html", "Location": "/healthz"}

    with tab(browser, node) as page:
        page.route("**/discard?*", lambda route: route.fulfill(status=status, headers=headers))
        page.goto(f"/#/{name}")
        press(page, "Discard record 0 ")
        page.locator("#confirm").click()
        expect(page.locator("#ask-outcome")).to_contain_text("A proxy has answered")


def test_the_last_stored_records_have_their_actions(browser: Browser, node: Node, topic: str, name: str) -> None:
    node.fill(topic, [{"payload": payload} for payload in ("held", "retry", "done", "ready")])
    _, retry, done = lines(node.http.post(f"{topic}/leases?max=3&wait=30s"))
    node.http.post(f"{topic}/nacks?delay=1h", json=retry).raise_for_status()
    node.http.post(f"{topic}/acks", json=done).raise_for_status()
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        press(page, "Last stored")
        expect(page.locator("#records pre")).to_have_text(["ready", "done", "retry", "held"])
        for card, actions in enumerate((["Discard"], [], ["Give back", "Discard"], ["Give back", "Discard"])):
            expect(page.locator("article").nth(card).locator(".buttons button")).to_have_text(actions)


def test_who_holds_what_and_orders_about_a_record(browser: Browser, node: Node, name: str, dead: str) -> None:
    topic = node.create(name, visibility_ms=3_600_000, max_deliveries=5, dead_letter=f"{name}-dead")
    node.fill(
        topic, [{"payload": f"job {n}", "headers": {"note": MARKUP, "raw": {"base64": "/w=="}}} for n in range(26)]
    )
    leased = lines(node.http.post(f"{topic}/leases", params={"max": 4, "wait": "30s", "consumer": MARKUP}))
    node.http.post(f"{topic}/nacks?delay=2h", json=leased[3]).raise_for_status()
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        expect(cell(page, "consumers", MARKUP, "Holds")).to_have_text("3")
        expect(page.locator("#lists button")).to_have_text(
            ["Ready 22", "In flight 3", "Delayed 1", "All unfinished", "Last stored"]
        )
        page.get_by_text("Settings", exact=True).press("Enter")
        expect(page.locator("#settings dl div", has_text="max-deliveries").locator("dd")).to_have_text("5")
        press(page, "Later records")
        expect(page.locator("#records pre")).to_have_text(["job 24", "job 25"])
        press(page, "Earlier records")
        expect(page.locator("#records pre")).to_have_count(20)
        press(page, "Delayed")
        expect(page.locator("#records")).to_contain_text(re.compile(r"due in [\d.]+ h. 1 delivery so far"))
        press(page, "In flight")
        expect(page.locator("#records bdi")).to_have_text([MARKUP] * 3)
        expect(page.locator("article").first.locator("dd")).to_have_text([MARKUP, "/w== (binary, in base64)"])
        expect(page.locator("img, b")).to_have_count(0)
        look(page, "held")
        # Enter twice does not discard, and Escape leaves the topic open.
        for key in "Enter", "Escape":
            press(page, "Discard record 0 ")
            expect(page.locator("#ask-title")).to_have_text(f"Discard record 0 of {name}/0?")
            page.keyboard.press(key)
            expect(page.get_by_role("button", name="Discard record 0 ")).to_be_focused()
        assert len(jobs(node, topic, "in_flight")) == 3
        for offset, verb in enumerate(("Give back", "Dead-letter", "Discard")):
            press(page, f"{verb} record {offset} ")
            page.keyboard.press("Tab")
            page.keyboard.press("Enter")
            expect(page.locator("#records pre")).to_have_count(2 - offset)
            expect(page.locator("#reread")).to_be_focused()
    assert [job["offset"] for job in jobs(node, topic)] == [0, *range(4, 26)]
    node.wait_settled(topic, dead)
    assert [one["payload"] for one in node.read(dead)] == ["job 1"]


def test_produce_pause_and_purge(browser: Browser, node: Node, topic: str, name: str) -> None:
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        press(page, "Produce")
        for label, text in ("Value", MARKUP), ("Key", "k&=ä"), ("Headers", "a=b=c\nbare"), ("Delay", "soon"):
            page.locator("#ask").get_by_label(label).fill(text)
        node.fill(topic, [{"payload": "a"}, {"payload": "b"}])
        expect(page.locator("#list-waiting")).to_have_text("Ready 2")
        expect(page.get_by_label("Delay")).to_be_focused()
        for complaint, label, text in ("as NAME=VALUE", "Headers", "a=b=c\n"), ("with its unit", "Delay", "1h"):
            answer(page, "Produce")
            expect(page.get_by_role("status")).to_contain_text(complaint)
            page.get_by_label(label).fill(text)
        look(page, "produce")
        answer(page, "Produce")
        expect(page.get_by_role("status")).to_contain_text(re.compile("It is (record 2|stored)"))
        answer(page, "Close")
        [job] = until(lambda: jobs(node, topic, "delayed"))
        assert job.items() >= {"payload": MARKUP, "key": "k&=ä", "headers": {"a": "b=c"}}.items()
        for verb, is_paused in ("Pause", True), ("Resume", False):
            press(page, verb)
            answer(page, verb)
            expect(page.locator("#topic-title .badge")).to_have_text(["paused"] if is_paused else [])
            expect(page.locator("#ask")).to_be_hidden()
            assert node.get(topic)["settings"]["paused"] == is_paused
        for verb, left in ("Cancel", 2), ("Purge", 0):
            press(page, "Purge")
            expect(page.locator("#ask")).to_contain_text("This ends 3 records")
            answer(page, verb)
            expect(page.locator("#list-waiting")).to_have_text(f"Ready {left}")
            assert len(jobs(node, topic)) == left
        expect(page.get_by_role("status")).to_have_text("Purged 3 records.")


def test_a_purge_that_misses_a_node_says_so(browser: Browser, node: Node, topic: str, name: str) -> None:
    """The answers are those that test_queues.py gets from a cluster with a node away."""
    error = {"code": "unavailable", "message": "n3 keeps its records", "hint": "start it"}
    dry = {"records": 7, "unreached": [{"node": "n3", "reason": "it is away"}]}
    with tab(browser, node) as page:
        page.route("**/purge?*", lambda route: route.fulfill(json=dry))
        page.route("**/purge", lambda route: route.fulfill(status=503, json={"error": error}))
        page.goto(f"/#/{name}")
        press(page, "Purge")
        expect(page.locator("#ask")).to_contain_text("Node n3 was not reached")
        answer(page, "Purge")
        expect(page.get_by_role("status")).to_contain_text("n3 keeps its records")
        look(page, "purge")


def test_redrive_returns_what_it_may_and_says_what_stayed(browser: Browser, node: Node, name: str, dead: str) -> None:
    topic = source(node, name, dead, 2)
    small, former = source(node, f"{name}-small", dead), source(node, f"{name}-former", dead)
    binary = {"key": "/g==", "key_encoding": "base64", "payload": "/wA=", "payload_encoding": "base64"}
    binary |= {"headers": json.loads('{"raw": {"base64": "/w=="}, "__proto__": "x"}')}
    node.fill(topic, [{**binary, "dedup_id": "once", "timestamp_ms": 1_000}], partition=1)
    kill(node, topic, dead, 1, MARKUP)
    for path, payloads in (small, ["too large", "ok"]), (former, ["astray"]), (topic, ["", *["plain"] * 250]):
        node.fill(path, [{"payload": payload} for payload in payloads], partition=0)
        kill(node, path, dead, len(payloads))
    node.fill(dead, [{"payload": "no story"}, {"payload": "not due", "delay": "1h"}])
    node.http.patch(small, json={"max_record_bytes": 4, "paused": True}).raise_for_status()
    node.http.patch(former, json={"dead_letter": "", "max_deliveries": 0}).raise_for_status()
    node.create(f"{name}-copy", 2, parent=name)
    with tab(browser, node) as page:
        page.goto(f"/#/{name}-dead")
        expect(page.locator("#topic-title .badge")).to_have_text("dead letters")
        expect(page.locator("#records .reason").first).to_have_text(MARKUP)
        expect(page.locator("img, b")).to_have_count(0)
        look(page, "dead")
        press(page, "Redrive all")
        for text in "257 records", f"if they had them: {name}-copy", f"{name}-small is paused":
            expect(page.locator("#ask")).to_contain_text(text)
        look(page, "redrive")
        answer(page, "Redrive")
        report = page.locator("#redriven")
        for text in f"252 records went back to {name}.", f"1 record went back to {name}-small.", "2 stayed. Their":
            expect(report).to_contain_text(text)
        expect(report).to_contain_text(f"1 stayed. Not confirmed by {name}-small")
        expect(report).to_contain_text("1 stayed. Not available: 1 delayed.")
        look(page, "redriven")
    until(lambda: len(jobs(node, topic)) == 252)
    [back] = [job for job in jobs(node, topic) if job["partition"] == 1]
    assert back.items() >= binary.items() and back["timestamp_ms"] > 1_000 and "dedup_id" not in back
    assert sorted(job["payload"] for job in jobs(node, dead)) == ["astray", "no story", "too large"]
    assert node.stored(former) == 1


def test_one_dead_letter_goes_back(browser: Browser, node: Node, name: str, dead: str) -> None:
    topic = source(node, name, dead)
    for payload in "stays", "mended":
        node.fill(topic, [{"payload": payload}])
        kill(node, topic, dead, 1)
    with tab(browser, node) as page:
        page.goto(f"/#/{name}-dead")
        press(page, "Redrive record 1 ")
        answer(page, "Redrive")
        expect(page.get_by_role("status")).to_have_text(f"It went back to {name}.")
        answer(page, "Close")
        expect(page.locator("#records pre")).to_have_text(["stays"])
        # Somebody else has dealt with the other meanwhile.
        node.http.post(f"{dead}/discard?partition=0&offset=0").raise_for_status()
        press(page, "Redrive record 0 ")
        answer(page, "Redrive")
        expect(page.get_by_role("status")).to_contain_text("Request failed")
    assert [job["payload"] for job in until(lambda: jobs(node, topic))] == ["mended"]


def test_a_redrive_outlives_its_tab_and_is_stopped_in_another(
    browser: Browser, node: Node, name: str, dead: str
) -> None:
    topic = source(node, name, dead)
    node.fill(topic, [{"payload": "a"}] * 900)
    kill(node, topic, dead, 900)
    with tab(browser, node) as page:
        node.http.post(f"{dead}/pause").raise_for_status()
        open_redrive(page, name)
        expect(page.locator("#ask")).to_contain_text("Resume it first")
        answer(page, "Close")
        node.http.delete(f"{dead}/pause").raise_for_status()
        slow = {"POST": f"{node.url}{dead}/redrive?records_per_s=1"}
        page.route(f"{dead}/redrive", lambda route: route.continue_(url=slow.get(route.request.method)))
        press(page, "Redrive all")
        answer(page, "Redrive")
        expect(page.locator("#redriven")).to_contain_text("is running")
    at_close = node.stored(topic)
    until(lambda: node.stored(topic) > at_close + 1)
    with tab(browser, node) as page:
        open_redrive(page, name)
        expect(page.locator("#ask")).to_contain_text("runs already")
        answer(page, "Close")
        report = page.locator("#redriven")
        expect(report).to_contain_text(re.compile(r"is running: \d+ of 900 records moved"))
        look(page, "redriving")
        press(page, "Stop")
        expect(report).to_contain_text("was stopped")
        left = len(jobs(node, dead))
        expect(report).to_contain_text(f"{left} stayed. The redrive stopped early.")
    until(lambda: len(jobs(node, topic)) == 900 - left)
    assert jobs(node, dead, "in_flight") == []
