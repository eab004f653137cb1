"""boto3 against a node, and what the tests do with it again and again."""

import json
import math
import os
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Self

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from nodes import IS_LONG, PATIENCE_S, Node, until

# The runner names the protocol that the boto3 on the path must speak.
PROTOCOL = os.environ.get("NARAD_SQS_PROTOCOL", "json")
REGION = "us-east-1"
# The id and the secret of an access key.
Key = tuple[str, str]
ANY_KEY = ("any", "any")
# No test sees the end of such a timeout.
HOUR_S = 3_600
MIB = 1 << 20
INVALID = "InvalidParameterValue"
# What the older error codes begin with.
OLD = "AWS.SimpleQueueService."
NO_QUEUE = OLD + "NonExistentQueue"
COUNTS = [f"ApproximateNumberOfMessages{kind}" for kind in ("", "NotVisible", "Delayed")]
Message = dict[str, Any]
# A node that has not run for so long refuses the receives that waited for it (consuming.md).
STALL_S = 2
# Each further refusal of one receive takes a new stall.
STALLS_MAX = 3
# For a test of what happens below the protocol, whose calls other tests make in both.
in_one_protocol = pytest.mark.skipif(PROTOCOL == "query" and not IS_LONG, reason="it runs with JSON")


class Stalls:
    """Repeats the one refusal that busy cores may cause: that of a receive by a node which has stood still.

    A node that delivers has no stall behind it. So a refusal less than STALL_S later is false, and fails the test.
    """

    def __init__(self, client: Any) -> None:
        self.delivered_at = -math.inf
        client.meta.events.register("before-call.sqs.ReceiveMessage", self.begin)
        client.meta.events.register_first("needs-retry.sqs.ReceiveMessage", self.seconds_until_repeat)

    def begin(self, context: dict[str, Any], **_: Any) -> None:
        context.update(began_at=time.monotonic(), delivered_at=self.delivered_at)

    def seconds_until_repeat(self, response: Any, request_dict: Any, attempts: int, **_: Any) -> int | None:
        answer, context = response[1] if response else {}, request_dict["context"]
        if answer.get("Messages"):
            self.delivered_at = context["began_at"]
        if "this node stood still" not in answer.get("Error", {}).get("Message", ""):
            return None
        assert time.monotonic() - context["delivered_at"] >= STALL_S, "the node has had no time to stand still"
        assert attempts <= STALLS_MAX, "the node does not get over its stall"
        warnings.warn("a node stood still, and a receive is repeated", stacklevel=1)
        return STALL_S


def connect(endpoint: str, key: Key = ANY_KEY, verify: str | None = None, **config: Any) -> Any:
    """A client that leaves every check to the server and has the SDK repeat no call, so that no fault is hidden."""
    options = Config(parameter_validation=False, retries={"total_max_attempts": 1}, read_timeout=PATIENCE_S, **config)
    client = boto3.client(
        "sqs",
        REGION,
        endpoint_url=endpoint,
        aws_access_key_id=key[0],
        aws_secret_access_key=key[1],
        verify=verify,
        config=options,
    )
    assert client.meta.service_model.protocol == PROTOCOL
    Stalls(client)
    return client


def add_user(node: Node, name: str, *grants: str) -> Key:
    added = json.loads(node.narad("--json", "user", "add", name, *grants, "--access-key"))
    return added["access_key_id"], added["secret_access_key"]


@contextmanager
def refused(code: str, saying: str = "", status: int = 400) -> Iterator[None]:
    with pytest.raises(ClientError) as caught:
        yield
    error, metadata = caught.value.response["Error"], caught.value.response["ResponseMetadata"]
    assert (error["Code"], metadata["HTTPStatusCode"]) == (code, status), error
    assert saying in error["Message"]


def bodies(messages: list[Message]) -> list[str]:
    return [one["Body"] for one in messages]


def receive_counts(messages: list[Message]) -> list[int]:
    return [int(one["Attributes"]["ApproximateReceiveCount"]) for one in messages]


def entries(*all_fields: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"Id": str(at), **fields} for at, fields in enumerate(all_fields)]


def handles(messages: list[Message], **more: Any) -> list[dict[str, Any]]:
    return entries(*({"ReceiptHandle": one["ReceiptHandle"], **more} for one in messages))


def failures(answer: dict[str, Any]) -> dict[str, str]:
    assert all(one["SenderFault"] is True and one["Message"] for one in answer.get("Failed", []))
    return {one["Id"]: one["Code"] for one in answer.get("Failed", [])}


def text(value: str, data_type: str = "String") -> dict[str, str]:
    return {"DataType": data_type, "StringValue": value}


def texts(values: dict[str, Any]) -> dict[str, str]:
    return {name: value if isinstance(value, str) else json.dumps(value) for name, value in values.items()}


class Queue:
    """A queue through one client. It has the client's methods too, with `QueueUrl` filled in."""

    def __init__(self, sqs: Any, name: str) -> None:
        self.sqs, self.name = sqs, name
        self.url = f"{sqs.meta.endpoint_url}/000000000000/{name}"
        self.arn = f"arn:aws:sqs:{REGION}:000000000000:{name}"
        self.topic = f"/v1/topics/{name}"

    @classmethod
    def create(cls, sqs: Any, name: str, **attributes: Any) -> Self:
        queue, kind = cls(sqs, name), {"FifoQueue": True} if name.endswith(".fifo") else {}
        assert sqs.create_queue(QueueName=name, Attributes=texts(kind | attributes))["QueueUrl"] == queue.url
        return queue

    def __getattr__(self, action: str) -> Any:
        return partial(getattr(self.sqs, action), QueueUrl=self.url)

    def attributes(self, *names: str) -> dict[str, str]:
        return self.get_queue_attributes(AttributeNames=names or ["All"]).get("Attributes", {})

    def set(self, **attributes: Any) -> None:
        self.set_queue_attributes(Attributes=texts(attributes))

    def tags(self) -> dict[str, str]:
        return self.list_queue_tags().get("Tags", {})

    def as_target(self, receives: int = 1) -> dict[str, Any]:
        """The `RedrivePolicy` that sends dead letters here."""
        return {"deadLetterTargetArn": self.arn, "maxReceiveCount": receives}

    def settles_at(self, visible: int, hidden: int = 0, delayed: int = 0) -> None:
        wanted = texts(dict(zip(COUNTS, (visible, hidden, delayed), strict=True)))
        until(lambda: self.attributes(*COUNTS) == wanted)

    def send(self, body: str, group: str = "", dedup_id: str = "", **more: Any) -> dict[str, Any]:
        ids = {"MessageGroupId": group, "MessageDeduplicationId": dedup_id}
        return self.send_message(MessageBody=body, **{name: one for name, one in ids.items() if one}, **more)

    def fill(self, *all_bodies: str) -> None:
        """In a FIFO queue, a body's first letter is its group."""
        is_fifo = self.name.endswith(".fifo")
        ids = [{"MessageGroupId": body[0], "MessageDeduplicationId": body} if is_fifo else {} for body in all_bodies]
        batch = entries(*({"MessageBody": body, **more} for body, more in zip(all_bodies, ids, strict=True)))
        assert not failures(self.send_message_batch(Entries=batch))

    def poll(self, most: int = 10, **more: Any) -> list[Message]:
        usual = {"VisibilityTimeout": HOUR_S, "AttributeNames": ["All"], "MessageAttributeNames": ["All"]}
        return self.receive_message(MaxNumberOfMessages=most, **usual | more).get("Messages", [])

    def answer(self, most: int = 10, **more: Any) -> list[Message]:
        """The first answer that is not empty."""
        return until(lambda: self.poll(most, WaitTimeSeconds=20, **more))

    def take(self, count: int = 1, **more: Any) -> list[Message]:
        taken: list[Message] = []
        while len(taken) < count:
            taken += self.answer(min(10, count - len(taken)), **more)
        return taken

    def delete(self, *messages: Message) -> None:
        for one in messages:
            self.delete_message(ReceiptHandle=one["ReceiptHandle"])

    def hide(self, message: Message, seconds: int) -> None:
        self.change_message_visibility(ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=seconds)

    def release(self, *messages: Message) -> None:
        assert not failures(self.change_message_visibility_batch(Entries=handles(list(messages), VisibilityTimeout=0)))
