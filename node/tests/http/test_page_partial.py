"""The web page in headless Chromium: no view that lacks something looks whole."""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
from playwright.sync_api import Browser, Route, expect

from letters import kill, source
from nodes import Node, until
from pages import answer, cell, look, press, search, tab, values


class Trio:
    """A cluster of three, whose first node serves the page."""

    def __init__(self, nodes: list[Node], stack: ExitStack) -> None:
        self.first, self.stack = stack.enter_context(nodes[0].running()), stack
        self.others = {node.name: node for node in nodes[1:]}
        for node in self.others.values():
            self.start(node)

    def start(self, node: Node) -> None:
        self.stack.enter_context(node.running("--join", self.first.address))
        until(lambda: all(one["role"] != "learner" and one["health"] == "well" for one in self.members()))

    def members(self) -> list[Any]:
        return self.first.get("/v1/cluster/members")["members"]

    def partition_on(self, topic: str, owner: str) -> int:
        [index] = [one["index"] for one in self.first.get(topic)["partitions"] if one["owner"] == owner]
        return index

    @contextmanager
    def without(self, name: str) -> Iterator[None]:
        self.others[name].process.kill()
        self.others[name].process.wait()
        try:
            yield
        finally:
            self.start(self.others[name])


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Trio]:
    directory = tmp_path_factory.mktemp("trio")
    with ExitStack() as stack:
        yield Trio([Node(directory, name) for name in ("n1", "n2", "n3")], stack)


def test_tabs_and_lists_say_what_they_lack_and_are_read_again(browser: Browser, trio: Trio, name: str) -> None:
    topic = trio.first.create(name, 3, fair=True)
    away = trio.partition_on(topic, "n3")
    trio.first.fill(topic, [{"payload": "stranded", "key": "ann"}] * 3, partition=away)

    with tab(browser, trio.first) as ready, tab(browser, trio.first) as last, tab(browser, trio.first) as found:
        with trio.without("n3"):
            ready.goto(f"/#/{name}")
            expect(ready.locator("#list-waiting")).to_have_text("Ready ≥ 0")
            expect(ready.locator("#notices")).to_contain_text(f"what is unavailable: partition {away}.")
            expect(ready.locator("#records")).to_contain_text("No record that was reached is ready")
            press(ready, "List keys")
            expect(ready.locator("#keys")).to_contain_text("Node n3 was not reached")
            look(ready, "partial")

            last.goto(f"/#/{name}?tab=tail")
            expect(last.locator("#records")).to_contain_text(f"The records of partition {away} cannot be read now")
            expect(cell(last, "topics", name, "Size")).to_contain_text("≥")
            expect(last.locator("#moves")).to_contain_text("Finished moves to node n3 cannot be listed now.")

            found.goto(f"/#/{name}")
            search(found, "strand")
            expect(found.locator("#searched")).to_contain_text("so matches may be missing")

        for page in ready, last, found:
            expect(values(page)).to_have_text(["stranded"] * 3)
            expect(page.locator("#topic")).not_to_contain_text(re.compile("not reached|cannot be read|leave out"))
        expect(ready.locator("#list-waiting")).to_have_text("Ready 3")
        expect(cell(ready, "keys", "ann", "Ready")).to_have_text("3")


def test_a_redrive_that_leaves_a_partition_out_is_incomplete(browser: Browser, trio: Trio, name: str) -> None:
    node = trio.first
    dead = node.create(f"{name}-dead", 3)
    topic = source(node, name, dead)
    node.fill(topic, [{"payload": "job", "key": f"key {n}"} for n in range(60)])
    kill(node, topic, dead, 60)
    victim = "n2" if node.get(topic)["partitions"][0]["owner"] == "n3" else "n3"
    away = trio.partition_on(dead, victim)
    stranded = node.get(dead)["partitions"][away]["hwm"]
    assert 1 < stranded < 59

    with tab(browser, node) as page:
        report = page.locator("#redriven")
        page.goto(f"/#/{name}-dead")
        with trio.without(victim):
            press(page, "Redrive all")
            expect(page.locator("#ask")).to_contain_text(f"The records of partition {away} are unavailable")
            answer(page, "Redrive")
            expect(report).to_contain_text(f"has ended, but is incomplete: {60 - stranded} records moved")
            look(page, "incomplete")

        expect(report).to_contain_text("Redrive again to send the rest.")
        press(page, "Redrive all")
        answer(page, "Redrive")
        expect(report).to_contain_text(f"has ended: {stranded} of {stranded} records moved.")


def test_twenty_partitions_hide_no_backlog_and_no_new_record(browser: Browser, alone: Node, name: str) -> None:
    topic = alone.create(name, 20)
    for partition in range(19):
        old = [
            {"payload": f"old {partition} {n}", "timestamp_ms": 1_700_000_000_000 + n * 20 + partition} for n in (0, 1)
        ]
        alone.fill(topic, old, partition=partition)
    alone.fill(topic, [{"payload": "newest"}], partition=19)

    with tab(browser, alone) as page:
        page.goto(f"/#/{name}?tab=tail")
        expect(values(page)).to_have_text(["newest", *(f"old {partition} 1" for partition in range(18, -1, -1))])
        page.get_by_text("Partitions", exact=True).last.click()
        expect(page.locator("#partitions tbody tr")).to_have_count(20)
        expect(cell(page, "partitions", "Partition 19", "Unfinished")).to_have_text("1")


def test_of_very_many_partitions_the_page_says_which_it_shows(browser: Browser, alone: Node, name: str) -> None:
    topic = alone.create(name, 101)
    alone.fill(topic, [{"payload": "job"}], partition=100)
    with tab(browser, alone) as page:
        page.goto(f"/#/{name}")
        expect(page.locator("#partitions")).to_contain_text("100 of 101 partitions")
        expect(cell(page, "partitions", "Partition 100", "Ready")).to_have_text("1")
    alone.http.delete(topic).raise_for_status()


def test_the_last_stored_records_go_on_past_damage(browser: Browser, alone: Node, name: str) -> None:
    """The test gives the answer that a node has for a damaged record."""
    alone.fill(alone.create(name), [{"payload": payload} for payload in ("first", "damaged", "last")])
    error = {"code": "gone", "message": "it is damaged", "hint": "go on at offset 2", "next_offset": 2}

    def refuse(route: Route) -> None:
        route.fulfill(status=410, json={"error": error})

    with tab(browser, alone) as page:
        page.route(re.compile(r"/records\?.*offset=1&"), refuse)
        page.goto(f"/#/{name}?tab=tail")
        expect(values(page)).to_have_text(["last", "first"])
        expect(page.locator("#records")).to_contain_text("records of partition 0 are damaged")
