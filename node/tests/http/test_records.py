"""Produce, consume, ack and replay, singly and in batches."""

import socket
from typing import Any

import pytest

from contract import lines, refusal
from nodes import Node, ndjson


@pytest.mark.parametrize(
    ("body", "payload", "encoding"),
    [
        (b'{"n": 12345678901234567890123}', {"n": 12345678901234567890123}, None),
        ("grüß\n\0".encode(), "grüß\n\0", None),
        (b"null", None, None),
        (b"\xff\x00", "/wA=", "base64"),
    ],
)
def test_one_record(node: Node, topic: str, body: bytes, payload: Any, encoding: str | None) -> None:
    assert node.http.get(f"{topic}/consume").status_code == 204
    assert node.http.post(f"{topic}/produce", params={"key": "a &+ü"}, content=body).status_code == 202
    message = node.get(f"{topic}/consume", wait="0m30.5s")
    assert (message["key"], message["payload"], message.get("payload_encoding")) == ("a &+ü", payload, encoding)
    assert message["timestamp"] == message["timestamp_ms"] // 1_000
    assert node.http.post(f"{topic}/ack", params={"receipt_handle": message.pop("receipt_handle")}).status_code == 204
    assert node.get(topic)["partitions"][0]["frontier"] == message.pop("deliveries") == 1
    assert node.get(f"{topic}/consume", partition=0, offset=0) == message
    for offset in 1, 2**63:
        assert node.http.get(f"{topic}/consume?partition=0&offset={offset}").status_code == 204


def test_the_owners_are_those_of_the_description(node: Node, topic: str) -> None:
    found = node.get(f"{topic}/owners")
    assert found["owners"] == [partition["owner"] for partition in node.get(topic)["partitions"]]
    assert (found["avoided"], found["ordered"], found["dedup_window_ms"]) == ([], False, 300_000)


def test_extend_and_give_back(node: Node, topic: str) -> None:
    def settle(message: Any, **query: str) -> int:
        return node.http.post(f"{topic}/ack", params={"receipt_handle": message["receipt_handle"], **query}).status_code

    node.fill(topic, [{"payload": "a"}])
    assert node.get(f"{topic}/age")["oldest_waiting_ms"] is not None
    first = node.get(f"{topic}/consume", visibility="10m")
    assert node.get(f"{topic}/age")["oldest_waiting_ms"] is None
    assert settle(first, extend="true") == settle(first, extend="1") == 204
    assert node.get(topic)["partitions"][0]["in_flight_for_ms"] > 600_000
    assert settle(first, extend="0") == 204
    lapsing = node.get(f"{topic}/consume", wait="30s", visibility="100ms")
    third = node.get(f"{topic}/consume", wait="30s")
    assert third["deliveries"] == 3
    assert settle(first) == settle(lapsing, extend="false") == 410
    assert settle(third, extend="0", delay="1h") == 204
    assert node.get(topic)["partitions"][0]["delayed"] == 1


def test_a_delay_of_0_overrides_the_backoff(node: Node, topic: str) -> None:
    typo = node.http.patch(topic, json={"retry_backoff": "30"})
    assert refusal(typo) == (400, "invalid") and "1s..10m" in typo.text and "version" not in typo.text
    assert node.http.patch(topic, json={"retry_backoff": "1h"}).status_code == 200
    node.fill(topic, [{"payload": "a"}])
    for query in {"delay": "0"}, {"delay": "0s"}, {}:
        query["receipt_handle"] = node.get(f"{topic}/consume", wait="30s")["receipt_handle"]
        assert refusal(node.http.post(f"{topic}/nack", params={**query, "unread": "true"})) == (400, "invalid")
        assert node.http.post(f"{topic}/nack", params=query).status_code == 204
    assert node.get(topic)["partitions"][0]["delayed"] == 1
    assert node.get(f"{topic}/age") == {"oldest_waiting_ms": None, "unknown_partitions": 0}


def test_batches(node: Node, topic: str) -> None:
    node.fill(topic, [{"payload": n} for n in range(1_000)], key="k")
    leased = lines(node.http.post(f"{topic}/leases?max=1000"))
    assert [(one["key"], one["payload"]) for one in leased] == [("k", str(n)) for n in range(1_000)]
    assert lines(node.http.post(f"{topic}/leases")) == []
    stale = {"receipt_handle": "0:999:1"}
    assert refusal(node.http.post(f"{topic}/acks", json=stale)) == (410, "staleLease")
    mixed = node.http.post(f"{topic}/acks", content=ndjson([leased[0], stale]))
    assert (mixed.status_code, [list(one) for one in lines(mixed)]) == (207, [["ok"], ["error"]])
    assert lines(node.http.post(f"{topic}/acks", content=ndjson(leased[1:]))) == [{"ok": True}] * 999
    assert node.get(topic)["partitions"][0]["frontier"] == 1_000


def test_what_was_read_can_be_sent_again(node: Node, topic: str) -> None:
    binary = {"key": "/w==", "key_encoding": "base64", "payload": "/gA=", "payload_encoding": "base64"}
    records = [binary, {"payload": ""}, {"payload": '"quoted"\n'}]
    node.fill(topic, records)
    node.fill(topic, node.read(topic))
    for sent, read in zip(records * 2, node.read(topic), strict=True):
        assert sent.items() <= read.items()


def test_bad_input_stores_nothing(node: Node, topic: str) -> None:
    for method, rest, body, status in [
        ("POST", "produce", "", 400),
        ("POST", "produce?partition=-1", "x", 400),
        ("POST", "produce?partition=1", "x", 404),
        ("POST", "produce?key=a&key=b", "x", 400),
        ("POST", "records", '{"payload":1}\n{', 400),
        ("POST", "records", '{"payload":"*","payload_encoding":"base64"}', 400),
        ("GET", "consume?wait=soon", "", 400),
        ("GET", "consume?offset=0", "", 400),
        ("POST", "ack", "", 400),
        ("POST", "ack?receipt_handle=x", "", 400),
        ("POST", "ack?receipt_handle=0:0:1&extend=2", "", 400),
        ("GET", "produce", "", 405),
        ("HEAD", "consume", "", 405),
        ("GET", "nothing", "", 404),
    ]:
        assert node.http.request(method, f"{topic}/{rest}", content=body).status_code == status, rest
    assert node.stored(topic) == 0


def test_a_binary_key_in_the_query_is_kept(node: Node, topic: str) -> None:
    node.http.post(f"{topic}/produce?key=%FF", content="x").raise_for_status()
    assert node.get(f"{topic}/consume", wait="30s")["key"] == "/w=="


@pytest.mark.parametrize("call", ["GET {}/consume", "POST {}/leases"])
def test_an_abandoned_long_poll_loses_no_lease(pair: tuple[Node, Node], topic: str, call: str) -> None:
    for node in pair:
        with node.connect() as poll:
            poll.sendall(f"{call.format(topic)}?wait=60s HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            node.get(topic)
            # The node sees a close, and the test can still see that the poll has ended.
            poll.shutdown(socket.SHUT_WR)
            node.fill(topic, [{"payload": node.name}])
            assert b"receipt_handle" not in poll.makefile("rb").read()
        message = node.get(f"{topic}/consume", wait="30s")
        assert (message["payload"], message["deliveries"]) == (node.name, 1)


@pytest.mark.parametrize("route", ["produce", "records"])
def test_a_record_too_large_for_any_topic_gets_the_recipe(node: Node, topic: str, route: str) -> None:
    answer = node.http.post(f"{topic}/{route}", json={"payload": "x" * (2**20 + 1)})
    assert "Large payloads" in answer.text and "max-record-bytes" not in answer.text
