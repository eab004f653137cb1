"""Numbers, times, headers and reasons as other tools write them, in queries, bodies and lines alike."""

import json
import time
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from contract import lines, refusal
from nodes import Node


@pytest.fixture
def plain(node: Node) -> Iterator[httpx.Client]:
    """A client that may send what the OpenAPI document does not have."""
    with node.client(event_hooks={}) as client:
        yield client


def test_settings_take_what_the_command_line_takes(node: Node, plain: httpx.Client, topic: str, name: str) -> None:
    cases: list[tuple[str, Any, Any]] = [
        ("visibility_ms", 5000.0, 5_000),
        ("visibility_ms", "PT1M", 60_000),
        ("visibility_ms", "1h0m0s", 3_600_000),
        ("retention_bytes", "1.5 GiB", 3 << 29),
        ("max_leases", "1,000", 1_000),
        ("max_leases", "2e2", 200),
        ("delete_acked", "True", True),
        ("delete_acked", 0, False),
        ("retry_backoff", "PT1S..PT1M", "1s..1m"),
    ]
    for field, given, meant in cases:
        assert plain.patch(topic, json={field: given}).raise_for_status().json()["settings"][field] == meant
        node.narad("topic", "alter", name, "--accept-loss", f"--{field.replace('_', '-')}={given}")
        assert node.get(topic)["settings"][field] == meant
    for given, cause in ("1.000", "ambiguous"), (1.5, "not a whole number"), (-1, "negative"), (1e10, "out of range"):
        for answer in plain.patch(topic, json={"max_leases": given}), plain.post(f"{topic}/leases?partition={given}"):
            assert refusal(answer) == (400, "invalid") and cause in answer.text, answer.text


def test_times_and_headers_of_new_records(node: Node, plain: httpx.Client, topic: str) -> None:
    due_s = int(time.time()) + 3_600
    local = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(due_s + 3_600))
    query = f"at={local} +0100&partition=0.0&header=Token: YQ==&header=n = 5"
    plain.post(f"{topic}/produce?{query}", content="x").raise_for_status()
    assert node.stored(topic) == 1
    records = [
        {"at": f"{local}+01:00", "headers": [["Token", "YQ=="], ["n", 5]]},
        {"at": float(due_s), "headers": [{"key": "Token", "value": "YQ=="}, {"Name": "n", "Value": "5"}]},
        {"at_ms": due_s * 1e3, "headers": ["Token: YQ==", "n=5"]},
        {"at_ms": str(due_s * 1_000), "delay": 0.0, "headers": {"Token": "YQ==", "n": 5}},
    ]
    # .NET escapes the plus sign.
    body = json.dumps([{"payload": "x", **one} for one in records]).replace("+", r"\u002B")
    assert plain.post(f"{topic}/records", content=body).status_code == 200
    assert node.stored(topic) == 5
    meant = (due_s * 1_000, {"Token": "YQ==", "n": "5"})
    assert [(one["at_ms"], one["headers"]) for one in node.read(topic)] == 5 * [meant]
    assert plain.post(f"{topic}/leases?wait=PT0.01S&visibility=0:05:00&max=1e+02").status_code == 200
    for query, cause in ("delay=5M", "minutes or months"), ("delay=5.0", "unit"), (f"at={local}", "no time zone"):
        assert cause in plain.post(f"{topic}/produce?{query}", content="x").text


def test_no_reason_fails_a_nack(node: Node, plain: httpx.Client, name: str) -> None:
    cases = [
        (b"x" * 100_000, "x" * 512),
        (b"caf\xe9", "caf\ufffd"),
        (rb"a\udcffb\ud83d\ude00", "a\ufffdb\U0001f600"),
        (b'line\r\n\t\x1b[31m\\"', 'line\r\n\t\x1b[31m"'),
        (rb"C:\jobs", r"C:\jobs"),
    ]
    dead = node.create(f"{name}-dead")
    topic = node.create(name, max_deliveries=1, dead_letter=f"{name}-dead", visibility_ms=3_600_000)
    node.fill(topic, [{"payload": meant} for _, meant in cases for _ in range(2)] + [{"payload": "y" * 512}])
    leased = iter(lines(node.http.post(f"{topic}/leases?wait=30s")))
    for given, _ in cases:
        for route in "nack", "nacks":
            body = b'{"receipt_handle":"%s","reason":"%s"}' % (next(leased)["receipt_handle"].encode(), given)
            plain.post(f"{topic}/{route}", content=body).raise_for_status()
    query = {"receipt_handle": next(leased)["receipt_handle"], "reason": "y" * 20_000}
    plain.post(f"{topic}/nack", params=query).raise_for_status()
    node.wait_settled(topic)
    assert node.stored(dead) == 2 * len(cases) + 1
    for letter in node.read(dead):
        assert letter["headers"]["narad.reason"] == letter["payload"]
