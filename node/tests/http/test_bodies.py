"""Bodies as real clients send them, and lines between HTTP and the command line."""

import gzip
import json
import re
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from contract import CONTRACT, lines, refusal
from nodes import Node, ndjson

RECORDS = [{"key": "ü", "payload": "a\nb"}, {"payload": "2"}]
LINES = "".join(json.dumps(one, ensure_ascii=False) + "\n" for one in RECORDS)


def test_an_empty_chunked_body_is_no_body(node: Node, topic: str) -> None:
    with node.client(event_hooks={}) as http:
        # In this order, a DELETE undoes the pause of rebalancing.
        for method, path in sorted(CONTRACT.routes(), reverse=True):
            url = re.sub(r"{\w+}", "none", path)
            chunked = http.request(method, url, content=iter([]))
            assert chunked.request.headers["transfer-encoding"] == "chunked"
            assert chunked.status_code == http.request(method, url).status_code, (method, path)
    node.fill(topic, [{"payload": "a"}])
    handle = node.get(f"{topic}/consume")["receipt_handle"]
    assert node.http.post(f"/go{topic}/ack?receipt_handle={handle}", content=iter([])).status_code == 204


@pytest.mark.parametrize(
    "body",
    [
        json.dumps(RECORDS),
        "\ufeff" + json.dumps(RECORDS, indent=2).replace("\n", "\r\n"),
        "\n".join(json.dumps(one, indent=2) for one in RECORDS),
        "".join(f"\ufeff{json.dumps(one)}\r\n\r\n" for one in RECORDS),
    ],
    ids=["array", "windows", "pretty", "joined"],
)
def test_forms_of_a_batch(node: Node, topic: str, body: str) -> None:
    assert len(lines(node.http.post(f"{topic}/records", content=body))) == 2
    assert node.stored(topic) == 2
    leased = lines(node.http.post(f"{topic}/leases"))
    assert all(sent.items() <= got.items() for sent, got in zip(RECORDS, leased, strict=True))
    assert lines(node.http.post(f"{topic}/acks", json=leased)) == [{"ok": True}] * 2


def test_what_cannot_be_read_is_named(node: Node, topic: str) -> None:
    for body, cause in [
        (LINES.encode("utf-16"), "not UTF-8"),
        (LINES.encode("latin-1"), "not UTF-8"),
        (gzip.compress(LINES.encode()), "gzip"),
        ("name=a&payload=b", "form-encoded"),
        ('--x\r\nContent-Disposition: form-data; name="a"\r\n\r\n{}\r\n--x--', "multipart"),
        ("'{}'", "single quotes"),
        ("{", "cut off"),
        ("// note\n{}", "comment"),
        ('"0:0:1"', "expected a JSON object"),
    ]:
        for path in f"{topic}/records", f"{topic}/acks", "/v1/topics":
            answer = node.http.post(path, content=body)
            assert refusal(answer) == (400, "invalid") and cause in answer.text, answer.text
    assert "object 3: " in node.http.post(f"{topic}/records", json=[*RECORDS, ["x"]]).text
    assert "(line 3)" in node.http.post(f"{topic}/records", content=LINES + "{payload:1}").text
    assert "array" in node.http.post("/v1/topics", json=[{"name": "x"}]).text
    assert refusal(node.http.post(f"{topic}/records", json=[{"payload": 1}] * 10_001)) == (413, "tooLarge")
    for route in "produce", "records", "leases":
        packed = node.http.post(f"{topic}/{route}", content=gzip.compress(b"{}"), headers={"Content-Encoding": "GZIP"})
        assert refusal(packed) == (415, "unsupported") and "Content-Encoding: gzip" in packed.text
    assert node.stored(topic) == 0


def test_a_single_record_is_any_bytes(node: Node, topic: str) -> None:
    for body in "a\r\n".encode("utf-16"), gzip.compress(b"a"), b"delay=5s":
        assert node.http.post(f"{topic}/produce", content=body, headers={"Content-Encoding": "UTF-8"}).is_success
    assert node.stored(topic) == 3


@pytest.mark.parametrize(("rest", "body", "status"), [("produce", b"x", b"202"), ("leases", b"max=1", b"200")])
def test_expect_continue(node: Node, topic: str, rest: str, body: bytes, status: bytes) -> None:
    head = f"POST {topic}/{rest} HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"
    with node.connect() as client, client.makefile("rb") as answer:
        client.sendall(head.encode())
        assert answer.readline().split()[1] == b"100" and answer.readline() == b"\r\n"
        client.sendall(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body))
        assert answer.readline().split()[1] == status


def test_a_read_at_an_offset_waits(node: Node, topic: str) -> None:
    assert node.http.get(f"{topic}/consume?partition=0&offset=0&wait=200ms").status_code == 204
    node.fill(topic, [{"payload": "first"}])
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(node.get, f"{topic}/consume", partition=0, offset=2, wait="60s")
        node.fill(topic, [{"payload": "second"}])
        node.http.post(f"{topic}/produce?timestamp_ms=1234", content="third").raise_for_status()
        assert waiting.result().items() >= {"payload": "third", "timestamp_ms": 1234}.items()


def test_http_and_the_command_line_read_each_other(node: Node, topic: str, name: str) -> None:
    def contents(path: str) -> list[Any]:
        assert node.stored(path) == 5
        return [{**one, "topic": None} for one in node.read(path)]

    binary = {"key": "/w==", "key_encoding": "base64", "payload": "/gAK", "payload_encoding": "base64"}
    node.fill(topic, [{**binary, "timestamp_ms": 1_234}, *RECORDS, {"payload": None}, {"key": "", "payload": ""}])
    to_http, to_cli = node.create(f"{name}-http"), node.create(f"{name}-cli")
    node.http.post(f"{to_http}/records", content=node.narad("peek", name, "--json")).raise_for_status()
    (node.directory / name).write_text(ndjson(lines(node.http.post(f"{topic}/leases?wait=30s"))))
    node.narad("produce", f"{name}-cli", "--from-json", "--file", name)
    assert contents(to_http) == contents(to_cli) == contents(topic)
