"""Messages of standard queues: their contents, limits, batches and timeouts."""

import hashlib
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from nodes import until
from queues import (
    HOUR_S,
    INVALID,
    MIB,
    OLD,
    Queue,
    bodies,
    entries,
    failures,
    handles,
    in_one_protocol,
    receive_counts,
    refused,
    text,
)

AWKWARD = " a&amp;b & <c/> ]]> \r \r\n\t + %41 % \"'\\u0041 = é \u0085\u2028\ufffd 🦀 "


@pytest.fixture
def queue(sqs: Any, name: str) -> Queue:
    return Queue.create(sqs, name)


def digest(attributes: dict[str, Any]) -> str:
    def sized(part: bytes) -> bytes:
        return len(part).to_bytes(4) + part

    md5 = hashlib.md5()
    for name, one in sorted(attributes.items()):
        md5.update(sized(name.encode()) + sized(one["DataType"].encode()))
        md5.update(
            b"\2" + sized(one["BinaryValue"]) if "BinaryValue" in one else b"\1" + sized(one["StringValue"].encode())
        )
    return md5.hexdigest()


def test_a_message_comes_as_it_was_sent(queue: Queue) -> None:
    attributes = {
        "z.text": text(AWKWARD),
        "z.number": text("-1.5e3", "Number.float"),
        "Bytes": {"DataType": "Binary", "BinaryValue": bytes(range(256))},
        "letters": {"DataType": "Binary.<&>", "BinaryValue": b"abc"},
    }
    trace = {"AWSTraceHeader": text("Root=1-5759e988-bd862e3fe1be46a994272793")}
    before_ms = int(time.time() * 1_000)
    sent = queue.send(AWKWARD, MessageAttributes=attributes, MessageSystemAttributes=trace)
    [got] = queue.take(VisibilityTimeout=0)
    assert (got["Body"], got["MessageAttributes"]) == (AWKWARD, attributes)
    assert got["MessageId"] == sent["MessageId"] == str(uuid.UUID(sent["MessageId"]))
    assert got["MD5OfBody"] == sent["MD5OfMessageBody"] == hashlib.md5(AWKWARD.encode()).hexdigest()
    assert got["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"] == digest(attributes)
    assert sent["MD5OfMessageSystemAttributes"] == digest(trace)
    system = got["Attributes"]
    sent_ms, first_ms = int(system.pop("SentTimestamp")), int(system.pop("ApproximateFirstReceiveTimestamp"))
    assert before_ms <= sent_ms <= first_ms <= time.time() * 1_000
    assert system == {
        "SenderId": "anonymous",
        "ApproximateReceiveCount": "1",
        "AWSTraceHeader": trace["AWSTraceHeader"]["StringValue"],
    }

    asked = {"MessageAttributeNames": ["z.*", "Bytes"], "AttributeNames": ["ApproximateFirstReceiveTimestamp"]}
    [got] = queue.take(VisibilityTimeout=0, **asked)
    del attributes["letters"]
    assert (got["MessageAttributes"], got["MD5OfMessageAttributes"]) == (attributes, digest(attributes))
    assert got["Attributes"] == {"ApproximateFirstReceiveTimestamp": str(first_ms)}
    [got] = queue.take(AttributeNames=[], MessageAttributeNames=[])
    assert set(got) == {"MessageId", "ReceiptHandle", "Body", "MD5OfBody"}

    known = queue.send("x", MessageAttributes={"MyAttribute": text("foobar")})
    assert known["MD5OfMessageAttributes"] == "adb59cd4678ea5a855436b949cd07ab6"
    assert "MD5OfMessageAttributes" not in queue.send("x")


def test_text_stays_text_in_tags_and_errors(queue: Queue) -> None:
    queue.tag_queue(Tags={AWKWARD: AWKWARD})
    assert queue.tags() == {AWKWARD: AWKWARD}
    with refused("InvalidAttributeName", "</Message>&amp;]]>+%41🦀"):
        queue.attributes("</Message>&amp;]]>+%41🦀")
    # XML cannot hold this character, and the error must still be readable.
    with refused("InvalidAttributeName", "Unknown Attribute"):
        queue.attributes("a\x01b")


def test_the_largest_messages(sqs: Any, queue: Queue) -> None:
    fifo = Queue.create(sqs, f"{queue.name}.fifo")
    # A form takes three bytes for each of these, and XML five.
    largest = "&" * MIB
    for one, ids in (queue, ()), (fifo, ("g" * 128, "d" * 128)):
        with refused(INVALID, str(MIB)):
            one.send(largest + "x", *ids)
        one.send(largest, *ids)
        assert one.take()[0]["MD5OfBody"] == hashlib.md5(largest.encode()).hexdigest()
    half = {"MessageBody": "x" * (MIB // 2)}
    assert not failures(queue.send_message_batch(Entries=entries(half, half)))
    with refused(OLD + "BatchRequestTooLong"):
        queue.send_message_batch(Entries=entries(half, half, {"MessageBody": "x"}))
    queue.settles_at(2, hidden=1)

    small, attributes = Queue.create(sqs, f"{queue.name}-small", MaximumMessageSize=1_024), {"ab": text("cd")}
    small.send("é" * 507, MessageAttributes=attributes)
    with refused(INVALID, "1025 bytes"):
        small.send("é" * 507 + "x", MessageAttributes=attributes)


def test_limits_of_attributes_and_parameters(queue: Queue) -> None:
    ten = {str(number).ljust(256, "n"): text("v") for number in range(10)}
    queue.send("x", MessageAttributes=ten)
    for attributes in [
        ten | {"more": text("v")},
        *({name: text("v")} for name in ("n" * 257, ".a", "a.", "a..b", "a b", "aWs.a", "Amazon.a", "narad.topic")),
        *(
            {"a": value}
            for value in (text(""), text("\0"), text("one", "Number"), text("v", "Text"), text("v" * 65_536))
        ),
    ]:
        with refused(INVALID):
            queue.send("x", MessageAttributes=attributes)
    for body in "\0", "a\x1bb", "\uffff":
        with refused("InvalidMessageContents"):
            queue.send(body)
    with refused("MissingParameter", "MessageBody"):
        queue.send("")
    for action, parameter, values in [
        (lambda **more: queue.send("x", **more), "DelaySeconds", (-1, 901)),
        (lambda **more: queue.send("x", **more), "MessageDeduplicationId", ("only-in-fifo",)),
        (queue.receive_message, "MaxNumberOfMessages", (0, 11)),
        (queue.receive_message, "WaitTimeSeconds", (-1, 21)),
        (queue.receive_message, "VisibilityTimeout", (-1, 43_201)),
        (queue.sqs.list_queues, "MaxResults", (0, 1_001)),
    ]:
        for value in values:
            with refused(INVALID, parameter):
                action(**{parameter: value})
    assert queue.take(VisibilityTimeout=43_200)[0]["MessageAttributes"] == ten
    queue.settles_at(0, hidden=1)


def test_an_entry_of_a_batch_fails_alone(sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name, MaximumMessageSize=1_024)
    batch = entries(*({"MessageBody": f"m{number}"} for number in range(10)))
    batch[1]["MessageBody"], batch[4]["MessageBody"], batch[8]["DelaySeconds"] = "\0", "x" * 1_025, 901
    answer = queue.send_message_batch(Entries=batch)
    assert failures(answer) == {"1": "InvalidMessageContents", "4": INVALID, "8": INVALID}
    taken = queue.take(7)
    sent = {f"m{one['Id']}": (one["MessageId"], one["MD5OfMessageBody"]) for one in answer["Successful"]}
    assert {one["Body"]: (one["MessageId"], one["MD5OfBody"]) for one in taken} == sent

    changes = handles([taken[0], {"ReceiptHandle": "<none>"}, *taken[1:3]], VisibilityTimeout=0)
    changes[2]["VisibilityTimeout"], changes[3]["VisibilityTimeout"] = 43_201, HOUR_S
    answer = queue.change_message_visibility_batch(Entries=changes)
    assert failures(answer) == {"1": "ReceiptHandleIsInvalid", "2": INVALID}
    assert answer["Successful"] == [{"Id": "0"}, {"Id": "3"}]
    queue.settles_at(1, hidden=6)
    answer = queue.delete_message_batch(Entries=handles([{"ReceiptHandle": "<none>"}, *taken[1:]]))
    assert failures(answer) == {"0": "ReceiptHandleIsInvalid"} and len(answer["Successful"]) == 6
    queue.settles_at(1)


def test_delays_and_purging(sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name, DelaySeconds=900)
    queue.send("late")
    queue.send("soon", DelaySeconds=1)
    queue.send("now", DelaySeconds=0)
    taken = {one["Body"]: int(one["Attributes"]["SentTimestamp"]) for one in queue.take(2)}
    assert set(taken) == {"now", "soon"} and taken["soon"] + 1_000 <= time.time() * 1_000
    queue.send("waits", DelaySeconds=0)
    queue.settles_at(1, hidden=2, delayed=1)
    queue.purge_queue()
    queue.send("after", DelaySeconds=0)
    assert bodies(queue.take()) == ["after"]
    queue.settles_at(0, hidden=1)


@in_one_protocol
def test_a_long_poll_waits_for_a_message(sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name, ReceiveMessageWaitTimeSeconds=1)

    def is_woken() -> bool:
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(queue.poll, WaitTimeSeconds=20)
            began = time.monotonic()
            assert queue.poll() == [] and time.monotonic() - began > 0.9
            queue.send("x")
            if not waiting.result():
                queue.take()
            return bodies(waiting.result()) == ["x"]

    until(is_woken)


@in_one_protocol
def test_only_the_latest_handle_counts(sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name, VisibilityTimeout=0)
    queue.send("x")
    queue.settles_at(1)
    assert bodies(until(lambda: queue.receive_message(WaitTimeSeconds=20).get("Messages"))) == ["x"]
    taken = queue.take(VisibilityTimeout=1) + queue.take()
    assert receive_counts(taken) == [2, 3] and taken[0]["MessageId"] == taken[1]["MessageId"]
    stale, latest = taken
    queue.delete(stale)
    with refused(INVALID, "not available for visibility timeout change"):
        queue.hide(stale, 0)
    with refused("ReceiptHandleIsInvalid", status=404):
        Queue.create(sqs, f"{name}-other").delete(latest)
    time.sleep(1)
    with refused(INVALID, "12 hours"):
        queue.hide(latest, 43_200)
    assert queue.poll() == []

    # A handle whose time has run out is good until the next receive.
    queue.hide(latest, 0)
    queue.settles_at(1)
    queue.hide(latest, HOUR_S)
    queue.settles_at(0, hidden=1)
    queue.hide(latest, 0)
    queue.delete(latest, latest)
    queue.settles_at(0)
    with refused(INVALID, "Message does not exist"):
        queue.hide(latest, 1)
