"""A real Celery worker, while partitions of its queue move."""

import os
import runpy
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from celery import Celery

from manual import blocks, environment, started
from nodes import Node, until
from queues import connect

TASKS = 10_000
# Bounds a test whose moves never end.
TASKS_MAX = 5 * TASKS
BATCH = 10
STEP = 10 * BATCH
# The producer stays so far ahead of the worker, which therefore has work throughout.
AHEAD = 500
TOPIC = "/v1/topics/celery"


def failures(number: int) -> int:
    return {0: 2, 20: 1}.get(number % 40, 0)


class Load:
    def __init__(self, app: Celery, attempts: Path) -> None:
        self.app, self.file, self.sent = app, attempts, 0

    def attempts(self) -> int:
        return self.file.read_bytes().count(b"\n")

    def expected(self) -> list[str]:
        return [f"{number} {retry}" for number in range(self.sent) for retry in range(failures(number) + 1)]

    def wait_for(self, attempts: int) -> None:
        """A slow worker may take its time, as long as it gets on."""
        while (seen := self.attempts()) < attempts:
            until(lambda: self.attempts() > seen)  # noqa: B023

    def send_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            assert self.sent < TASKS_MAX, "it did not happen"
            for _ in range(STEP // BATCH):
                self.send_batch()
            self.wait_for(self.sent - AHEAD)

    def send_batch(self) -> None:
        """Celery sends each task in a call of its own. Gathering them saves a sixth of the test's CPU time."""
        with self.app.producer_or_acquire() as producer:
            sqs, calls = producer.channel.sqs(), []
            sqs.send_message = lambda **call: calls.append(call)
            for number in range(self.sent, self.sent + BATCH):
                countdown = 2 if number % 20 == 7 else None
                self.app.send_task("job", (number, failures(number)), countdown=countdown, producer=producer)
        [url] = {call.pop("QueueUrl") for call in calls}
        entries = [call | {"Id": str(index)} for index, call in enumerate(calls)]
        assert len(sqs.send_message_batch(QueueUrl=url, Entries=entries)["Successful"]) == BATCH
        self.sent += BATCH


def owners(node: Node) -> list[str]:
    return [one["owner"] for one in node.get(TOPIC)["partitions"]]


def members(node: Node) -> set[str]:
    return {one["id"] for one in node.get("/v1/cluster/members")["members"]}


def test_every_task_runs_once_while_a_node_joins_and_another_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        node = stack.enter_context(Node(tmp_path).running())
        for name in "n2", "n3":
            stack.enter_context(Node(tmp_path, name).running("--join", node.address))
        until(lambda: members(node) == {"n1", "n2", "n3"})
        for variable, value in environment(node, tmp_path).items():
            monkeypatch.setenv(variable, value)
        [lines] = [block for block in blocks("Clients", "python", node) if "Celery" in block]
        (tmp_path / "configured.py").write_text(lines)
        (tmp_path / "attempts").touch()
        app = stack.enter_context(runpy.run_path(str(tmp_path / "configured.py"))["app"])
        load = Load(app, tmp_path / "attempts")
        worker = [sys.executable, "-m", "celery", "--quiet", "--app", "celery_tasks", "worker", "--pool", "solo"]
        path = {"PYTHONPATH": f"{tmp_path}:{Path(__file__).parent}"}
        stack.enter_context(started(*worker, cwd=tmp_path, env=os.environ | path))

        # The worker makes its queue. With only 3 partitions, a fourth node would get none.
        until(lambda: node.http.get(TOPIC).is_success)
        node.narad("topic", "alter", "celery", "--partitions", "8")
        load.send_until(lambda: load.sent >= TASKS // 5)
        assert set(owners(node)) == {"n1", "n2", "n3"}
        before_join = load.attempts()
        stack.enter_context(Node(tmp_path, "n4").running("--join", node.address))
        load.send_until(lambda: "n4" in owners(node) and load.sent >= TASKS // 2)
        before_drain = load.attempts()
        assert "n2" in owners(node)
        node.http.post("/v1/cluster/members/n2/decommission").raise_for_status()
        load.send_until(lambda: "n2" not in members(node))
        assert set(owners(node)) == {"n1", "n3", "n4"}
        assert before_join < before_drain < load.attempts()
        load.send_until(lambda: load.sent >= TASKS)

        load.wait_for(len(load.expected()))
        sqs = connect(node.url)
        counts = [f"ApproximateNumberOfMessages{kind}" for kind in ("", "NotVisible", "Delayed")]
        empty = dict.fromkeys(counts, "0")
        until(lambda: sqs.get_queue_attributes(QueueUrl="celery", AttributeNames=counts)["Attributes"] == empty)
        ran, expected = Counter(load.file.read_text().splitlines()), Counter(load.expected())
        assert (list(expected - ran), list(ran - expected)) == ([], []), "those that are missing, and those too many"
