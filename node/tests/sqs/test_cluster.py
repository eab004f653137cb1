"""Queues as topics of a cluster: other clients, other nodes, moves and restarts."""

import json
import signal
import threading
from pathlib import Path
from typing import Any

import pytest

from contract import lines
from nodes import PATIENCE_S, Node, running_pair, until
from queues import HOUR_S, STALL_S, Queue, bodies, connect, receive_counts, text
from raw import Tasks


def test_a_topic_is_a_queue(node: Node, sqs: Any, name: str) -> None:
    topic, queue = node.create(name), Queue(sqs, name)
    node.create(f"{name}.no-queue")
    assert sqs.list_queues(QueueNamePrefix=name)["QueueUrls"] == [queue.url]
    headers = {"word": "é", "bytes": {"base64": "AP8="}, "empty": ""}
    node.fill(topic, [{"payload": "text", "key": "k", "headers": headers}])
    node.http.post(f"{topic}/produce", content=b"\0\xff").raise_for_status()
    plain, binary = queue.take(2)
    assert (plain["Body"], plain["Attributes"]["MessageGroupId"]) == ("text", "k")
    assert plain["MessageAttributes"] == {"word": text("é"), "bytes": {"DataType": "Binary", "BinaryValue": b"\0\xff"}}
    assert (binary["Body"], binary["MessageAttributes"]) == ("AP8=", {"narad.encoding": text("base64")})
    queue.release(plain, binary)
    again = queue.take(2)
    assert {one["MessageId"]: one["Body"] for one in again} == {plain["MessageId"]: "text", binary["MessageId"]: "AP8="}
    queue.delete(*again)
    assert node.http.get(f"{topic}/consume").status_code == 204
    queue.settles_at(0)


def test_a_queue_is_a_topic(node: Node, sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name)
    attributes = {"word": text("é"), "bytes": {"DataType": "Binary", "BinaryValue": b"\0\xff"}}
    sent = queue.send("text", "tenant", MessageAttributes=attributes)
    [record] = until(lambda: lines(node.http.post(f"{queue.topic}/leases?wait=1s&visibility=1h")))
    assert (record["payload"], record["key"]) == ("text", "tenant")
    assert json.loads(record["headers"].pop("AWS.DataTypes")) == {"bytes": "Binary"}
    assert record["headers"] == {"word": "é", "bytes": {"base64": "AP8="}, "AWS.MessageId": sent["MessageId"]}
    queue.settles_at(0, hidden=1)
    node.http.post(f"{queue.topic}/acks", content=json.dumps(record)).raise_for_status()
    queue.settles_at(0)


def test_an_ordered_topic_is_a_fifo_queue(node: Node, sqs: Any, name: str) -> None:
    queue = Queue(sqs, f"{name}.fifo")
    node.narad("topic", "create", queue.name, "--ordered", "--partitions", "2")
    assert queue.attributes().items() >= {"FifoQueue": "true", "DeduplicationScope": "messageGroup"}.items()
    queue.fill("a1", "a2", "a1", "b1")
    heads = queue.take(2)
    assert sorted(bodies(heads)) == ["a1", "b1"] and queue.poll() == []
    queue.delete(*heads)
    queue.delete(*queue.take())
    queue.settles_at(0)


def test_a_short_poll_finds_a_message_on_any_node(pair: tuple[Node, Node], name: str) -> None:
    queues = [Queue.create(connect(node.url), name) for node in pair]
    owners = [one["owner"] for one in pair[0].get(queues[0].topic)["partitions"]]

    for partition in 2 * [0, 1, 2]:
        there, elsewhere = queues if owners[partition] == "n1" else queues[::-1]
        pair[0].fill(there.topic, [{"payload": "x"}], partition=partition)
        found = elsewhere.poll(WaitTimeSeconds=0)
        assert bodies(found) == ["x"]
        there.delete(*found)

    queues[0].settles_at(0)


def test_a_backlog_starves_no_other_partition_shard_or_node(tmp_path: Path, name: str) -> None:
    with running_pair(tmp_path, "--shards", "2") as (first, _):
        first.narad("topic", "create", name, "--partitions", "8")
        queue = Queue(connect(first.url), name)
        assert {one["owner"] for one in first.get(queue.topic)["partitions"]} == {"n1", "n2"}
        for partition in range(8):
            first.fill(queue.topic, [{"payload": str(partition)}] * 5, partition=partition)
        queue.settles_at(40)
        seen: set[str] = set()

        def has_seen_all() -> bool:
            for _ in range(16):
                [message] = queue.take()
                seen.add(message["Body"])
                queue.delete(message)
                first.fill(queue.topic, [{"payload": message["Body"]}], partition=int(message["Body"]))
            return len(seen) == 8

        until(has_seen_all)


def test_a_node_that_stood_still_refuses_a_receive_and_keeps_the_message(tmp_path: Path, name: str) -> None:
    with Node(tmp_path).running() as node:
        queue = Queue.create(connect(node.url), name)
        queue.send("x")
        queue.settles_at(1)
        node.pause()
        resume = threading.Timer(2 * STALL_S, node.process.send_signal, [signal.SIGCONT])
        queue.sqs.meta.events.register("before-send", lambda **_: None if resume.ident else resume.start())
        with pytest.warns(match="stood still"):
            assert receive_counts(queue.take()) == [1]


def test_delayed_messages_are_counted_once_the_clock_is_trusted(tmp_path: Path) -> None:
    node, leap_ms = Node(tmp_path), tmp_path / "leap"
    node.env["NARAD_CLOCK_FILE"] = str(leap_ms)
    with node.running():
        queue = Queue.create(connect(node.url), "doubt.fifo")
        queue.fill("a1", "a2", "b1")
        leap_ms.write_text("120000")
        queue.set(DelaySeconds=900)
        assert queue.attributes()["DelaySeconds"] == "900"
        leap_ms.unlink()
        queue.settles_at(0, delayed=3)


class InFlight:
    """Messages of both kinds of queue that are being worked on when their partitions close."""

    def __init__(self, sqs: Any, name: str) -> None:
        self.queues = standard, fifo = Queue.create(sqs, name), Queue.create(sqs, f"{name}.fifo")
        standard.fill("x", "y")
        standard.release(*standard.take(2))
        self.held = standard.take(2)
        standard.send("later", DelaySeconds=900)
        standard.settles_at(0, hidden=2, delayed=1)
        fifo.fill("a1", "a2", "a3", "a4")
        self.run = fifo.answer(3)
        fifo.delete(self.run[0])
        self.delayed = Queue.create(sqs, f"{name}-delayed.fifo")
        self.delayed.fill("a1", "a2", "b1")
        self.delayed.set(DelaySeconds=900)

    def go_on(self) -> None:
        standard, fifo = self.queues
        standard.settles_at(0, hidden=2, delayed=1)
        assert standard.poll() == []
        standard.delete(self.held[0])
        standard.release(self.held[1])
        again = standard.take()
        assert (again[0]["MessageId"], receive_counts(again)) == (self.held[1]["MessageId"], [3])
        standard.settles_at(0, hidden=1, delayed=1)

        fifo.fill("a1", "b1")
        assert bodies(fifo.answer()) == ["b1"]
        fifo.hide(self.run[2], HOUR_S)
        fifo.delete(self.run[1])
        assert fifo.poll() == []
        fifo.release(self.run[2])
        rest = fifo.answer()
        assert (bodies(rest), receive_counts(rest)) == (["a3", "a4"], [2, 1])

        self.delayed.settles_at(0, delayed=3)
        assert self.delayed.poll() == []
        self.delayed.set(DelaySeconds=0)
        assert sorted(bodies(self.delayed.take(3))) == ["a1", "a2", "b1"]


def test_messages_in_flight_move_with_their_partitions(node: Node, sqs: Any, name: str) -> None:
    work = InFlight(sqs, name)

    def move(queue: Queue, partition: int) -> None:
        def owner() -> str:
            return node.get(queue.topic)["partitions"][partition]["owner"]

        target = "n2" if owner() == "n1" else "n1"
        node.narad("cluster", "move", f"{queue.name}/{partition}", "--to", target)
        node.wait_settled(queue.topic)
        assert owner() == target

    for partition in range(3):
        move(work.queues[0], partition)
    move(work.queues[1], 0)
    move(work.delayed, 0)
    work.go_on()


def test_a_restart_keeps_attributes_messages_in_flight_and_tasks(tmp_path: Path) -> None:
    with Node(tmp_path).running() as node:
        sqs = connect(node.url)
        work, dead = InFlight(sqs, "work"), Queue.create(sqs, "dead")
        target = Queue.create(sqs, "target", RedrivePolicy=dead.as_target(5), ReceiveMessageWaitTimeSeconds=3)
        target.tag_queue(Tags={"team": "a"})
        target.add_permission(Label="all", AWSAccountIds=["111122223333"], Actions=["*"])
        dead.fill("a", "b")
        dead.settles_at(2)
        tasks, held = Tasks(dead), dead.take()
        tasks.start(DestinationArn=target.arn)
        task = tasks.reaches("RUNNING", 1)
        target.settles_at(1)
        before = target.attributes()
        node.process.terminate()
        assert node.process.wait(PATIENCE_S) == 0
    with node.running():
        target.settles_at(1)
        assert (target.attributes(), target.tags(), tasks.listed()) == (before, {"team": "a"}, [task])
        work.go_on()
        dead.release(*held)
        tasks.reaches("COMPLETED", 2)
        assert sorted(bodies(target.take(2))) == ["a", "b"]
