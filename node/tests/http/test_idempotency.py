"""The header Idempotency-Key is a dedup id, or is refused."""

import httpx

from contract import refusal
from nodes import Node, ndjson


def post(node: Node, path: str, body: str, *keys: str) -> httpx.Response:
    return node.http.post(path, content=body, headers=[("Idempotency-Key", key) for key in keys])


def test_the_key_is_the_dedup_id(node: Node, topic: str) -> None:
    for route, body, key in [
        ("produce", "x", 'a"b'),
        ("produce", "x", r'"a\"b"'),
        ("produce?dedup_id=a%22b", "x", 'a"b'),
        ("records", '{"payload":"x"}', 'a"b'),
        ("records", '{"payload":"x","dedup_id":"c"}', "c"),
    ]:
        post(node, f"{topic}/{route}", body, key).raise_for_status()
    assert node.stored(topic) == 2
    assert {one["dedup_id"] for one in node.read(topic)} == {'a"b', "c"}


def test_a_key_that_cannot_be_the_id_stores_nothing(node: Node, topic: str) -> None:
    for route, body, keys, cause in [
        ("produce?dedup_id=b", "x", ["a"], "differ"),
        ("records", '{"payload":"x","dedup_id":"b"}', ["a"], "differ"),
        ("records", ndjson([{"payload": 1}, {"payload": 2, "dedup_id": "b"}]), ["a"], "several"),
        ("produce", "x", ["a", "b"], "twice"),
        ("produce", "x", [""], "no value"),
        ("produce", "x", ['""'], "no value"),
        ("produce", "x", ['"a'], "quote"),
        ("produce", "x", ["a" * 129], "128"),
    ]:
        answer = post(node, f"{topic}/{route}", body, *keys)
        assert refusal(answer) == (400, "invalid") and cause in answer.text, answer.text
    assert node.stored(topic) == 0


def test_only_a_read_takes_a_key_besides_a_produce(node: Node, topic: str) -> None:
    node.fill(topic, [{"payload": "job"}])
    key = {"Idempotency-Key": "a"}
    for method, route in ("GET", "/consume"), ("POST", "/leases"), ("POST", "/purge"), ("DELETE", ""):
        answer = node.http.request(method, topic + route, headers=key)
        assert refusal(answer) == (400, "invalid") and "Idempotency-Key" in answer.text
    assert [job["deliveries"] for job in node.http.get(f"{topic}/jobs", headers=key).json()["jobs"]] == [0]
