"""Postpone, reject and cancel, held against the OpenAPI document."""

import pytest

from contract import lines, refusal
from nodes import Node


@pytest.mark.parametrize("many", ["", "s"])
def test_postpone_and_reject(node: Node, name: str, many: str) -> None:
    dead = node.create(f"{name}-dead")
    topic = node.create(name, max_deliveries=2, dead_letter=f"{name}-dead")
    node.fill(topic, [{"payload": "a"}])
    for route, query in ("postpone", {"delay": "10ms"}), ("reject", {"reason": "never"}):
        job = node.get(f"{topic}/consume", wait="20s")
        assert job["deliveries"] == 1
        if many:
            assert lines(node.http.post(f"{topic}/{route}s", params=query, json=job)) == [{"ok": True}]
        else:
            params = {"receipt_handle": job["receipt_handle"], **query}
            assert node.http.post(f"{topic}/{route}", params=params).status_code == 204
    assert node.get(f"{dead}/consume", wait="20s")["headers"]["narad.reason"] == "never"


def test_unknown_options_are_refused(node: Node, name: str) -> None:
    topic = node.create(name)
    node.fill(topic, [{"payload": "a"}])
    lease = {"receipt_handle": node.get(f"{topic}/consume", wait="20s")["receipt_handle"]}
    unknown = {"retry_after": "60"}
    for route in "postpone", "postpones", "reject", "rejects", "cancel":
        body = {"dedup_id": "a"} if route == "cancel" else lease
        for params, fields in (unknown, body), ({}, body | unknown):
            answer = node.http.post(f"{topic}/{route}", params=params, json=fields)
            assert answer.status_code == 400 and "retry_after" in answer.text, route
    assert "/reject" in node.http.post(f"{topic}/nack?requeue=false", json=lease).text
    assert node.http.post(f"{topic}/nack", params=lease).status_code == 204


def test_a_cancel_finds_a_job_as_its_producer_has_named_it(pair: tuple[Node, Node], name: str) -> None:
    topic = pair[0].create(name, partitions=4, dedup_until_done=True)
    queries = [f"dedup_id=%F{n}{more}" for n in range(4) for more in ("", "&key=%FF", "x&partition=3")]
    for query in queries:
        pair[0].http.post(f"{topic}/produce?{query}&delay=1h", content="job").raise_for_status()
    for query in queries:
        assert pair[0].http.post(f"{topic}/cancel?{query}").json() == {"outcome": "waiting"}
        assert refusal(pair[1].http.post(f"{topic}/cancel?{query}")) == (404, "unknownJob")
    assert pair[1].http.post(f"{topic}/purge?forget_ids=true").json() == {"records": 0, "unreached": []}
