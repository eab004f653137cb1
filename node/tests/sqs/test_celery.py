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
from nodes import IS_LONG, PATIENCE_S, REBALANCING, Node, until
from queues import COUNTS, Queue, connect

TASKS = 10_000 if IS_LONG else 1_000
# Bounds a test whose moves never end.
TASKS_MAX = 50_000
BATCH = 10
STEP = 5 * BATCH
# The worker is held so far behind the producer. It prefetches a few, so some tasks are leased and some wait.
AHEAD = 300
TOPIC = "/v1/topics/celery"


def failures(number: int) -> int:
    return {0: 2, 20: 1}.get(number % 40, 0)


class Load:
    def __init__(self, app: Celery, directory: Path) -> None:
        self.app, self.file, self.allowed, self.sent = app, directory / "attempts", directory / "allowed", 0
        self.file.touch()
        self.allowed.touch()

    def attempts(self) -> int:
        return self.file.read_bytes().count(b"\n")

    def expected(self) -> list[str]:
        return [f"{number} {retry}" for number in range(self.sent) for retry in range(failures(number) + 1)]

    def wait_for(self, attempts: int) -> None:
        """A slow worker may take its time, as long as it gets on."""
        while (seen := self.attempts()) < attempts:
            until(lambda: self.attempts() > seen)  # noqa: B023

    def step(self) -> None:
        for _ in range(STEP // BATCH):
            self.send_batch()
        allowed = max(0, self.sent - AHEAD)
        os.truncate(self.allowed, allowed)
        self.wait_for(allowed)

    def send_up_to(self, tasks: int) -> None:
        while self.sent < tasks:
            self.step()

    def send_until(self, is_done: Callable[[], bool]) -> None:
        self.step()
        while not is_done():
            assert self.sent < TASKS_MAX, "it did not happen"
            self.step()

    def finish(self) -> None:
        # A task that comes twice has to run twice, or it would not be named.
        os.truncate(self.allowed, 2 * len(self.expected()))
        self.wait_for(len(self.expected()))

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


def members(node: Node) -> dict[str, str]:
    return {one["id"]: one["status"] for one in node.get("/v1/cluster/members")["members"]}


def check_at_work(queue: Queue, *nodes: Node) -> None:
    """These nodes are the members and the owners. All are alive, and they hold the tasks that have not run."""

    def holds_the_rest() -> bool:
        counts = queue.attributes(*COUNTS)
        waiting, leased, delayed = (int(counts[name]) for name in COUNTS)
        return waiting > 0 and leased > 0 and waiting + leased + delayed >= AHEAD

    assert members(nodes[0]) == {node.name: "alive" for node in nodes}
    assert set(owners(nodes[0])) == {node.name for node in nodes}
    until(lambda: all(node.http.get("/readyz").is_success for node in nodes))
    until(holds_the_rest)


def test_every_task_runs_once_while_a_node_joins_and_another_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:

        def join(name: str) -> Node:
            return stack.enter_context(Node(tmp_path, name, env=REBALANCING).running("--join", node.address))

        node = stack.enter_context(Node(tmp_path, env=REBALANCING).running())
        n2, n3, queue = join("n2"), join("n3"), Queue(connect(node.url), "celery")
        until(lambda: members(node) == dict.fromkeys(["n1", "n2", "n3"], "alive"))
        for variable, value in environment(node, tmp_path).items():
            monkeypatch.setenv(variable, value)
        [lines] = [block for block in blocks("Clients", "python", node) if "Celery" in block]
        (tmp_path / "configured.py").write_text(lines)
        app = stack.enter_context(runpy.run_path(str(tmp_path / "configured.py"))["app"])
        load = Load(app, tmp_path)
        worker = [sys.executable, "-m", "celery", "--quiet", "--app", "celery_tasks", "worker", "--pool", "solo"]
        path = {"PYTHONPATH": f"{tmp_path}:{Path(__file__).parent}"}
        stack.enter_context(started(*worker, cwd=tmp_path, env=os.environ | path))

        # The worker makes its queue. With only 3 partitions, a fourth node would get none.
        until(lambda: node.http.get(TOPIC).is_success)
        node.narad("topic", "alter", "celery", "--partitions", "8")
        load.send_up_to(AHEAD + TASKS // 5)
        check_at_work(queue, node, n2, n3)
        before_join = load.attempts()
        n4 = join("n4")
        load.send_until(lambda: "n4" in owners(node))
        load.send_up_to(TASKS // 2)
        check_at_work(queue, node, n2, n3, n4)
        before_drain = load.attempts()
        node.http.post("/v1/cluster/members/n2/decommission").raise_for_status()
        load.send_until(lambda: "n2" not in members(node))
        check_at_work(queue, node, n3, n4)
        assert before_join < before_drain < load.attempts() < len(load.expected())
        load.send_up_to(TASKS)

        load.finish()
        queue.settles_at(0)
        assert n2.process.wait(PATIENCE_S) == 0
        ran, expected = Counter(load.file.read_text().splitlines()), Counter(load.expected())
        assert (list(expected - ran), list(ran - expected)) == ([], []), "those that are missing, and those too many"
