"""Searching a topic's unfinished jobs, and listing the newest first."""

import time
from typing import Any

from contract import lines, refusal
from letters import walk
from nodes import Node


def found(node: Node, topic: str, **query: Any) -> list[Any]:
    return [job for page in walk(node, topic, **query) for job in page["jobs"]]


def payloads(node: Node, topic: str, **query: Any) -> list[str]:
    return [job["payload"] for job in found(node, topic, **query)]


def test_a_search_looks_at_all_states_or_at_one(node: Node, topic: str) -> None:
    node.fill(topic, [{"payload": f"ada {state}"} for state in ("held", "retry", "done", "ready")])
    node.fill(topic, [{"payload": "bob ready"}, {"payload": "ada later", "delay": "1h"}])
    _, retry, done = lines(node.http.post(f"{topic}/leases?max=3&wait=30s"))
    node.http.post(f"{topic}/nacks?delay=1h", json=retry).raise_for_status()
    node.http.post(f"{topic}/acks", json=done).raise_for_status()

    states = {"ada held": "in_flight", "ada retry": "delayed", "ada ready": "ready", "ada later": "delayed"}
    assert [(job["payload"], job["state"]) for job in found(node, topic, search="ada")] == list(states.items())
    for state in "ready", "in_flight", "delayed":
        wanted = [payload for payload in states if states[payload] == state]
        assert payloads(node, topic, search="ada", state=state) == wanted
        assert payloads(node, topic, search="ada", state=state, newest=True) == wanted[::-1]
        assert {job["state"] for job in found(node, topic, state=state)} == {state}

    assert [job["offset"] for job in found(node, topic, state="any")] == [0, 1, 3, 4, 5]
    assert payloads(node, topic) == ["ada ready", "bob ready"]
    assert payloads(node, topic, newest=True) == ["bob ready", "ada ready"]
    assert node.get(f"{topic}/consume", wait="30s").items() >= {"offset": 3, "deliveries": 1}.items()


def test_the_text_is_decoded_from_the_query_and_not_logged(node: Node, topic: str) -> None:
    values = ["a+b c&d=%41", "Lovelace 🐞"]
    node.fill(topic, [{"payload": value} for value in values])
    for value in values:
        assert payloads(node, topic, search=value) == [value]
    assert "lovelace" not in node.log().lower()


def test_pages_over_three_partitions_have_each_job_once(node: Node, name: str) -> None:
    topic = node.create(name, 3)
    began_ms = int(time.time() - 3_600) * 1_000
    # Runs of several lengths, so that taking turns among the partitions gives a wrong order.
    homes = [0, 0, 0, 2, 1, 2, 2, 1, 0, 1, 1, 1, 1, 2, 0] * 2
    values = [f"{'miss' if n % 4 == 1 else 'hit'} {n}" for n in range(len(homes))]
    by_partition = []
    for partition in range(3):
        own = [n for n, home in enumerate(homes) if home == partition]
        node.fill(topic, [{"payload": values[n], "timestamp_ms": began_ms + n} for n in own], partition=partition)
        by_partition += [values[n] for n in own]

    def hits(among: list[str]) -> list[str]:
        return [value for value in among if "hit" in value]

    of_one = [value for value, home in zip(values, homes, strict=True) if home == 1]
    assert payloads(node, topic, max=4, search="HIT") == hits(by_partition)
    assert payloads(node, topic, max=4, newest=True) == values[::-1]
    assert payloads(node, topic, max=4, newest=True, search="hit") == hits(values)[::-1]
    assert payloads(node, topic, max=4, newest=True, search="hit", partition=1) == hits(of_one)[::-1]
    assert all(len(page["jobs"]) <= 4 for page in walk(node, topic, max=4, newest=True))


def test_jobs_of_one_time_come_once(node: Node, name: str) -> None:
    topic = node.create(name, 3)
    record = {"payload": "a", "timestamp_ms": int(time.time()) * 1_000}
    for partition in range(3):
        node.fill(topic, [record] * 5, partition=partition)
    listed = found(node, topic, newest=True, max=2)
    for partition in range(3):
        assert [job["offset"] for job in listed if job["partition"] == partition] == [4, 3, 2, 1, 0]


def test_bad_searches_are_refused(node: Node, topic: str) -> None:
    node.fill(topic, [{"payload": "é" * 600}] * 2)
    assert len(found(node, topic, search="é" * 512)) == 2

    bad: list[dict[str, str]] = [{"search": ""}, {"search": "é" * 512 + "a"}, {"newest": "perhaps"}]
    for token in "7", "a:b", "-1:0", "é", "9" * 40, ",", "x" * 2_000:
        bad += [{"search": "é", "page_token": token}, {"newest": "true", "page_token": token}]
    for query in bad:
        assert refusal(node.http.get(f"{topic}/jobs", params=query)) == (400, "invalid"), query
    assert refusal(node.http.get(f"{topic}/jobs?search=a&partition=1")) == (404, "unknownPartition")
