"""Replacing topics through SQS."""

from typing import Any

import pytest
from botocore.exceptions import ClientError

from nodes import Node
from queues import Queue, in_one_protocol


@in_one_protocol
def test_a_replacing_topic_does_not_become_a_fifo_queue(node: Node, sqs: Any, name: str) -> None:
    node.narad("topic", "create", f"{name}.fifo", "--replace-waiting")

    with pytest.raises(ClientError, match="replace_waiting"):
        Queue(sqs, f"{name}.fifo").set(DelaySeconds=1)


@in_one_protocol
def test_a_replacing_topic_takes_no_message(node: Node, sqs: Any, name: str) -> None:
    node.narad("topic", "create", f"{name}.fifo", "--replace-waiting")
    url = sqs.get_queue_url(QueueName=f"{name}.fifo")["QueueUrl"]

    with pytest.raises(ClientError, match="replace_waiting"):
        sqs.send_message(QueueUrl=url, MessageBody="a", MessageGroupId="g", MessageDeduplicationId="a")
