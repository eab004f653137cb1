"""FIFO queues: groups, dedup ids, and repeated receives."""

import hashlib
from typing import Any

import pytest

from nodes import Node
from queues import HOUR_S, INVALID, Queue, bodies, entries, in_one_protocol, receive_counts, refused, text


@pytest.fixture
def queue(sqs: Any, name: str) -> Queue:
    return Queue.create(sqs, f"{name}.fifo")


def test_a_group_comes_in_order_and_waits_for_its_messages_in_flight(queue: Queue) -> None:
    queue.fill("a1", "b1", "a2", "b2", "a3", "a4", "c1")
    run = queue.answer(3)
    assert bodies(run) == ["a1", "a2", "a3"]
    numbers = [int(one["Attributes"]["SequenceNumber"]) for one in run]
    assert numbers == sorted(set(numbers))
    assert run[1]["Attributes"].items() >= {"MessageGroupId": "a", "MessageDeduplicationId": "a2"}.items()
    assert bodies(queue.answer()) == ["b1", "b2", "c1"]
    queue.delete(run[0])
    assert queue.poll() == []
    queue.release(run[2], run[1])
    again = queue.answer()
    assert (bodies(again), receive_counts(again)) == (["a2", "a3", "a4"], [2, 2, 1])
    queue.fill("a5")
    queue.delete(*again[:2])
    assert queue.poll() == []
    queue.delete(again[2])
    assert bodies(queue.take()) == ["a5"]


def test_a_repeat_is_dropped_until_a_purge(queue: Queue) -> None:
    first = queue.send("first", "a", "id")
    for group in "ab":
        repeat = queue.send("repeat", group, "id")
        assert (repeat["MessageId"], repeat["SequenceNumber"]) == (first["MessageId"], first["SequenceNumber"])
        # SDKs compare this with what they have sent.
        assert repeat["MD5OfMessageBody"] == hashlib.md5(b"repeat").hexdigest()
    twins = entries(*({"MessageBody": one, "MessageGroupId": one, "MessageDeduplicationId": "twin"} for one in "cd"))
    assert len({one["MessageId"] for one in queue.send_message_batch(Entries=twins)["Successful"]}) == 1
    taken = queue.answer()
    assert bodies(taken) == ["first", "c"]
    queue.delete(*taken)
    queue.send("after the delete", "a", "id")
    assert queue.poll() == []
    queue.purge_queue()
    for body in "after the purge", "repeat":
        queue.send(body, "a", "id")
    assert bodies(queue.answer()) == ["after the purge"]


def test_dedup_by_content_and_per_group(sqs: Any, name: str) -> None:
    per_group = {"DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}
    queue = Queue.create(sqs, f"{name}.fifo", ContentBasedDeduplication=True, **per_group)
    assert queue.attributes(*per_group) == per_group
    queue.send("same", "a")
    queue.send("same", "a", MessageAttributes={"not": text("counted")})
    queue.send("same", "a", "own")
    queue.send("same", "b")
    ids = [(one["Attributes"]["MessageGroupId"], one["Attributes"]["MessageDeduplicationId"]) for one in queue.answer()]
    content = hashlib.sha256(b"same").hexdigest()
    assert ids == [("a", content), ("a", "own"), ("b", content)]
    for attribute, value in ("DeduplicationScope", "queue"), ("FifoQueue", False):
        with refused("InvalidAttributeValue"):
            queue.set(**{attribute: value})


def test_ids_and_delays_are_checked(sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, f"{name}.fifo", DelaySeconds=900)
    with refused("MissingParameter", "MessageGroupId"):
        queue.send("x", dedup_id="id")
    for ids in ("a", ""), ("a" * 129, "id"), ("a", "i" * 129), ("a b", "id"), ("a", "é"):
        with refused(INVALID):
            queue.send("x", *ids)
    with refused(INVALID, "DelaySeconds"):
        queue.send("x", "a", "id", DelaySeconds=1)
    whole = {"MessageBody": "x", "MessageGroupId": "a", "MessageDeduplicationId": "batch"}
    with refused(INVALID, "MessageGroupId"):
        queue.send_message_batch(Entries=entries(whole, {"MessageBody": "x", "MessageDeduplicationId": "other"}))
    queue.send("x", "<&+%>", "id", DelaySeconds=0)
    queue.settles_at(0, delayed=1)


def test_a_repeated_attempt_gets_the_same_answer(queue: Queue) -> None:
    queue.fill("a1", "a2", "b1")
    first = queue.answer(2, ReceiveRequestAttemptId="one")
    assert bodies(first) == ["a1", "a2"]
    assert queue.answer(2, ReceiveRequestAttemptId="one") == first
    assert bodies(queue.answer(2, ReceiveRequestAttemptId="two")) == ["b1"]
    queue.delete(first[0])
    assert queue.poll(2, ReceiveRequestAttemptId="one") == []


@in_one_protocol
def test_a_late_delete_is_refused_unless_the_time_was_extended(queue: Queue) -> None:
    queue.fill("a1")
    [late] = queue.take(VisibilityTimeout=1)
    queue.settles_at(1)
    with refused(INVALID, "The receipt handle has expired"):
        queue.delete(late)
    [extended] = queue.take(VisibilityTimeout=0)
    queue.hide(extended, HOUR_S)
    queue.delete(extended)
    queue.fill("a2")
    [timely] = queue.take()
    assert timely["Body"] == "a2"
    queue.delete(timely, timely)
    queue.settles_at(0)


@in_one_protocol
def test_a_changed_delay_applies_to_the_messages_that_nobody_has_received(node: Node, queue: Queue) -> None:
    queue.fill("a1", "a2", "a3", "b1")
    [received] = queue.take()
    node.fill(queue.topic, [{"payload": "own time", "key": "c", "delay": "10m", "dedup_id": "own"}])
    queue.set(DelaySeconds=900)
    queue.fill("b2")
    queue.settles_at(0, hidden=1, delayed=5)
    queue.release(received)
    [again] = queue.answer()
    queue.delete(again)
    assert (again["Body"], queue.poll()) == ("a1", [])
    queue.settles_at(0, delayed=5)
    queue.set(DelaySeconds=1)
    queue.settles_at(4, delayed=1)
    assert sorted(bodies(queue.answer())) == ["a2", "a3", "b1", "b2"]
