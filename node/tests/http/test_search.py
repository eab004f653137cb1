"""Searching a topic's unfinished jobs, and listing the newest first."""

import json
import time
from typing import Any

import pytest

from contract import lines, refusal
from letters import reject, source, walk
from nodes import PASSWORD, Node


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


def test_where_a_search_looks(node: Node, name: str) -> None:
    dead = node.create(f"{name}-dead")
    topic = node.create(name, max_deliveries=5, dead_letter=f"{name}-dead", retry_backoff="1h..1h")
    records = [{"payload": "reason"}, {"payload": "detail"}, {"payload": "a needle"}, {"payload": "nowhere"}]
    records += [{"payload": "key", "key": "a needle"}, {"payload": "header", "headers": {"a": "a needle"}}]
    matches = ["reason", "a needle", "key", "header"]

    node.fill(topic, records)
    for field in "reason", "detail":
        job = node.get(f"{topic}/consume", wait="30s")
        node.http.post(f"{topic}/nacks", json=job | {field: "a needle"}).raise_for_status()
    assert payloads(node, topic, search="needle") == matches

    node.http.post(f"{topic}/purge").raise_for_status()
    node.fill(topic, records)
    for failure in [{"reason": "a needle"}, {"detail": "a needle"}] + [{}] * 4:
        reject(node, topic, dead, 1, **failure)
    assert payloads(node, dead, search="needle") == matches


@pytest.mark.parametrize("search", ["müller", "MÜLLER", "σοφία", "ΣΟΦΊΑ", "жук 🐞"])
def test_any_letter_case_is_found_also_in_escaped_json(node: Node, topic: str, search: str) -> None:
    customer = {"name": "Müller, Σοφία, Жук 🐞"}
    values = [customer["name"], json.dumps(customer, ensure_ascii=False), json.dumps(customer)]
    assert values[2].isascii()
    node.fill(topic, [{"payload": value} for value in ["Muller, Sofia, жук", *values]])
    assert payloads(node, topic, search=search) == values


def test_a_search_is_no_pattern(node: Node, topic: str) -> None:
    values = ["a.*c", "a+b c&d=%41", "abc"]
    node.fill(topic, [{"payload": value} for value in values])
    for value in values:
        assert payloads(node, topic, search=value) == [value]


def test_the_headers_of_a_dead_letter_do_not_match(node: Node, name: str) -> None:
    dead = node.create(f"{name}-dead")
    topic = source(node, name, dead)
    node.fill(topic, [{"payload": "order 17"}] + [{"payload": "other"}] * 19)
    reject(node, topic, dead, 20)
    assert "17" in [job["headers"]["narad.offset"] for job in found(node, dead)]
    assert payloads(node, dead, search="17") == ["order 17"]
    assert payloads(node, dead, search=name) == payloads(node, dead, search="narad") == []


@pytest.mark.parametrize("most", [1, 4, 100])
def test_pages_over_three_partitions_have_each_job_once(pair: tuple[Node, Node], name: str, most: int) -> None:
    topic = pair[0].create(name, 3)
    began_ms = int(time.time() - 3_600) * 1_000
    # Runs of several lengths, so that taking turns among the partitions gives a wrong order.
    homes = [0, 0, 0, 2, 1, 2, 2, 1, 0, 1, 1, 1, 1, 2, 0] * 2
    values = [f"{'miss' if n % 4 == 1 else 'hit'} {n}" for n in range(len(homes))]
    by_partition = []
    for partition in range(3):
        own = [n for n, home in enumerate(homes) if home == partition]
        pair[0].fill(topic, [{"payload": values[n], "timestamp_ms": began_ms + n} for n in own], partition=partition)
        by_partition += [values[n] for n in own]

    def hits(among: list[str]) -> list[str]:
        return [value for value in among if "hit" in value]

    of_one = [value for value, home in zip(values, homes, strict=True) if home == 1]
    for node in pair:
        assert payloads(node, topic, max=most, search="HIT") == hits(by_partition)
        assert payloads(node, topic, max=most, newest=True) == values[::-1]
        assert payloads(node, topic, max=most, newest=True, search="hit") == hits(values)[::-1]
        assert payloads(node, topic, max=most, newest=True, search="hit", partition=1) == hits(of_one)[::-1]
        assert all(len(page["jobs"]) <= most for page in walk(node, topic, max=most, newest=True))


def test_jobs_of_one_time_come_once(node: Node, name: str) -> None:
    topic = node.create(name, 3)
    record = {"payload": "a", "timestamp_ms": int(time.time()) * 1_000}
    for partition in range(3):
        node.fill(topic, [record] * 5, partition=partition)
    listed = found(node, topic, newest=True, max=2)
    for partition in range(3):
        assert [job["offset"] for job in listed if job["partition"] == partition] == [4, 3, 2, 1, 0]


@pytest.mark.parametrize("newest", [False, True])
def test_a_call_looks_at_a_bounded_number_of_jobs(node: Node, name: str, newest: bool) -> None:
    topic = node.create(name, 3)
    for partition in range(3):
        records = [{"payload": "hay"}] * 9_000
        records[4_500] = {"payload": f"needle {partition}"}
        node.fill(topic, records, partition=partition)

    pages = walk(node, topic, search="nowhere", newest=newest)
    assert len(pages) > 1 and not any(page["jobs"] for page in pages)
    assert max(page["scanned"] for page in pages) <= 12_000
    assert sum(page["scanned"] for page in pages) >= 27_000

    needles = [f"needle {partition}" for partition in range(3)]
    assert payloads(node, topic, search="needle", newest=newest) == (needles[::-1] if newest else needles)


def test_bad_searches_are_refused(node: Node, topic: str) -> None:
    node.fill(topic, [{"payload": "é" * 600}] * 2)
    assert len(found(node, topic, search="é" * 512)) == 2

    bad: list[dict[str, str]] = [{"search": ""}, {"search": "é" * 512 + "a"}, {"newest": "perhaps"}]
    for token in "7", "a:b", "-1:0", "é", "9" * 40, ",", "x" * 2_000:
        bad += [{"search": "é", "page_token": token}, {"newest": "true", "page_token": token}]
    for query in bad:
        assert refusal(node.http.get(f"{topic}/jobs", params=query)) == (400, "invalid"), query
    assert refusal(node.http.get(f"{topic}/jobs?search=a&partition=1")) == (404, "unknownPartition")


def test_only_who_may_peek_may_search_and_no_text_is_logged(secure: Node, name: str) -> None:
    topic = secure.create(name)
    secure.fill(topic, [{"payload": "for Lovelace"}])
    assert len(found(secure, topic, search="Lovelace")) == 1

    secure.add_user(name, "produce", name)
    with secure.client(auth=(name, PASSWORD)) as producer:
        assert producer.get(f"{topic}/jobs?search=Lovelace").status_code == 403
    assert "lovelace" not in secure.log().lower()
