"""Errors as SDKs and frameworks see them, and calls that no SDK makes."""

from typing import Any
from xml.etree import ElementTree

import pytest

import raw
from nodes import Node
from queues import INVALID, NO_QUEUE, OLD, PROTOCOL, Queue, entries


def test_errors_have_their_classes_and_codes(sqs: Any, name: str) -> None:
    queue, missing = Queue.create(sqs, name), Queue(sqs, f"{name}-missing")
    cases = [
        ("QueueDoesNotExist", NO_QUEUE, sqs.get_queue_url, {"QueueName": missing.name}),
        ("QueueDoesNotExist", NO_QUEUE, missing.receive_message, {}),
        ("QueueDoesNotExist", NO_QUEUE, missing.purge_queue, {}),
        ("QueueDoesNotExist", NO_QUEUE, missing.delete_queue, {}),
        (
            "QueueNameExists",
            "QueueAlreadyExists",
            sqs.create_queue,
            {"QueueName": name, "Attributes": {"DelaySeconds": "1"}},
        ),
        ("InvalidAttributeName", "", queue.get_queue_attributes, {"AttributeNames": ["Colour"]}),
        ("InvalidMessageContents", "", queue.send_message, {"MessageBody": "\0"}),
        ("ReceiptHandleIsInvalid", "", queue.delete_message, {"ReceiptHandle": "none"}),
    ]
    for action in queue.send_message_batch, queue.delete_message_batch, queue.change_message_visibility_batch:
        entry = {"MessageBody": "x"} if action.func == sqs.send_message_batch else {"ReceiptHandle": "x"}
        for shape, batch in [
            ("EmptyBatchRequest", []),
            ("TooManyEntriesInBatchRequest", entries(*11 * [entry])),
            ("BatchEntryIdsNotDistinct", 2 * entries(entry)),
            ("InvalidBatchEntryId", [entry | {"Id": "a.b"}]),
            ("InvalidBatchEntryId", [entry | {"Id": "a" * 81}]),
        ]:
            cases.append((shape, OLD + shape, action, {"Entries": batch}))
    for shape, code, action, params in cases:
        with pytest.raises(getattr(sqs.exceptions, shape)) as caught:
            action(**params)
        error, metadata = caught.value.response["Error"], caught.value.response["ResponseMetadata"]
        status = 404 if shape == "ReceiptHandleIsInvalid" else 400
        assert (error["Code"], error["Type"], metadata["HTTPStatusCode"]) == (code or shape, "Sender", status)
        assert error["Message"] and metadata["RequestId"]
    assert queue.poll() == []


def test_an_error_on_the_wire(node: Node, name: str) -> None:
    answer = raw.send(raw.request(node.url, "GetQueueUrl", QueueName=name))
    said = "The specified queue does not exist."
    if PROTOCOL == "json":
        assert answer.headers["content-type"] == "application/x-amz-json-1.0"
        assert answer.headers["x-amzn-query-error"] == f"{NO_QUEUE};Sender"
        assert answer.json() == {"__type": "com.amazonaws.sqs#QueueDoesNotExist", "message": said}
    else:
        root = ElementTree.fromstring(answer.content)
        assert root.tag == f"{{{raw.XML['']}}}ErrorResponse"
        found = [
            root.findtext(path, None, raw.XML) for path in ("Error/Type", "Error/Code", "Error/Message", "RequestId")
        ]
        assert found == ["Sender", NO_QUEUE, said, answer.headers["x-amzn-requestid"]]
    assert (
        f'narad_sqs_calls_total{{action="GetQueueUrl",outcome="{NO_QUEUE}"}}'
        in raw.HTTP.get(f"{node.url}/metrics").text
    )


def test_malformed_calls_and_unknown_parameters(node: Node, sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name)
    for action, params, code in [
        ("Publish", {}, "InvalidAction"),
        ("SendMessage", {"MessageBody": "x"}, "MissingParameter"),
        ("ReceiveMessage", {"QueueUrl": name, "WaitTimeSeconds": "long"}, INVALID),
    ]:
        assert raw.outcome(raw.send(raw.request(node.url, action, **params))) == (400, code)
    broken = raw.request(node.url, "SendMessage", QueueUrl=name, MessageBody="x")
    broken.data += b"\xff"
    code = {"json": "SerializationException", "query": "MalformedQueryString"}[PROTOCOL]
    assert raw.outcome(raw.send(broken)) == (400, code)
    answer = raw.send(raw.request(node.url, "SendMessage", QueueUrl=name, MessageBody="x", Priority="high"))
    assert (answer.status_code, answer.headers["narad-ignored-parameter"]) == (200, "Priority")
    assert "narad-ignored-parameter" not in queue.send("x")["ResponseMetadata"]["HTTPHeaders"]
    failed = queue.change_message_visibility_batch(Entries=entries({"ReceiptHandle": "x", "VisibilityTimeout": 1}))
    assert failed["Failed"] and "narad-ignored-parameter" not in failed["ResponseMetadata"]["HTTPHeaders"]
    queue.settles_at(2)


def test_a_page_of_another_origin_changes_nothing(sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name)
    queue.send("x")
    queue.settles_at(1)
    for headers in [
        {"Sec-Fetch-Site": "cross-site"},
        {"Origin": "http://other.example"},
        {"Referer": "http://other.example/page"},
        {"User-Agent": "Mozilla/5.0", "Accept-Language": "en"},
    ]:
        for action in "DeleteQueue", "PurgeQueue", "ReceiveMessage", "SendMessage":
            form = {"Action": action, "MessageBody": "y"}
            assert raw.outcome(raw.HTTP.get(queue.url, params=form, headers=headers)) == (403, "AccessDenied")
            assert raw.outcome(raw.HTTP.post(queue.url, data=form, headers=headers)) == (403, "AccessDenied")
    assert queue.take()[0]["Attributes"]["ApproximateReceiveCount"] == "1"
    queue.settles_at(0, hidden=1)
