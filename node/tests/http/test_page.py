"""The web page in headless Chromium: what it shows."""

import re
import time
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Route, expect

from nodes import PASSWORD, Node
from pages import FILES, FROM_SOURCE, MARKUP, SOURCE, answer, cell, look, serve_file, tab


@pytest.fixture
def node(alone: Node) -> Node:
    return alone


@pytest.mark.skipif(FROM_SOURCE, reason="the program's own files are not under test")
def test_files_are_served_under_a_policy(node: Node) -> None:
    media = {".html": "text/html", ".js": "text/javascript", ".css": "text/css"}
    for path, file in FILES.items():
        served = node.http.get(path)
        assert served.content == (SOURCE / file).read_bytes()
        assert served.headers["content-type"].startswith(media[Path(file).suffix])
        assert "default-src 'self'" in served.headers["content-security-policy"]


def test_from_an_empty_node_through_a_move_to_an_outage(browser: Browser, tmp_path: Path) -> None:
    with Node(tmp_path).running("--max-voters", "1", "--min-voters", "1") as node, tab(browser, node) as page:
        page.goto("/")
        expect(page.locator("#topics")).to_contain_text("No topics yet")
        look(page, "empty")
        page.get_by_role("button", name="Pause rebalancing").click()
        answer(page, "Pause")
        expect(page.locator("#planner")).to_contain_text("Rebalancing is paused. Copies are adaptive.")
        assert node.get("/v1/cluster/pause")["paused"]
        orders = node.create("orders")
        node.create("reminders", parent="orders", fanout_delay_ms=1_800_000)
        node.fill(orders, [{"payload": "x" * 2_500, "timestamp_ms": int(time.time() - 3 * 86_400) * 1_000}] * 1_200)
        node.http.post(f"{orders}/leases?max=7&visibility=1h&wait=30s")
        node.http.post(f"{orders}/acks?extend=0&delay=1h", content=node.http.post(f"{orders}/leases?max=3").content)
        with Node(tmp_path, "n2").running("--join", node.address):
            page.get_by_role("button", name="Throttle").click()
            page.get_by_label("Limit").select_option("rate")
            page.get_by_label("MiB/s").fill("0.015625")
            look(page, "throttle")
            answer(page, "Set")
            expect(page.locator("#planner")).to_contain_text("limited to 16 KiB/s")
            node.narad("cluster", "move", "orders/0", "--to", "n2")
            expect(cell(page, "moves", "orders/0", "Phase")).to_have_text("catch up")
            expect(cell(page, "moves", "orders/0", "Copied")).to_contain_text(re.compile(r"of [\d.]+ MiB"))
            expect(cell(page, "moves", "orders/0", "Bottleneck")).to_have_text(re.compile(r"^throttle\s*throttle \d"))
            expect(cell(page, "nodes", "n2", "Disk")).to_contain_text("free")
            figures = {"Unfinished": "1,200", "Ready": "1,190", "In flight": "7", "Delayed": "3" + "3 retries"}
            for column, text in figures.items():
                expect(cell(page, "topics", "orders", column).first).to_have_text(text)
            # The records' own time is three days ago, but they have been due only since they were stored.
            for column in "Oldest due", "Oldest lease":
                expect(cell(page, "topics", "orders", column).first).to_have_text(re.compile(r"^[\d.]+ (ms|s|min)"))
            expect(page.locator("#topics")).to_contain_text("fed by orders after 30 min; 1,200 delayed there")
            banner = re.compile(r"^orders/0 is moving from n1 to n2: .+ of [\d.]+ MiB copied")
            expect(page.locator("#moving")).to_have_text(banner)
            page.evaluate("scrollTo(0, 0)")
            expect(page.locator("#moving")).to_be_in_viewport()
            look(page, "moving")
            held_up = node.get("/v1/cluster/moves")
            held_up["moves"][0]["last_error"] = MARKUP
            page.route("**/v1/cluster/moves", lambda route: route.fulfill(json=held_up))
            expect(page.locator("#moving")).to_contain_text(MARKUP)
            expect(page.locator("#moving")).to_contain_text("orders/0 is held up")
            page.unroute("**/v1/cluster/moves")
            page.get_by_role("link", name="reminders").click()
            expect(page.locator("#topic-title")).to_contain_text("reminders")
            expect(page.locator("#topic-moving")).to_be_empty()
            page.goto("/#/orders")
            expect(page.locator("#topic-moving")).to_have_text(banner)
            expect(page.locator("#topic-moving")).to_be_in_viewport()
            look(page, "moving-topic")
            page.keyboard.press("Escape")
            page.get_by_role("button", name="Throttle").click()
            page.get_by_label("Limit").select_option("unlimited")
            answer(page, "Set")
            expect(cell(page, "moves", "orders/0", "Phase")).to_contain_text("done")
            expect(cell(page, "moves", "orders/0", "Freeze")).to_have_text(re.compile(r"\d m?s"))
            expect(cell(page, "moves", "orders/0", "Ready after")).to_have_text(re.compile(r"\d m?s"))
            expect(cell(page, "moves", "orders/0", "Passes")).to_have_text(re.compile(r"^[1-9]"))
            expect(page.locator("#moving")).to_be_hidden()
            [empty] = node.get(node.create("empty"))["partitions"]
            node.narad("cluster", "move", "empty/0", "--to", "n1" if empty["owner"] == "n2" else "n2")
            expect(cell(page, "moves", "empty/0", "Phase")).to_contain_text("done")
            expect(cell(page, "moves", "empty/0", "Bottleneck")).to_have_text("–")
            node.http.delete("/v1/topics/empty").raise_for_status()
        expect(page.locator("#topics")).to_contain_text("1 of 1 partition unavailable")
        expect(page.locator("#summary")).to_contain_text("≥ 0")
        node.process.kill()
        expect(page.get_by_role("alert")).to_contain_text("does not answer")
        expect(page.locator("#topics")).to_have_class("stale")
        look(page, "unreachable")
        with node.running():
            expect(page.get_by_role("alert")).to_be_hidden()


def test_last_stored_records_stay_text_and_are_not_taken(browser: Browser, node: Node, topic: str, name: str) -> None:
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
        page.get_by_role("button", name="Last stored").press("Enter")
        expect(page.locator("#records pre")).to_have_text([MARKUP, "/wA=", *["x" * 2_000 + "…"] * 6])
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
        elif "/consumers" in path:
            route.fulfill(json={"consumers": [], "unreached": []})
        else:
            route.fulfill(json={"topics": topics} if path == "/v1/topics" else node.get(path))

    with tab(browser, node) as page:
        page.route("/narad/v1/**", proxy)
        for path in FILES:
            serve_file(page, node, path, "/narad")
        page.clock.install(time=0)
        page.clock.pause_at(3_600)
        page.goto("/narad/")
        expect(cell(page, "topics", "q024", "Oldest due")).to_have_text("5 s")
        expect(page.locator("#updated")).to_contain_text("as of")
        expect(page.locator("#topics a")).to_have_count(25)
        page.get_by_label("Order of topics").select_option("unfinished")
        page.get_by_role("link", name="q005").focus()
        topics[9]["partitions"][0].update(hwm=101, frontier=20)
        topics[9]["failures"] = 6
        page.clock.run_for(2_000)
        first = page.locator("#topics tbody tr").first.locator("td")
        expect(first).to_have_text(["81", "81", "0", "0", "0", "0", "5 s", "–", "50", "10", "3", re.compile("B")])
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
        for part in "records", "consumers":
            expect(page.locator(f"#{part}")).to_contain_text("Not allowed")
        expect(page.locator("#settings")).to_contain_text("visibility")
        page.get_by_role("button", name="Purge").click()
        expect(page.locator("#ask")).to_contain_text("Not allowed")
        expect(page.locator("#confirm")).to_be_hidden()
        expect(page.locator("#trouble")).to_be_hidden()


def test_an_older_node_lacks_only_its_sections(browser: Browser, node: Node, topic: str, name: str) -> None:
    """The test answers as a node does that lacks a route, and as one whose cluster has an older member."""

    def refuse(pattern: str, status: int, code: str) -> None:
        error = {"code": code, "message": "n2 is older", "hint": "upgrade it"}
        page.route(pattern, lambda route: route.fulfill(status=status, json={"error": error}))

    node.fill(topic, [{"payload": "still readable"}])
    with tab(browser, node) as page:
        refuse("**/throttle", 404, "unknownPath")
        refuse("**/consumers", 404, "unknownPath")
        refuse("**/jobs?*", 409, "unsupported")
        page.goto(f"/#/{name}")
        expect(page.locator("#consumers")).to_have_text("This node's release cannot do this yet. Upgrade it.")
        expect(page.locator("#records")).to_contain_text("The cluster cannot do this yet: n2 is older")
        expect(page.locator("#planner")).to_contain_text("Rebalancing is on. The throttle is not known.")
        page.get_by_role("button", name="Last stored").click()
        expect(page.locator("#records pre")).to_have_text("still readable")
        expect(page.locator("#trouble")).to_be_hidden()


def test_charts_have_gaps_and_no_spikes(browser: Browser, node: Node, topic: str) -> None:
    """The test lists a real topic with figures of its own, and holds the page's clock."""
    listed = node.get(topic)
    [partition] = listed["partitions"]

    def refresh(after_ms: int = 2_000, **figures: Any) -> None:
        partition.update(figures)
        before = page.locator("#updated").inner_text()
        page.clock.fast_forward(after_ms)
        expect(page.locator("#updated")).not_to_have_text(before)

    def strokes(series: str) -> str:
        return re.sub("[^ML]", "", page.locator(f'#charts [data-series="{series}"]').get_attribute("d") or "")

    with tab(browser, node) as page:
        page.route("/v1/topics", lambda route: route.fulfill(json={"topics": [listed]}))
        page.clock.install(time=0)
        page.clock.pause_at(3_600)
        page.goto("/")
        expect(page.locator("#charts")).to_contain_text("The history is short")
        refresh(hwm=1_000, frontier=900, known=False)
        for step in range(3):
            refresh(hwm=1_000 + 20 * step, known=True)
        # The new owner of a move learns of some acks a moment later.
        refresh(epoch=2)
        for step in range(3):
            refresh(frontier=1_000 + 2 * step)
        # Counters go back after a restore.
        refresh(hwm=0, frontier=0)
        for step in range(3):
            refresh(hwm=500 + 10 * step)
        assert (strokes("unfinished"), strokes("producedPerS")) == ("M" + "MLL" * 3, "ML" * 3)
        rates = page.locator("#charts").get_by_role("img", name="Records a second")
        expect(rates).to_have_accessible_name("Records a second in the last 1 min, at most 10")
        expect(page.locator("#charts")).to_contain_text("In a gap")
        look(page, "gaps")
        # An owner that has restarted counts its failures from 0.
        for listed["failures"] in 8, 0, 4:
            refresh()
        assert strokes("failedPerS") == "ML" * 3 + "LM"
        expect(page.locator("#charts")).to_contain_text("failed 2")
        refresh(60_000)
        assert strokes("unfinished").endswith("LM")
        refresh(290_000)
        assert strokes("unfinished") == "MM"


def test_a_retry_shows_why_it_failed(browser: Browser, node: Node, name: str) -> None:
    topic = node.create(name, retry_backoff="1h..1h")
    node.fill(topic, [{"payload": "told"}, {"payload": "silent"}, {"payload": "later", "delay": "1h"}])
    for reason in MARKUP, "":
        job = node.get(f"{topic}/consume", wait="30s")
        node.http.post(f"{topic}/nacks", params={"reason": reason}, json=job).raise_for_status()
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        # The dialog opens on the first list that has records.
        expect(page.locator("#records .reason")).to_have_text([MARKUP])
        expect(page.locator("img, b")).to_have_count(0)
        expect(page.locator("article")).to_contain_text(["Delayed (retry)", "Delayed (retry)", "Delayed (scheduled)"])
        expect(page.locator("#lists button")).to_have_text(
            ["Ready 0", "In flight 0", "Delayed 3", "All unfinished", "Last stored"]
        )
        expect(page.locator("#topic-charts")).to_contain_text("unfinished 3")
        expect(page.locator("#notices")).to_contain_text("2 deliveries have failed")
        look(page, "retry")
        # Only the loss of the reason is the test's.
        listed = node.get(f"{topic}/jobs", state="delayed")
        listed["jobs"][1]["reason_kept"] = False
        page.route("**/jobs?state=delayed*", lambda route: route.fulfill(json=listed))
        page.get_by_role("button", name="Ready 0").click()
        expect(page.locator("#records")).to_have_text("No record is ready, blocked, or spent.")
        page.get_by_role("button", name="Show why").click()
        expect(page.locator("article", has_text="was not kept").locator("pre")).to_have_text("silent")
        expect(page.locator("article").last).to_be_in_viewport()


def test_a_rate_is_named_as_what_blocks_records(browser: Browser, node: Node, name: str) -> None:
    node.fill(node.create(name, 2, max_rate="2/h"), [{"payload": "held"}] * 3, partition=0)
    with tab(browser, node) as page:
        page.goto("/")
        page.get_by_label("Filter topics").fill(name)
        expect(cell(page, "topics", "max 2/h", "Blocked")).to_have_text("3" + "by max-rate")
        page.get_by_role("link", name=name).click()
        for text in "3 records are blocked by max-rate.", "limited to 2/h, which is 1/h for each partition":
            expect(page.locator("#notices")).to_contain_text(text)
        expect(page.get_by_role("button", name="Blocked 3")).to_have_attribute("aria-pressed", "true")
        expect(page.locator("#records pre")).to_have_count(3)
        look(page, "rate")


def test_a_disk_that_can_lose_records_is_named(browser: Browser, node: Node) -> None:
    """The warning is the test's, since this machine's disk may or may not have one."""
    cluster = node.get("/v1/cluster/members")
    [member] = cluster["members"]
    member.pop("disk_warning", None)
    cluster["members"].append({**member, "id": "n2", "disk_warning": f"a power cut can lose records: {MARKUP}"})
    with tab(browser, node) as page:
        page.route("/v1/cluster/members", lambda route: route.fulfill(json=cluster))
        page.goto("/")
        expect(page.locator("#summary")).to_contain_text("the disk of n2 can lose records")
        expect(cell(page, "nodes", "n2", "Disk")).to_contain_text(f"a power cut can lose records: {MARKUP}")
        look(page, "disk")


def test_the_heading_and_the_dialog_name_the_cluster(browser: Browser, node: Node, topic: str, name: str) -> None:
    place = f"cluster {node.get('/v1/cluster/members')['cluster'][:8]} · node n1"
    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        for part in "#place", "#topic-place":
            expect(page.locator(part)).to_contain_text(place)


def test_a_topic_whose_jobs_nobody_takes_is_marked(browser: Browser, node: Node, topic: str, name: str) -> None:
    node.fill(topic, [{"payload": "job"}] * 2)
    with tab(browser, node) as page:
        page.goto("/")
        row = page.locator("#topics tr", has_text=name)
        expect(row).to_contain_text("no consumers")
        look(page, "no-consumers")

        node.get(f"{topic}/consume", wait="30s")
        expect(row).not_to_contain_text("no consumers")


def test_a_move_that_was_stuck_says_so_after_its_end(browser: Browser, node: Node) -> None:
    """The move is the test's."""
    move = {"topic": "t", "partition": 0, "source": "n1", "target": "n2", "outcome": "flipped", "passes": 0}
    move |= {"bytes_done": 1, "bytes_left": 0, "elapsed_ms": 362_000, "copy_times": {"throttle_us": 2_000_000}}
    with tab(browser, node) as page:
        page.route("/v1/cluster/moves", lambda route: route.fulfill(json={"moves": [], "finished": [move]}))
        page.goto("/")
        expect(page.locator("#moves")).to_contain_text("6 min without copying")


def test_a_disk_that_hangs_is_named(browser: Browser, node: Node) -> None:
    """The hang is the test's, since a real one needs root."""
    cluster = node.get("/v1/cluster/members")
    [member] = cluster["members"]
    assert member["disk_hung"] is False
    cluster["members"].append({**member, "id": "n2", "disk_hung": True, "health": "hung"})
    with tab(browser, node) as page:
        page.route("/v1/cluster/members", lambda route: route.fulfill(json=cluster))
        page.goto("/")
        expect(page.locator("#summary")).to_contain_text("the disk of n2 hangs")
        expect(page.locator("#summary")).to_contain_text("2 of 2, 1 sick")
        expect(cell(page, "nodes", "n2", "State")).to_contain_text("disk hangs")


def test_suspects_and_undispatched_records_are_shown(browser: Browser, node: Node, topic: str, name: str) -> None:
    """Both are the test's, since they need a second node."""
    cluster = node.get("/v1/cluster/members")
    [member] = cluster["members"]
    listed = node.get(topic)
    assert (member["suspects"], listed["undispatched"]) == ([], 0)
    member["suspects"] = [{"node": "n9", "reason": MARKUP}]
    cluster["members"].append({**member, "id": "n9", "suspects": [], "health": "suspect"})
    listed["undispatched"] = 7

    with tab(browser, node) as page:
        page.route("/v1/cluster/members", lambda route: route.fulfill(json=cluster))
        page.route("/v1/topics", lambda route: route.fulfill(json={"topics": [listed]}))
        page.goto(f"/#/{name}")
        expect(page.locator("#summary")).to_contain_text("new records go around n9")
        expect(cell(page, "nodes", "n9", "State")).to_have_text("suspect" + f"n1 routes around it: {MARKUP}")
        expect(page.get_by_text("7 confirmed records wait in ingress WALs")).to_be_visible()


def test_the_record_that_keeps_space_is_named(browser: Browser, node: Node, topic: str, name: str) -> None:
    """Only the number of bytes is the test's."""
    node.fill(topic, [{"payload": "done"}, {"payload": "stuck"}, {"payload": "next"}])
    node.http.post(f"{topic}/acks", json=node.get(f"{topic}/consume", wait="30s")).raise_for_status()
    node.get(f"{topic}/consume", wait="30s", consumer="slow")
    listed = node.get(topic)
    listed["partitions"][0]["pinned_bytes"] = (64 << 20) - 1
    with tab(browser, node) as page:
        page.route("/v1/topics", lambda route: route.fulfill(json={"topics": [listed]}))
        page.goto("/")
        expect(cell(page, "topics", name, "In flight")).to_have_text("1")
        expect(page.locator("#topics")).not_to_contain_text("keeps")
        listed["partitions"][0]["pinned_bytes"] += 1
        expect(page.locator("#topics")).to_contain_text("unfinished record 1 of partition 0 keeps 64 MiB")
        page.get_by_role("link", name=name).click()
        page.get_by_role("button", name="Show it").click()
        expect(page.locator("#records pre")).to_have_text(["stuck"])
        expect(page.locator("#records")).to_contain_text("Held by slow")
        look(page, "pinned")
        # The focus stays with a consumer whose oldest record changes.
        page.locator("#consumers").get_by_role("button", name="record 1 of").focus()
        node.get(f"{topic}/consume", wait="30s", consumer="slow")
        node.http.post(f"{topic}/discard?partition=0&offset=1").raise_for_status()
        expect(page.locator("#consumers").get_by_role("button", name="record 2 of")).to_be_focused()
        page.keyboard.press("Enter")
        expect(page.locator("#records pre")).to_have_text(["next"])
