"""Listing keys and purging one, held against the OpenAPI document."""

from typing import Any

import pytest

from contract import refusal
from nodes import Node

BINARY = {"key": "/wAm", "key_encoding": "base64"}


@pytest.fixture
def fair(node: Node, name: str) -> str:
    return node.create(name, fair=True, visibility_ms=3_600_000)


def keyed(*keys: str | None) -> list[Any]:
    return [{"payload": "job", "key": key} for key in keys]


def ready(node: Node, topic: str, **query: Any) -> list[tuple[str | None, int]]:
    return [(row.get("key"), row["ready"]) for row in node.get(f"{topic}/keys", **query)["keys"]]


def purge(node: Node, topic: str, query: str) -> int:
    answer = node.http.post(f"{topic}/purge-key?{query}").raise_for_status().json()
    assert answer["unreached"] == []
    return answer["records"]


def test_a_row_counts_ready_and_running_jobs(node: Node, fair: str) -> None:
    node.fill(fair, keyed("ann") * 3)
    node.get(f"{fair}/consume", wait="20s")

    [row] = node.get(f"{fair}/keys")["keys"]
    del row["oldest_ready_ms"]
    assert row == {"key": "ann", "partition": 0, "ready": 2, "in_flight": 1, "delayed": 0}


def test_the_age_is_that_of_the_oldest_ready_job(node: Node, fair: str) -> None:
    node.fill(fair, [{"payload": "old", "key": "ann", "timestamp_ms": 1_000}, *keyed("ann")])
    assert node.get(f"{fair}/keys")["keys"][0]["oldest_ready_ms"] > 10**12


def test_the_row_of_keyless_records_has_no_key(node: Node, fair: str) -> None:
    node.fill(fair, keyed(None))
    assert not {"key", "key_encoding"} & node.get(f"{fair}/keys")["keys"][0].keys()


def test_a_key_has_a_row_for_each_partition(node: Node, name: str) -> None:
    topic = node.create(name, 2, fair=True)
    node.fill(topic, keyed("ann"), partition=0)
    node.fill(topic, keyed("ann") * 2, partition=1)
    assert [(row["partition"], row["ready"]) for row in node.get(f"{topic}/keys")["keys"]] == [(1, 2), (0, 1)]


def test_max_bounds_the_rows(node: Node, fair: str) -> None:
    node.fill(fair, keyed(*map(str, range(101))))
    assert [len(ready(node, fair, **query)) for query in ({}, {"max": 1}, {"max": 100})] == [20, 1, 100]


@pytest.mark.parametrize("most", ["0", "101", "-1", "many"])
def test_max_out_of_range_is_refused(node: Node, fair: str, most: str) -> None:
    assert refusal(node.http.get(f"{fair}/keys?max={most}")) == (400, "invalid")


def test_a_binary_key_is_listed_in_base64_and_purged_by_its_bytes(node: Node, fair: str) -> None:
    node.fill(fair, [{"payload": "job", **BINARY}] * 2 + keyed(BINARY["key"]))
    assert node.get(f"{fair}/keys")["keys"][0].items() >= BINARY.items()

    assert purge(node, fair, "key=%FF%00%26&dry_run=true") == 2
    assert purge(node, fair, "key=%FF%00%26") == 2
    assert ready(node, fair) == [(BINARY["key"], 1)]


@pytest.mark.parametrize("query", ["", "key=", "key=ann&forget_ids=true"])
def test_a_purge_without_a_key_or_of_ids_is_refused(node: Node, fair: str, query: str) -> None:
    node.fill(fair, keyed("ann", None, None))
    assert refusal(node.http.post(f"{fair}/purge-key?{query}")) == (400, "invalid")
    assert ready(node, fair) == [(None, 2), ("ann", 1)]


def test_a_key_is_purged_in_base64(node: Node, fair: str) -> None:
    node.fill(fair, [{"payload": "job", **BINARY}, *keyed(BINARY["key"])])
    node.http.post(f"{fair}/purge-key", json=BINARY).raise_for_status()
    assert [job.get("key_encoding") for job in node.get(f"{fair}/jobs")["jobs"]] == [None]


def test_a_key_that_is_no_base64_is_refused(node: Node, fair: str) -> None:
    assert refusal(node.http.post(f"{fair}/purge-key?key=ann!&key_encoding=base64")) == (400, "invalid")
