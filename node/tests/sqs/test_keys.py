"""Fair and replacing topics through SQS."""

from typing import Any

import pytest
from botocore.exceptions import ClientError

from nodes import Node, until
from queues import Queue, bodies


def test_the_groups_of_a_fair_queue_take_turns(node: Node, sqs: Any, name: str) -> None:
    node.narad("topic", "create", name, "--fair", "--partitions", "1")
    queue = Queue(sqs, name)
    for _ in range(20):
        queue.send("noisy", group="noisy")
    queue.send("quiet", group="quiet")
    queue.settles_at(21)
    until(lambda: node.http.get(f"{node.url}{queue.topic}").json()["partitions"][0]["hwm"] == 21)

    assert sorted(bodies(queue.take(2))) == ["noisy", "quiet"]


def test_a_replacing_topic_does_not_become_a_fifo_queue(node: Node, sqs: Any, name: str) -> None:
    node.narad("topic", "create", f"{name}.fifo", "--replace-waiting")

    with pytest.raises(ClientError, match="replace_waiting"):
        Queue(sqs, f"{name}.fifo").set(DelaySeconds=1)


def test_a_replacing_topic_takes_no_message(node: Node, sqs: Any, name: str) -> None:
    node.narad("topic", "create", f"{name}.fifo", "--replace-waiting")
    url = sqs.get_queue_url(QueueName=f"{name}.fifo")["QueueUrl"]

    with pytest.raises(ClientError, match="replace_waiting"):
        sqs.send_message(QueueUrl=url, MessageBody="a", MessageGroupId="g", MessageDeduplicationId="a")
