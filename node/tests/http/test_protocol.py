"""Connections, origins, limits, the OpenAPI document and the manual."""

import re
from contextlib import closing
from http.client import HTTPConnection

import openapi_spec_validator
import pytest

from contract import CONTRACT, refusal
from nodes import PATIENCE_S, ROOT, Node, ndjson

MIB = 1 << 20


def test_the_document_is_valid(node: Node) -> None:
    openapi_spec_validator.validate(node.get("/v1/openapi.json"), cls=openapi_spec_validator.OpenAPIV31SpecValidator)


def test_every_route_has_succeeded() -> None:
    """Runs last, and only with all the others."""
    assert CONTRACT.routes() == CONTRACT.succeeded


def test_the_examples_of_the_manual(node: Node) -> None:
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "node/docs/reference/http.md").read_text(), re.DOTALL)
    node.run("bash", "-euo", "pipefail", "-c", "".join(blocks).replace("http://127.0.0.1:7422", node.url))
    assert node.stored("/v1/topics/orders") == 3
    assert node.get("/v1/topics/orders")["partitions"][0]["frontier"] >= 2


def test_keep_alive(node: Node, topic: str) -> None:
    def connections(path: str, *args: str) -> str:
        return node.run("curl", "-sS", "-w", "%{num_connects}", *args, *["-o", "/dev/null", node.url + path] * 3)

    assert connections(f"{topic}/produce", "-f", "-d", "x") == "100"
    assert connections(f"{topic}/consume?wait=never") == "100"
    assert connections("/go/v1/topics") == "100"
    assert connections("/healthz", "-H", "Connection: keep-alive") == "100"


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://other.example"},
        {"Origin": "null"},
        {"Sec-Fetch-Site": "same-site"},
        {"Referer": "http://other.example/"},
        {"User-Agent": "Mozilla/5.0", "Accept-Language": "en"},
    ],
)
def test_another_origin_changes_nothing(node: Node, topic: str, headers: dict[str, str]) -> None:
    node.fill(topic, [{"payload": "a"}] * 2)
    message = node.get(f"{topic}/consume")
    ack = f"ack?receipt_handle={message['receipt_handle']}"
    for prefix in "", "/go":
        for rest in "produce", "records", "consume", "leases", ack, "acks", "nack", "nacks", "extend", "extends":
            method = "GET" if rest == "consume" else "POST"
            answer = node.http.request(method, f"{prefix}{topic}/{rest}", headers=headers, json=message)
            assert answer.status_code == 403 and "crossOrigin" in answer.text
    assert node.get(topic)["partitions"][0].items() >= {"hwm": 2, "in_flight": 1, "frontier": 0}.items()
    assert node.http.post(f"{topic}/{ack}", headers={"Origin": node.url}).status_code == 204


@pytest.mark.parametrize(
    ("method", "rest", "body", "limit_bytes"),
    [
        ("POST", "/produce", b"x", MIB),
        ("PATCH", "", b'{"max_leases":9}', MIB),
        ("POST", "/records", b'{"payload":1}', 8 * MIB),
        ("POST", "/leases", b"", MIB),
        ("GET", "/consume", b"", 4_096),
    ],
)
def test_body_limits(node: Node, topic: str, method: str, rest: str, body: bytes, limit_bytes: int) -> None:
    body = body.ljust(limit_bytes)
    node.http.request(method, topic + rest, content=body).raise_for_status()
    for content in body + b" ", iter([body, b" "]):
        assert node.http.request(method, topic + rest, content=content).status_code == 413


def test_a_refusal_before_the_body_keeps_or_announces_the_close(node: Node, topic: str) -> None:
    with closing(HTTPConnection("127.0.0.1", node.http_port, timeout=PATIENCE_S)) as connection:
        connection.request("POST", f"{topic}/produce", headers={"Origin": "null", "Content-Length": "1"})
        answer = connection.getresponse()
        assert b"crossOrigin" in answer.read()
        if not answer.will_close:
            connection.send(b"x")
        connection.request("GET", "/healthz")
        assert connection.getresponse().status == 200


def test_batch_limits(node: Node, topic: str) -> None:
    for records in [{"payload": "x"}] * 10_001, [{"payload": "x" * MIB}] * 4 + [{"payload": "x"}]:
        assert refusal(node.http.post(f"{topic}/records", content=ndjson(records))) == (413, "tooLarge")
        node.fill(topic, records[:-1])


def test_head_limits(node: Node) -> None:
    room = 64 - len(node.http.build_request("GET", "/").headers)
    for count, size, status in (room, 1, 200), (room + 1, 1, 431), (1, 8_000, 200), (1, 8_192, 431):
        assert node.http.get("/healthz", headers={f"x{n}": "y" * size for n in range(count)}).status_code == status


def test_an_unfinished_request_is_cut_off(node: Node) -> None:
    with node.connect() as slow:
        slow.sendall(b"GET /healthz HTTP/1.1\r\n")
        assert slow.recv(1) == b""
