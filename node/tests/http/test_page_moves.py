"""The web page in headless Chromium: the moves of a drain."""

import re
from pathlib import Path

from playwright.sync_api import Browser, expect

from nodes import REBALANCING, Node, until
from pages import cell, look, tab


def test_the_largest_move_of_a_drain_stays_visible(browser: Browser, tmp_path: Path) -> None:
    n1, n2 = (Node(tmp_path, name, env=REBALANCING) for name in ("n1", "n2"))
    voters = "--max-voters", "1", "--min-voters", "1"

    with n1.running(*voters), tab(browser, n1) as page:
        n1.narad("cluster", "pause")
        large = n1.create("large")
        n1.fill(large, [{"payload": "x" * 1_000_000}] * 3)
        n1.create("small", 7)

        with n2.running("--join", n1.address, *voters):
            # The large move begins first, and the throttle lets only the empty partitions pass it.
            n1.narad("cluster", "throttle", "16KiB/s")
            n1.narad("cluster", "move", "large/0", "--to", "n2")
            n1.narad("cluster", "resume")
            n1.http.post("/v1/cluster/members/n1/decommission").raise_for_status()
            until(lambda: len(n1.get("/v1/cluster/moves")["finished"]) == 7)
            # n1 stays to serve the page, and gets nothing back.
            n1.narad("cluster", "pause")
            n1.http.delete("/v1/cluster/members/n1/decommission").raise_for_status()
            n1.narad("cluster", "throttle", "unlimited")

            page.goto("/")
            rows = page.locator("#moves tbody th")
            expect(cell(page, "moves", "large/0", "Ended")).to_have_text(re.compile(r"\d:\d\d:\d\d"))
            expect(rows).to_have_text([re.compile("large/0"), *[re.compile("small/")] * 4])
            look(page, "drained")

            page.get_by_role("button", name="Show all 8 moves").click()
            expect(rows).to_have_count(8)
