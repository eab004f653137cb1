"""The requests of the Go Narad 3's client under /go: its batches, and topics whose owner is away."""

import base64
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from contract import refusal
from nodes import PASSWORD, QUICK_DEATHS, Node, until

HEADERS = {"X-Narad-Client": "narad-go/0.2.0"}


@pytest.fixture
def go(node: Node) -> Iterator[httpx.Client]:
    with node.client("/go", headers=HEADERS) as client:
        yield client


def produce(go: httpx.Client, topic: str, *messages: Any) -> httpx.Response:
    return go.post(f"{topic}/produce/batch", json={"messages": messages})


def consume(go: httpx.Client, topic: str, most: int) -> list[Any]:
    return go.get(f"{topic}/consume?max={most}&wait=30s").raise_for_status().json()["messages"]


def settle(go: httpx.Client, topic: str, handles: list[str], **query: str) -> list[int]:
    answer = go.post(f"{topic}/ack", params=query, json={"receipt_handles": handles})
    assert answer.status_code == 200, answer.text

    results = answer.json()["results"]
    assert all(bool(one.get("error")) == (one["status"] != 204) for one in results)
    return [one["status"] for one in results]


def test_a_batch_is_stored_as_it_is_written(node: Node, go: httpx.Client, topic: str) -> None:
    written = ['{"a": 1.50, "b":"<"}', '"tea"', "null", r'"cut \ud83d"']
    messages = [f'{{"payload":{payload},"key":""}}' for payload in written]
    messages += ['{"payload":"/wA=","payload_encoding":"base64","key":"/g==","key_encoding":"base64"}']

    answer = go.post(f"{topic}/produce/batch", content=f'{{"messages":[{",".join(messages)}]}}')
    assert (answer.status_code, answer.json()) == (202, {"accepted": 5})

    assert node.stored(topic) == 5
    *plain, binary = node.read(topic)
    assert [(one.get("key"), one["payload"]) for one in plain] == [(None, payload) for payload in written]
    assert [base64.b64decode(binary[field]) for field in ("key", "payload")] == [b"\xfe", b"\xff\0"]


def test_each_message_may_name_its_partition(node: Node, go: httpx.Client, name: str) -> None:
    topic = node.create(name, 3)
    assert produce(go, topic, *({"payload": n, "partition": n % 3} for n in range(1_000))).status_code == 202

    assert node.stored(topic) == 1_000
    for index in range(3):
        assert [int(one["payload"]) for one in node.read(topic, index)] == list(range(index, 1_000, 3))


def test_an_invalid_message_stops_its_whole_batch(node: Node, go: httpx.Client, name: str) -> None:
    # An ordered topic has every confirmed record at once, so none can be on its way at the end.
    topic = node.create(name, 2, ordered=True, max_record_bytes=1_024)
    good = {"payload": 0, "key": "k"}
    produce(go, topic, good).raise_for_status()
    home = 0 if node.read(topic) else 1

    for status, bad in [
        (400, {"key": "k"}),
        (400, {"payload": 1}),
        (400, good | {"payload": "", "payload_encoding": "base64"}),
        (400, good | {"payload": 1234, "payload_encoding": "base64"}),
        (400, good | {"payload": "00", "payload_encoding": "hex"}),
        (400, good | {"key_encoding": "base64"}),
        (400, good | {"delay": "5s"}),
        (400, good | {"partition": -1}),
        (400, good | {"partition": 1 - home}),
        (404, good | {"partition": 2}),
        (413, good | {"payload": "x" * 1_022}),
    ]:
        answer = produce(go, topic, good, bad, good)
        assert answer.status_code == status and "message 1: " in answer.json()["error"], answer.text

    assert [produce(go, topic, *[good] * count).status_code for count in (0, 1_001)] == [400, 400]
    assert go.post(f"{topic}/produce/batch?key=k", json={"messages": [good]}).status_code == 400
    assert node.stored(topic) == 1

    produce(go, topic, good | {"payload": 1}, good | {"payload": 2, "partition": home}, good | {"payload": 3})
    assert [one["payload"] for one in node.read(topic, home)] == ["0", "1", "2", "3"]


def test_a_batch_consumer_gets_and_acks_every_job(node: Node, go: httpx.Client, topic: str) -> None:
    jobs = [{"n": n} for n in range(12)]
    node.fill(topic, [{"payload": job} for job in jobs])

    batches = []
    while sum(map(len, batches)) < len(jobs):
        batches.append(consume(go, topic, 5))
        assert set(settle(go, topic, [one["receipt_handle"] for one in batches[-1]])) == {204}

    assert max(map(len, batches)) == 5
    assert sorted(one["payload"]["n"] for batch in batches for one in batch) == list(range(12))
    assert node.get(topic)["partitions"][0]["frontier"] == 12
    assert go.get(f"{topic}/consume?max=5").status_code == 204
    for query in "max=0", "max=101", "max=5&partition=0&offset=0":
        assert go.get(f"{topic}/consume?{query}").status_code == 400


def test_each_handle_has_its_own_result(node: Node, go: httpx.Client, topic: str) -> None:
    node.fill(topic, [{"payload": 1}, {"payload": 2}])
    first, second = (consume(go, topic, 1)[0]["receipt_handle"] for _ in range(2))

    for handles, more in ([], {}), ([first] * 101, {}), ([first], {"extend": "0"}):
        assert go.post(f"{topic}/ack", json={"receipt_handles": handles, **more}).status_code == 400

    assert settle(go, topic, [first, second], extend="true") == [204, 204]
    assert settle(go, topic, [first], extend="0") == [204]
    assert settle(go, topic, ["x" * 5_000, first, second, "7:0:1"]) == [400, 410, 204, 410]
    assert [(one["payload"], one["deliveries"]) for one in consume(go, topic, 5)] == [(1, 2)]


def test_other_requests_know_nothing_of_batches(node: Node, go: httpx.Client, topic: str) -> None:
    assert go.post(f"{topic}/produce?messages=1", content="1").status_code == 202
    handle = go.get(f"{topic}/consume?wait=30s&batch_size=5").json()["receipt_handle"]

    assert refusal(produce(node.http, topic, {"payload": 1})) == (404, "unknownPath")
    assert refusal(node.http.get(f"{topic}/consume?max=5")) == (400, "invalid")
    assert refusal(node.http.post(f"{topic}/ack", json={"receipt_handles": [handle]})) == (400, "invalid")

    assert go.post(f"{topic}/ack", json={"receipt_handle": handle, "receipt_handles": None}).status_code == 204
    assert [go.get(f"{topic}/{path}").headers["Allow"] for path in ("ack", "produce/batch")] == ["POST", "POST"]
    assert go.patch(topic, json={"schema": {"type": "object"}, "schema_base_version": 1}).status_code == 400


def test_what_the_go_narad_overlooks_is_overlooked(node: Node, go: httpx.Client, topic: str) -> None:
    for _ in range(2):
        query = "key=&partition=&trace_id=1&token=2&dry_run=false"
        go.post(f"{topic}/produce?{query}", content="1", headers={"Idempotency-Key": "a"}).raise_for_status()
    assert node.stored(topic) == 2

    handle = go.get(f"{topic}/consume?wait=30s&search=zzz&offset=").json()["receipt_handle"]
    go.post(f"{topic}/ack?receipt_handle={handle}&extend=", headers={"Idempotency-Key": "a"}).raise_for_status()
    assert node.get(topic)["partitions"][0]["frontier"] == 1


def test_an_option_or_a_route_of_ours_stays_strict(go: httpx.Client, topic: str) -> None:
    for path in "/v1/cluster/members/none/decommission?dry_run=true", f"{topic}/produce?ttl=5", f"{topic}/purge?x=1":
        answer = go.post(path)
        assert answer.status_code == 400 and "is not taken here" in answer.json()["error"], path


@pytest.mark.parametrize(("action", "statuses"), [("produce", [403, 403, 202]), ("consume", [204, 200, 403])])
def test_batches_need_their_grants(secure: Node, name: str, action: str, statuses: list[int]) -> None:
    topic = secure.create(name)
    secure.add_user(name, action, name)

    with secure.client("/go", auth=(name, PASSWORD)) as go:
        answers = [
            go.get(f"{topic}/consume?max=5"),
            go.post(f"{topic}/ack", json={"receipt_handles": ["malformed"]}),
            produce(go, topic, {"payload": 1}),
        ]
    assert [one.status_code for one in answers] == statuses


def test_while_an_owner_is_dead(tmp_path: Path) -> None:
    args = "--min-voters 1 --max-voters 1".split()
    messages = [{"payload": n, "key": str(n)} for n in range(10)]

    with Node(tmp_path, env=QUICK_DEATHS).running(*args) as node, node.client("/go", headers=HEADERS) as go:
        with Node(tmp_path, "n2", env=QUICK_DEATHS).running("--join", node.address, *args):
            topic = node.create("orders", 2, ordered=True)
            produce(go, topic, *messages).raise_for_status()
            whole = until(lambda: "partial" not in (seen := go.get(topic).json()) and seen)["partition_stats"]
            here, away = sorted(whole, key=lambda one: one["owner_node"])
            assert "status" not in here
            away_key = node.read(topic, away["index"])[0]["key"]
        until(lambda: node.get("/v1/cluster/members")["members"][1]["status"] == "dead")

        # A service that starts makes sure of its topic with these two requests.
        assert go.post("/v1/topics", json={"name": "orders"}).status_code == 409
        described = go.get(topic).raise_for_status().json()

        stats = described["partition_stats"]
        unavailable = {"status": "owner_unavailable", "owner_liveness": "dead", "high_watermark": 0}
        assert described["partial"] and described["partitions"] == 2
        assert stats[here["index"]].items() >= {"status": "ok", "high_watermark": here["high_watermark"]}.items()
        assert stats[away["index"]].items() >= unavailable.items()
        assert go.get(topic, params={"partition": away["index"]}).json()["partition_stats"] == [stats[away["index"]]]
        assert node.http.get(f"/go{topic}").status_code == 503

        partly = produce(go, topic, *messages)
        assert (partly.status_code, partly.json()["code"]) == (502, "unknownOutcome")
        assert produce(node.http, f"/go{topic}", *messages).status_code == 504
        assert produce(go, topic, {"payload": 1, "key": away_key}).status_code == 503
