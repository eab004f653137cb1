"""The routes that run a queue: purge, pause, consumers, single records, and the throttle."""

from pathlib import Path
from typing import Any

import pytest

from contract import lines, refusal
from letters import walk, whole
from nodes import PASSWORD, Node, ndjson


def numbered(count: int) -> list[Any]:
    return [{"payload": str(number)} for number in range(count)]


def lease(node: Node, topic: str, count: int = 1, **query: Any) -> list[Any]:
    leased = lines(node.http.post(f"{topic}/leases", params={"max": count, "wait": "30s", **query}))
    assert len(leased) == count
    return leased


def offsets(node: Node, topic: str, state: str) -> list[int]:
    return [job["offset"] for job in whole(node, f"{topic}/jobs", state=state)["jobs"]]


def test_a_purge_and_its_dry_run(node: Node, topic: str) -> None:
    node.fill(topic, numbered(4))
    assert refusal(node.http.post(f"{topic}/purge?dry_run=perhaps")) == (400, "invalid")

    for query in {"dry_run": True}, {}:
        assert node.http.post(f"{topic}/purge", params=query).json() == {"records": 4, "unreached": []}
    assert offsets(node, topic, "waiting") == []


def test_an_order_ignores_nothing_that_could_narrow_it(node: Node, topic: str) -> None:
    node.fill(topic, numbered(1), partition=0)
    for order in "purge?state=delayed", "purge?dry=true", "pause?paused=false", "discard?partition=0&offset=0&if=x":
        assert refusal(node.http.post(f"{topic}/{order}")) == (400, "invalid")
    assert refusal(node.http.post(f"{topic}/purge", json={"keep": 2})) == (400, "invalid")
    assert refusal(node.http.get(f"{topic}/jobs?status=in_flight")) == (400, "invalid")
    lease(node, topic)


def test_a_node_that_is_away_is_named_and_may_still_hold_its_leases(tmp_path: Path) -> None:
    args = "--min-voters 1 --max-voters 1".split()
    with Node(tmp_path).running(*args) as node:
        with Node(tmp_path, "n2").running("--join", node.address, *args):
            topic = node.create("orders", 2)
            [own] = [one["index"] for one in node.get(topic)["partitions"] if one["owner"] == "n1"]
            node.fill(topic, numbered(1), partition=1 - own)
            [held] = lease(node, topic)
            node.fill(topic, numbered(2), partition=own)
        dry = node.http.post(f"{topic}/purge?dry_run=true").json()
        paused = node.http.post(f"{topic}/pause").json()
        for answer in dry, paused, node.get(f"{topic}/consumers"), node.get(f"{topic}/jobs"):
            assert [one["node"] for one in answer["unreached"]] == ["n2"]
        assert dry["records"] == 2
        failed = node.http.post(f"{topic}/purge")
        assert refusal(failed) == (503, "unavailable")
        assert "n2" in failed.json()["error"]["message"]
        assert node.http.post(f"{topic}/acks", json=held).status_code in (503, 504)


def test_pause_and_resume(node: Node, topic: str) -> None:
    for method, is_paused in ("POST", True), ("DELETE", False):
        assert node.http.request(method, f"{topic}/pause").json() == {"paused": is_paused, "unreached": []}
        assert node.get(topic)["settings"]["paused"] == is_paused


def test_consumers_are_listed_by_name(node: Node, topic: str) -> None:
    assert node.get(f"{topic}/consumers") == {"consumers": [], "unreached": []}
    node.fill(topic, numbered(4))
    lease(node, topic, 2, consumer="änn 1")
    node.get(f"{topic}/consume", consumer="bob", wait="30s")
    node.http.post(f"{topic}/acks", content=ndjson(lease(node, topic))).raise_for_status()

    listed = whole(node, f"{topic}/consumers")["consumers"]
    assert {each["name"]: each["held"] for each in listed} == {"änn 1": 2, "bob": 1, "": 0}
    assert [each["oldest_offset"] for each in listed if each["name"] == "bob"] == [2]
    assert {each["address"] for each in listed} == {"127.0.0.1"}

    for bad in "a\nb", "x" * 2_000:
        assert refusal(node.http.post(f"{topic}/leases", params={"consumer": bad})) == (400, "invalid")


def test_jobs_by_state_take_no_lease(node: Node, topic: str) -> None:
    binary = {"payload": "/wA=", "payload_encoding": "base64", "key": "k", "headers": {"a": {"base64": "/w=="}}}
    node.fill(topic, [*numbered(2), {"payload": "later", "delay": "2h"}, binary])
    _, failed = lease(node, topic, 2, consumer="ann")
    node.http.post(f"{topic}/nacks?delay=1h", json=failed).raise_for_status()
    [waiting] = whole(node, f"{topic}/jobs")["jobs"]
    assert waiting.items() >= {**binary, "offset": 3, "deliveries": 0, "consumer": ""}.items()
    [held] = whole(node, f"{topic}/jobs", state="in_flight")["jobs"]
    assert held.items() >= {"offset": 0, "deliveries": 1, "consumer": "ann", "address": "127.0.0.1"}.items()
    assert "receipt_handle" not in held
    retry, scheduled = whole(node, f"{topic}/jobs", state="delayed")["jobs"]
    assert [(one["offset"], one["deliveries"]) for one in (retry, scheduled)] == [(1, 1), (2, 0)]
    assert 0 < retry["due_in_ms"] < scheduled["due_in_ms"]
    assert lease(node, topic)[0].items() >= {"offset": 3, "deliveries": 1}.items()


def test_jobs_come_in_pages(node: Node, name: str) -> None:
    def places(**query: int) -> list[tuple[int, int]]:
        pages = [page["jobs"] for page in walk(node, topic, max=2, **query)]
        assert max(map(len, pages)) <= 2
        return [(job["partition"], job["offset"]) for page in pages for job in page]

    topic = node.create(name, 4)
    for partition in 0, 1, 3:
        node.fill(topic, numbered(3), partition=partition)
    assert places() == [(partition, offset) for partition in (0, 1, 3) for offset in range(3)]
    assert places(partition=1) == [(1, 0), (1, 1), (1, 2)]
    assert places(partition=2) == []


@pytest.mark.parametrize(
    "query", ["state=done", "page_token=7", "page_token=a:b", "partition=0&page_token=1:0", "max=-1", "offset=1"]
)
def test_jobs_refuse_bad_parameters(node: Node, topic: str, query: str) -> None:
    assert node.http.get(f"{topic}/jobs?{query}").status_code == 400


def test_orders_about_one_record(node: Node, name: str) -> None:
    dead = node.create(f"{name}-dead")
    topic = node.create(name, visibility_ms=3_600_000, max_deliveries=5, dead_letter=f"{name}-dead")
    node.fill(topic, numbered(3))
    lease(node, topic, 3)

    for offset, order in enumerate(("give-back", "dead-letter", "discard")):
        assert node.http.post(f"{topic}/{order}?partition=0&offset={offset}").status_code == 204
        assert refusal(node.http.post(f"{topic}/{order}?partition=0&offset={offset}")) == (409, "refused")
        assert refusal(node.http.post(f"{topic}/{order}?partition=0")) == (400, "invalid")

    node.wait_settled(topic, dead)
    assert (offsets(node, topic, "waiting"), offsets(node, topic, "in_flight")) == ([0], [])
    assert [letter["payload"] for letter in node.read(dead)] == ["1"]


def test_the_user_of_a_consumer_is_listed(secure: Node, name: str) -> None:
    topic = secure.create(name)
    secure.fill(topic, numbered(1))
    secure.add_user(name, "consume", name)
    with secure.client(auth=(name, PASSWORD)) as http:
        http.get(f"{topic}/consume?wait=30s").raise_for_status()
        assert [one["user"] for one in http.get(f"{topic}/consumers").json()["consumers"]] == [name]
        assert [one["user"] for one in http.get(f"{topic}/jobs?state=in_flight").json()["jobs"]] == [name]


def test_throttle(pair: tuple[Node, Node]) -> None:
    path = "/v1/cluster/throttle"
    for wanted in {"bytes_per_s": 1 << 20}, {"bytes_per_s": 0}, {"adaptive": True}:
        expected = {"bytes_per_s": 0, "adaptive": False, **wanted}
        assert pair[1].http.put(path, json=wanted).json() == expected
        assert pair[0].get(path) == expected
    for bad in {}, {"adaptive": False}, {"bytes_per_s": 1, "adaptive": True}, {"bytes_per_s": -1}, {"rate": 1}:
        assert pair[0].http.put(path, json=bad).status_code == 400
    assert pair[0].get(path)["adaptive"]


def test_the_settings_of_a_queue(node: Node, topic: str) -> None:
    def switches() -> list[bool]:
        settings = node.get(topic)["settings"]
        return [settings[one] for one in ("delete_acked", "feed_only", "paused")]

    assert switches() == [False, False, False]
    node.http.patch(topic, json={"delete_acked": True, "paused": True}).raise_for_status()
    node.http.patch(topic, json={"paused": False}).raise_for_status()
    assert switches() == [True, False, False]
    assert refusal(node.http.patch(topic, json={"delete_acked": "often"})) == (400, "invalid")


def test_a_topic_that_only_feeds_refuses_consumers(node: Node, name: str) -> None:
    topic = node.create(name, feed_only=True)
    assert refusal(node.http.post(f"{topic}/leases")) == (409, "refused")
