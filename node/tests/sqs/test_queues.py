"""Queues: their names, URLs, attributes, tags and permissions."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import raw
from nodes import Node
from queues import COUNTS, INVALID, MIB, NO_QUEUE, Queue, connect, in_one_protocol, refused


def test_a_new_queue_has_the_defaults_of_sqs(node: Node, sqs: Any, name: str) -> None:
    before_s = int(time.time())
    usual = dict.fromkeys([*COUNTS, "DelaySeconds", "ReceiveMessageWaitTimeSeconds"], "0") | {
        "VisibilityTimeout": "30",
        "MessageRetentionPeriod": "345600",
        "MaximumMessageSize": "1048576",
        "SqsManagedSseEnabled": "false",
    }
    of_fifo = {
        "FifoQueue": "true",
        "ContentBasedDeduplication": "false",
        "DeduplicationScope": "queue",
        "FifoThroughputLimit": "perQueue",
    }
    for suffix, wanted, partitions in ("", usual, 3), (".fifo", usual | of_fifo, 1):
        queue = Queue.create(sqs, name + suffix)
        found = queue.attributes()
        assert before_s <= int(found.pop("CreatedTimestamp")) <= int(found.pop("LastModifiedTimestamp")) <= time.time()
        assert found == wanted | {"QueueArn": queue.arn}
        assert queue.tags() == {} and "Messages" not in queue.receive_message()
        topic = node.get(queue.topic)
        assert len(topic["partitions"]) == partitions
        assert topic["settings"].items() >= {"delete_acked": True, "ordered": bool(suffix)}.items()


def test_a_shorter_retention_period_implies_accept_loss(node: Node, sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name + ".fifo")
    for number in range(3):
        queue.send_message(MessageBody="waits", MessageGroupId="a", MessageDeduplicationId=str(number))
    # Both limits count when one is lowered, and the dedup window keeps the jobs that exceed this one.
    node.narad("topic", "alter", name + ".fifo", "--retention-bytes", "1B", "--accept-loss")
    assert node.http.patch(queue.topic, json={"retention_ms": 60_000}).status_code == 409

    queue.set(MessageRetentionPeriod=60)

    assert queue.attributes("MessageRetentionPeriod") == {"MessageRetentionPeriod": "60"}


def test_attributes_and_tags_are_read_back_through_another_node(pair: tuple[Node, Node], sqs: Any, name: str) -> None:
    sqs.create_queue(QueueName=name, Attributes={"VisibilityTimeout": "7"}, tags={"team": "a", "gone": "soon"})
    queue, there = Queue(sqs, name), Queue(connect(pair[1].url), name)
    assert there.attributes("VisibilityTimeout") == {"VisibilityTimeout": "7"}
    ranges = {
        "VisibilityTimeout": (0, 43_200),
        "DelaySeconds": (0, 900),
        "MessageRetentionPeriod": (60, 1_209_600),
        "MaximumMessageSize": (1_024, MIB),
        "ReceiveMessageWaitTimeSeconds": (0, 20),
        "KmsDataKeyReusePeriodSeconds": (60, 86_400),
    }
    for end, step in (0, -1), (1, 1):
        edges = {attribute: str(ends[end]) for attribute, ends in ranges.items()}
        queue.set(**edges)
        for attribute, edge in edges.items():
            with refused("InvalidAttributeValue", attribute):
                queue.set(**{"DelaySeconds": 5, attribute: int(edge) + step})
        assert there.attributes(*ranges) == edges
    pair[0].narad("topic", "alter", name, "--visibility-ms", "2m")
    assert there.attributes("VisibilityTimeout") == {"VisibilityTimeout": "120"}

    queue.tag_queue(Tags={"team": "b", "é" * 128: "é" * 256, "empty": ""})
    queue.untag_queue(TagKeys=["gone", "never"])
    for tags in {"k" * 129: "v"}, {"k": "v" * 257}, {str(number): "v" for number in range(48)}:
        with refused(INVALID, "tag"):
            queue.tag_queue(Tags=tags)
    assert there.tags() == {"team": "b", "é" * 128: "é" * 256, "empty": ""}


@in_one_protocol
def test_concurrent_changes_lose_nothing(pair: tuple[Node, Node], name: str) -> None:
    clients = [connect(node.url) for node in pair]

    def create_and_use(number: int) -> None:
        queue = Queue.create(clients[number % 2], name, VisibilityTimeout=77)
        queue.send(str(number))
        queue.tag_queue(Tags={str(number): "set"})

    with ThreadPoolExecutor(12) as pool:
        list(pool.map(create_and_use, range(12)))
    queue = Queue(clients[0], name)
    assert queue.tags() == {str(number): "set" for number in range(12)}
    queue.settles_at(12)


def test_creating_finding_and_deleting(sqs: Any, name: str) -> None:
    longest = [name.ljust(80, "_"), name.ljust(75, "Z") + ".fifo"]
    queues = [Queue.create(sqs, one, DelaySeconds=3) for one in sorted([name, f"{name}A", f"{name}a", *longest])]
    for bad in name.ljust(81, "_"), f"{name}.b", f"{name} b", f"{name}é", f"-{name}", f"{name}.fifo":
        with refused(INVALID, "QueueName"):
            sqs.create_queue(QueueName=bad)
    with refused(INVALID, "QueueName"):
        Queue.create(sqs, f"{name}-plain", FifoQueue=True)
    assert Queue.create(sqs, name).attributes("DelaySeconds") == {"DelaySeconds": "3"}
    with refused("QueueAlreadyExists", "DelaySeconds"):
        Queue.create(sqs, name, DelaySeconds=4)

    urls = [queue.url for queue in queues]
    assert sqs.get_queue_url(QueueName=name)["QueueUrl"] == urls[0]
    assert sqs.list_queues(QueueNamePrefix=name)["QueueUrls"] == urls
    pages = sqs.get_paginator("list_queues").paginate(QueueNamePrefix=name, PaginationConfig={"PageSize": 2})
    assert [page["QueueUrls"] for page in pages] == [urls[:2], urls[2:4], urls[4:]]
    queues[0].send("old")
    for queue in queues:
        queue.delete_queue()
    assert "QueueUrls" not in sqs.list_queues(QueueNamePrefix=name)
    with refused(NO_QUEUE):
        queues[0].send("late")
    again = Queue.create(sqs, name)
    again.send("new")
    assert again.take()[0]["Body"] == "new"
    again.settles_at(0, hidden=1)


def test_a_url_has_the_callers_host_and_only_its_name_counts(node: Node, sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name)
    for headers, site in [
        ({"Host": "queues.example:8443", "X-Forwarded-Proto": "https"}, "https://queues.example:8443"),
        ({"Host": "[::1]:99"}, "http://[::1]:99"),
        ({"Host": "no<host>"}, node.url),
    ]:
        call = raw.request(node.url, "GetQueueUrl", QueueName=name)
        for header, value in headers.items():
            call.headers[header] = value
        assert f"{site}/000000000000/{name}" in raw.send(call).text
    for url in name, f"{node.url}/123456789012/{name}":
        sqs.send_message(QueueUrl=url, MessageBody="by parameter")
    raw.HTTP.get(queue.url, params={"Action": "SendMessage", "MessageBody": "by path"}).raise_for_status()
    queue.settles_at(3)


def test_permissions_edit_the_policy(sqs: Any, name: str) -> None:
    queue = Queue.create(sqs, name)
    queue.add_permission(Label="senders", AWSAccountIds=["111122223333"], Actions=["SendMessage", "GetQueueUrl"])
    assert json.loads(queue.attributes()["Policy"])["Statement"] == [
        {
            "Sid": "senders",
            "Effect": "Allow",
            "Principal": {"AWS": "arn:aws:iam::111122223333:root"},
            "Action": ["SQS:SendMessage", "SQS:GetQueueUrl"],
            "Resource": queue.arn,
        }
    ]
    with refused(INVALID, "senders"):
        queue.add_permission(Label="senders", AWSAccountIds=["111122223333"], Actions=["SendMessage"])
    queue.remove_permission(Label="senders")
    assert "Policy" not in queue.attributes()
    with refused(INVALID, "senders"):
        queue.remove_permission(Label="senders")


@pytest.mark.parametrize(
    ("attributes", "code", "saying"),
    [
        ({"KmsMasterKeyId": "alias/aws/sqs"}, "InvalidAttributeValue", "does not encrypt"),
        ({"SqsManagedSseEnabled": True}, "InvalidAttributeValue", "does not encrypt"),
        ({"Policy": {"Statement": [{"Effect": "Allow"}, {"Effect": "Deny"}]}}, "InvalidAttributeValue", "enforce"),
        ({"ContentBasedDeduplication": True}, "InvalidAttributeName", "ContentBasedDeduplication"),
        ({"QueueArn": "mine"}, "InvalidAttributeName", "QueueArn"),
    ],
)
def test_what_would_not_hold_is_refused(
    sqs: Any, name: str, attributes: dict[str, Any], code: str, saying: str
) -> None:
    with refused(code, saying):
        Queue.create(sqs, name, **attributes)
    with refused(NO_QUEUE):
        sqs.get_queue_url(QueueName=name)
    queue = Queue.create(sqs, name)
    before = queue.attributes()
    with refused(code, saying):
        queue.set(DelaySeconds=9, **attributes)
    assert queue.attributes() == before


def test_numbers_are_taken_as_tools_write_them_or_refused_with_the_cause(sqs: Any, name: str) -> None:
    dead = Queue.create(sqs, f"{name}-dead")
    policy = dead.as_target() | {"maxReceiveCount": 5.0}
    queue = Queue.create(sqs, name, VisibilityTimeout="30.0", DelaySeconds=" 7\n", RedrivePolicy=policy)
    assert queue.attributes("VisibilityTimeout", "DelaySeconds") == {"VisibilityTimeout": "30", "DelaySeconds": "7"}
    assert queue.poll(WaitTimeSeconds=0.0, VisibilityTimeout=30.0) == []
    for wrong in "1.5", "30s", "-1", "NaN", "":
        with refused("InvalidAttributeValue", f'not "{wrong}"'):
            queue.set(VisibilityTimeout=wrong)
    for attribute, cause in ("FifoQueue", "Only a FIFO queue"), ("QueueArn", "only be read"):
        with refused("InvalidAttributeName", cause):
            queue.set(**{attribute: "false"})
    for change, cause in ({"maxReceiveCount": 0}, 'not "0"'), ({"MaxReceiveCount": 1}, 'not "MaxReceiveCount"'):
        with refused(INVALID, cause):
            queue.set(RedrivePolicy=policy | change)
    with refused(INVALID, "so FifoQueue must be true"):
        sqs.create_queue(QueueName=f"{name}.fifo")
