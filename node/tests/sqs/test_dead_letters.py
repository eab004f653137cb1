"""Redrive policies and move tasks. A task cannot end while a test holds one of its messages."""

import json
import subprocess
from typing import Any

import pytest

from nodes import Node, until
from queues import (
    COUNTS,
    HOUR_S,
    INVALID,
    NO_QUEUE,
    Queue,
    bodies,
    connect,
    in_one_protocol,
    receive_counts,
    refused,
    text,
)
from raw import Tasks

NOT_FOUND = "ResourceNotFoundException"


@pytest.mark.parametrize(("suffix", "ids"), [("", ()), (".fifo", ("group", "id"))])
def test_a_message_goes_to_its_dead_letter_queue_and_back(
    sqs: Any, name: str, suffix: str, ids: tuple[str, ...]
) -> None:
    dead = Queue.create(sqs, f"{name}-dead{suffix}")
    queue = Queue.create(sqs, name + suffix, RedrivePolicy=dead.as_target(2))
    assert queue.attributes()["RedrivePolicy"] == json.dumps(dead.as_target(2))
    assert dead.list_dead_letter_source_queues()["queueUrls"] == [queue.url]
    attributes = {"tries": text("2", "Number")}
    sent = queue.send("poison", *ids, MessageAttributes=attributes)
    queue.take(VisibilityTimeout=0)
    [last] = queue.take()
    queue.release(last)
    assert queue.poll() == []
    [letter] = dead.take(VisibilityTimeout=0)
    assert (letter["MessageId"], letter["MessageAttributes"]) == (sent["MessageId"], attributes)
    assert receive_counts([last, letter]) == [2, 3] and letter["Attributes"]["DeadLetterQueueSourceArn"] == queue.arn
    assert letter["Attributes"]["SentTimestamp"] == last["Attributes"]["SentTimestamp"]
    [letter] = dead.take(VisibilityTimeout=0, MessageAttributeNames=["narad.*"])
    assert letter["MessageAttributes"]["narad.topic"] == text(queue.name)
    queue.settles_at(0)

    tasks = Tasks(dead)
    tasks.start()
    [back] = queue.take()
    assert (back["Body"], back["MessageAttributes"], receive_counts([back])) == ("poison", attributes, [1])
    assert back["MessageId"] != sent["MessageId"] and "DeadLetterQueueSourceArn" not in back["Attributes"]
    assert "TaskHandle" not in tasks.reaches("COMPLETED", 1)
    dead.settles_at(0)
    queue.set(RedrivePolicy="")
    assert "RedrivePolicy" not in queue.attributes() and not dead.list_dead_letter_source_queues().get("queueUrls")


@pytest.mark.parametrize("suffix", ["", ".fifo"])
@in_one_protocol
def test_a_message_stays_after_its_last_timeout_until_a_receive(sqs: Any, name: str, suffix: str) -> None:
    dead = Queue.create(sqs, f"{name}-dead{suffix}")
    queue = Queue.create(sqs, name + suffix, RedrivePolicy=dead.as_target())
    queue.fill("a1")
    [late] = queue.take(VisibilityTimeout=0)
    queue.settles_at(1)
    queue.hide(late, HOUR_S)
    assert queue.poll() == []
    if not suffix:
        queue.release(late)
    queue.delete(late)
    queue.settles_at(0)

    queue.fill("a2")
    queue.take(VisibilityTimeout=1)
    queue.fill("a3")
    # In a FIFO queue, this long poll waits for the timeout, moves the message, and gets the next of its group.
    assert bodies(queue.take()) == ["a3"]
    until(lambda: queue.poll() == [] and dead.attributes(COUNTS[0]) == {COUNTS[0]: "1"})
    assert bodies(dead.answer()) == ["a2"]


@in_one_protocol
def test_who_may_name_a_dead_letter_queue(node: Node, sqs: Any, name: str, capfd: pytest.CaptureFixture[str]) -> None:
    allowed, other, fifo = (Queue.create(sqs, name + suffix) for suffix in ("-allowed", "-other", ".fifo"))
    only = {"redrivePermission": "byQueue", "sourceQueueArns": [allowed.arn]}
    dead = Queue.create(sqs, name, RedriveAllowPolicy=only)
    assert json.loads(dead.attributes()["RedriveAllowPolicy"]) == only
    for bad in dead.as_target(0), dead.as_target(1_001), fifo.as_target(), Queue(sqs, f"{name}-none").as_target(), "{":
        with refused(INVALID):
            allowed.set(RedrivePolicy=bad)
    allowed.set(RedrivePolicy=dead.as_target(1_000))
    with refused(INVALID, name):
        other.set(RedrivePolicy=dead.as_target())
    with refused(INVALID, name):
        Queue.create(sqs, f"{name}-new", RedrivePolicy=dead.as_target())
    alter = ["topic", "alter", other.name, "--dead-letter", name, "--max-deliveries", "4"]
    for policy in only, {"redrivePermission": "denyAll"}:
        dead.set(RedriveAllowPolicy=policy)
        with pytest.raises(subprocess.CalledProcessError):
            node.narad(*alter)
        assert "RedriveAllowPolicy" in capfd.readouterr().err
    dead.set(RedriveAllowPolicy={"redrivePermission": "allowAll"})
    node.narad(*alter)
    assert json.loads(other.attributes()["RedrivePolicy"]) == dead.as_target(4)


@pytest.fixture
def dead(sqs: Any, name: str) -> Queue:
    """A dead-letter queue with three messages."""
    dead = Queue.create(sqs, f"{name}-dead")
    Queue.create(sqs, f"{name}-source", RedrivePolicy=dead.as_target())
    dead.fill("a", "b", "c")
    dead.settles_at(3)
    return dead


def test_a_task_keeps_to_its_rate(sqs: Any, dead: Queue, name: str) -> None:
    target, tasks = Queue.create(sqs, name), Tasks(dead)
    with refused(INVALID, "dead-letter queue of no other"):
        Tasks(target).start()
    with refused(NOT_FOUND, "DestinationArn", 404):
        tasks.start(DestinationArn=f"{target.arn}-none")
    with refused(INVALID, "MaxNumberOfMessagesPerSecond"):
        tasks.start(MaxNumberOfMessagesPerSecond=501)
    assert tasks.listed() == []
    terms = {"DestinationArn": target.arn, "MaxNumberOfMessagesPerSecond": 1}
    tasks.start(**terms)
    task, moved = tasks.reaches("COMPLETED", 3), target.take(3)
    assert task.items() >= (terms | {"SourceArn": dead.arn, "ApproximateNumberOfMessagesToMove": 3}).items()
    assert sorted(bodies(moved)) == ["a", "b", "c"]
    assert max(int(one["Attributes"]["SentTimestamp"]) for one in moved) - task["StartedTimestamp"] > 1_900


def test_a_task_is_cancelled_and_another_loses_its_destination(pair: tuple[Node, Node], dead: Queue, name: str) -> None:
    target, tasks, held = Queue.create(dead.sqs, name), Tasks(dead), dead.take()
    handle = tasks.start(DestinationArn=target.arn)
    assert tasks.reaches("RUNNING", 2)["TaskHandle"] == handle
    with refused(INVALID, "already"):
        tasks.start(DestinationArn=target.arn)
    assert tasks.cancel(handle) == 2
    tasks.reaches("CANCELLED", 2)
    with refused(NOT_FOUND, status=404):
        tasks.cancel(handle)
    target.settles_at(2)

    tasks.start(DestinationArn=target.arn)
    target.delete_queue()
    # Either node may run the task, and this makes the second one catch up.
    with refused(NO_QUEUE):
        connect(pair[1].url).get_queue_url(QueueName=name)
    dead.release(*held)
    assert name in tasks.reaches("FAILED", 0)["FailureReason"]
    assert [task["Status"] for task in tasks.listed(MaxResults=10)] == ["FAILED", "CANCELLED"]
    assert len(tasks.listed()) == 1 and bodies(dead.take()) == bodies(held)


@in_one_protocol
def test_a_refused_message_holds_back_the_rest_of_its_group(sqs: Any, name: str) -> None:
    dead, large = Queue.create(sqs, f"{name}-dead.fifo"), "a" * 2_000
    queue = Queue.create(sqs, f"{name}.fifo", RedrivePolicy=dead.as_target(), MaximumMessageSize=1_024)
    for at, body in enumerate(["first", large, "last"]):
        dead.send(body, "group", str(at))
    dead.settles_at(3)
    tasks = Tasks(dead)
    tasks.start(DestinationArn=queue.arn)
    assert "1024" in tasks.reaches("FAILED", 1)["FailureReason"]
    assert (bodies(queue.take()), bodies(dead.take(2))) == (["first"], [large, "last"])


@pytest.mark.parametrize("suffix", ["", ".fifo"])
@in_one_protocol
def test_a_task_leaves_what_comes_after_its_start(sqs: Any, name: str, suffix: str) -> None:
    dead = Queue.create(sqs, f"{name}-dead{suffix}")
    queue, tasks = Queue.create(sqs, name + suffix, RedrivePolicy=dead.as_target()), Tasks(dead)
    dead.fill("a1", "a2", "b1")
    held = dead.take()
    tasks.start(DestinationArn=queue.arn)
    dead.fill("a3", "b2", "c1")
    moved = queue.take()
    dead.release(*held)
    tasks.reaches("COMPLETED", 3)
    queue.delete(*moved)
    assert sorted(bodies(moved + queue.take(2))) == ["a1", "a2", "b1"]
    left = dead.take(3)
    assert (sorted(bodies(left)), receive_counts(left)) == (["a3", "b2", "c1"], [1, 1, 1])


@in_one_protocol
def test_a_task_fails_where_waiting_does_not_help(node: Node, sqs: Any, dead: Queue, name: str) -> None:
    target, gone, tasks = Queue.create(sqs, name), Queue.create(sqs, f"{name}-gone"), Tasks(dead)
    dead.set(RedrivePolicy=gone.as_target())
    gone.delete_queue()
    dead.take(VisibilityTimeout=0)
    tasks.start(DestinationArn=target.arn)
    assert "RedrivePolicy" in tasks.reaches("FAILED", 2)["FailureReason"]
    dead.set(RedrivePolicy="")
    node.narad("topic", "pause", dead.name)
    tasks.start(DestinationArn=target.arn)
    assert "paused" in tasks.reaches("FAILED", 0)["FailureReason"]
    node.narad("topic", "resume", dead.name)
    tasks.start(DestinationArn=target.arn)
    tasks.reaches("COMPLETED", 1)


@in_one_protocol
def test_only_a_queue_that_sends_its_dead_letters_here_gets_them_back(node: Node, sqs: Any, name: str) -> None:
    parent, dead, child = Queue.create(sqs, name), Queue.create(sqs, f"{name}-dead"), Queue(sqs, f"{name}-late")
    node.narad("topic", "create", child.name, "--parent", name, "--delay", "1s")
    child.set(RedrivePolicy=dead.as_target())
    parent.set(RedrivePolicy=dead.as_target())
    parent.send("late")
    child.take(VisibilityTimeout=0)
    assert child.poll() == []
    dead.settles_at(1)
    child.set(RedrivePolicy="")
    tasks = Tasks(dead)
    tasks.start()
    assert "DestinationArn" in tasks.reaches("FAILED", 0)["FailureReason"]
    child.set(RedrivePolicy=dead.as_target())
    tasks.start()
    tasks.reaches("COMPLETED", 1)
    assert bodies(child.take()) == ["late"]
