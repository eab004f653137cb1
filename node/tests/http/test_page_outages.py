"""The web page during an outage: the nodes' rows, their count, the banner and the charts."""

import re
import signal
from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, Page, Route, expect

from nodes import REAL_LATENESS, Node, until
from pages import look, tab


def expect_nodes(page: Page, figure: str, *states: str) -> None:
    expect(page.locator("#nodes .badge")).to_have_text(list(states))
    expect(page.locator("#summary dd").first).to_contain_text(figure)


def test_a_paused_node_a_lost_majority_and_the_recovery(browser: Browser, tmp_path: Path) -> None:
    n1, n2, n3 = (Node(tmp_path, name, env=REAL_LATENESS) for name in ("n1", "n2", "n3"))
    joining = "--join", n1.address

    with n1.running(), n2.running(*joining), n3.running(*joining), tab(browser, n1) as page:
        until(lambda: all(one["role"] in ("leader", "voter") for one in n1.get("/v1/cluster/members")["members"]))
        mails = n1.create("mails", 3)
        for partition in range(3):
            n1.fill(mails, [{"payload": "job"}] * 10, partition=partition)
        page.goto("/")
        expect_nodes(page, "3 of 3", "alive", "alive", "alive")

        n3.pause()
        expect_nodes(page, "2 of 3", "alive", "alive", "unreachable")
        expect(page.locator("#outage")).to_have_text("n3 is unreachable. Its jobs wait.")
        expect(page.locator("#charts")).to_contain_text("unfinished ≥ 20")

        n2.process.kill()
        n2.process.wait()
        expect_nodes(page, "1 of 3", "alive", "unreachable", "unreachable")
        banner = "No leader: n1 cannot reach n2 and n3. Their jobs wait, and topics cannot be changed."
        expect(page.locator("#outage")).to_contain_text(banner)
        expect(page.locator("#charts")).to_contain_text("unfinished ≥ 10")
        expect(page.locator("#trouble")).to_be_hidden()
        look(page, "no-leader")

        page.get_by_role("link", name="mails").click()
        expect(page.locator("#topic").get_by_text(banner)).to_be_in_viewport()
        page.keyboard.press("Escape")

        n3.process.send_signal(signal.SIGCONT)
        with n2.running(*joining):
            expect_nodes(page, "3 of 3", "alive", "alive", "alive")
            expect(page.locator("#outage")).to_be_hidden()
            expect(page.locator("#charts")).to_contain_text("unfinished 30")

            n1.process.kill()
            expect_nodes(page, "? of 3", "unknown", "unknown", "unknown")


def refresh(page: Page) -> None:
    before = page.locator("#updated").inner_text()
    page.clock.fast_forward(2_000)
    expect(page.locator("#updated")).not_to_have_text(before)


def open_with_held_clock(page: Page) -> None:
    page.clock.install(time=0)
    page.clock.pause_at(3_600)
    page.goto("/")
    expect(page.locator("#updated")).to_contain_text("as of")


def test_each_trouble_is_in_the_row_of_the_sick_node(browser: Browser, alone: Node) -> None:
    """The test lists three members of its own."""

    def silent(*names: str) -> list[Any]:
        return [{"node": name, "reason": "it does not answer"} for name in names]

    cluster = alone.get("/v1/cluster/members")
    [n1] = cluster["members"]
    n2, n3 = ({**n1, "id": name, "role": "voter", "owned": 1} for name in ("n2", "n3"))
    cluster["members"] += n2, n3

    with tab(browser, alone) as page:
        page.route("/v1/cluster/members", lambda route: route.fulfill(json=cluster))

        # A node that is cut off blames its peers too. The page shows that, but the node has judged.
        n1["suspects"] = n2["suspects"] = silent("n3")
        n3.update(suspects=silent("n1", "n2"), health="unreachable")
        open_with_held_clock(page)
        expect_nodes(page, "2 of 3", "alive", "alive", "unreachable")

        n1.update(suspects=[], disk_full=True, health="full")
        n2.update(suspects=[], failed_partitions=1, health="degraded")
        n3.update(suspects=[], status="dead", draining=True, health="dead")
        refresh(page)
        expect_nodes(page, "2 of 3, 2 sick", "full", "degraded", "dead", "draining")
        expect(page.locator("#outage")).to_have_text("n3 is dead. Its jobs wait.")
        look(page, "sick")

        # A follower still names the leader that it has lost.
        cluster["local"] = True
        n2["suspects"] = silent("n1")
        n1["health"] = "unreachable"
        refresh(page)
        expect(page.locator("#outage")).to_contain_text("No leader: n2 cannot reach n1, and n3 is dead.")
        expect(page.locator('#nodes td[data-label="Role"]')).to_have_text(["voter"] * 3)

        # The page's own node hangs.
        held: list[Route] = []
        page.route("/v1/cluster/members", lambda route: held.append(route))
        page.clock.run_for(11_000)
        expect_nodes(page, "? of 3", "unknown", "unknown", "unknown")
        expect(page.get_by_role("alert")).to_contain_text("has not answered yet")
        for route in held:
            route.abort()


def test_charts_go_on_with_the_reachable_partitions(browser: Browser, alone: Node, name: str) -> None:
    """The test lists two topics with figures of its own. The second has only one partition."""
    wide = alone.get(alone.create(name, 3))
    narrow = {**wide, "id": 0, "name": "narrow", "partitions": [{**wide["partitions"][0]}]}
    partitions = wide["partitions"] + narrow["partitions"]

    def strokes(selector: str) -> str:
        return re.sub("[^ML]", "", page.locator(f"#charts {selector}").first.get_attribute("d") or "")

    with tab(browser, alone) as page:
        page.route("/v1/topics", lambda route: route.fulfill(json={"topics": [wide, narrow]}))
        open_with_held_clock(page)

        for missing, rate in ([], "20"), ([0, 3], "≥ 10"), ([1, 3], "≥ 10"), ([], "20"):
            for _ in range(3):
                for index, partition in enumerate(partitions):
                    partition.update(known=index not in missing, hwm=partition["hwm"] + 10)
                refresh(page)
            expect(page.locator("#charts")).to_contain_text(f"produced {rate}")

        assert strokes('[data-series="unfinished"]') == "MLLL" + "MLL" * 3
        # A partition that is back has no rate until its second sample.
        assert strokes('[data-series="producedPerS"]') == "MLL" * 2 + "ML" * 2
        assert strokes('[data-series="failedPerS"]') == "MLL" + "ML" * 3
        assert strokes(".partial") == "M" * 6
        expect(page.locator("#charts")).to_contain_text("In a shaded area")
