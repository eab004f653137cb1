"""The detail of a failure: how a consumer sends it, and where it is shown."""

from typing import Any

import httpx
import pytest

from contract import lines, refusal
from letters import jobs, reject, source
from nodes import Node, ndjson

TRACE = 'Traceback (most recent call last):\n  File "jöb.py", line 1, in <module>\n\tValueError: <b>no</b>'


@pytest.fixture
def dead(node: Node, name: str) -> str:
    return node.create(f"{name}-dead")


@pytest.fixture
def topic(node: Node, name: str, dead: str) -> str:
    """Its failed jobs stay delayed."""
    settings = {"max_deliveries": 2, "retry_backoff": "1h..1h", "visibility_ms": 3_600_000}
    return node.create(name, dead_letter=f"{name}-dead", **settings)


def lease(node: Node, topic: str) -> dict[str, str]:
    node.fill(topic, [{"payload": "job"}])
    return {"receipt_handle": node.get(f"{topic}/consume", wait="30s")["receipt_handle"]}


def fail(node: Node, topic: str, route: str, leased: dict[str, str], detail: str) -> httpx.Response:
    if route.endswith("s"):
        return node.http.post(f"{topic}/{route}", json=leased | {"reason": "no", "detail": detail})
    return node.http.post(f"{topic}/{route}", params=leased | {"reason": "no"}, json={"detail": detail})


def failed_job(node: Node, topic: str, dead: str) -> Any:
    node.wait_settled(topic, dead)
    [job] = jobs(node, topic, "delayed") + jobs(node, dead)
    return job


@pytest.mark.parametrize("route", ["nack", "nacks", "reject", "rejects"])
def test_a_failure_keeps_its_detail(node: Node, topic: str, dead: str, route: str) -> None:
    fail(node, topic, route, lease(node, topic), TRACE).raise_for_status()

    job = failed_job(node, topic, dead)
    state = "delayed" if "nack" in route else "ready"
    assert job.items() >= {"state": state, "reason": "no", "detail": TRACE}.items()
    assert "nack" in route or job["headers"]["narad.detail"] == TRACE
    assert "jöb.py" not in node.log()


def test_each_line_has_its_own_detail(node: Node, topic: str) -> None:
    failures = [{"detail": "first"}, {"detail": "second"}, {}]
    body = ndjson(lease(node, topic) | {"reason": "the same"} | failure for failure in failures)
    assert lines(node.http.post(f"{topic}/nacks", content=body)) == [{"ok": True}] * 3
    assert [job.get("detail") for job in jobs(node, topic, "delayed")] == ["first", "second", None]


def test_a_job_goes_back_without_its_detail(node: Node, name: str, dead: str) -> None:
    topic = source(node, name, dead)
    node.fill(topic, [{"payload": "job", "headers": {"own": "stays"}}])
    reject(node, topic, dead, 1, detail=TRACE)
    node.http.post(f"{dead}/redrive-one?partition=0&offset=0").raise_for_status()
    node.wait_settled(topic)
    [job] = jobs(node, topic)
    assert job["headers"] == {"own": "stays"} and "detail" not in job


@pytest.mark.parametrize("route", ["nack", "nacks", "reject", "rejects"])
def test_a_detail_of_a_megabyte_is_cut_between_characters(node: Node, topic: str, dead: str, route: str) -> None:
    detail = "x" * 4_095 + "é" + "y" * 995_903
    fail(node, topic, route, lease(node, topic), detail).raise_for_status()
    assert failed_job(node, topic, dead)["detail"] == "x" * 4_095


def test_a_larger_detail_is_cut_or_clearly_refused(node: Node, topic: str, dead: str) -> None:
    leased = lease(node, topic)
    answer = fail(node, topic, "nack", leased, "x" * (1 << 20))
    if answer.is_error:
        assert refusal(answer) == (413, "tooLarge")
        fail(node, topic, "nack", leased, "x" * 4_096).raise_for_status()
    assert failed_job(node, topic, dead)["detail"] == "x" * 4_096


@pytest.mark.parametrize(
    ("body", "media"), [("", "application/json"), ("delay=2h", "application/x-www-form-urlencoded")]
)
def test_a_nack_takes_a_body_that_is_no_json(node: Node, topic: str, dead: str, body: str, media: str) -> None:
    query = lease(node, topic) | {"reason": "no"}
    answer = node.http.post(f"{topic}/nack", params=query, content=body, headers={"Content-Type": media})
    assert answer.status_code == 204, answer.text
    job = failed_job(node, topic, dead)
    assert job["reason"] == "no" and "detail" not in job


def test_a_nack_refuses_a_text_that_it_would_drop(node: Node, topic: str) -> None:
    answer = node.http.post(f"{topic}/nack", params=lease(node, topic), content="it broke")
    assert refusal(answer) == (400, "invalid") and "detail" in answer.json()["error"]["hint"]
