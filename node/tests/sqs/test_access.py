"""Signed calls."""

from nodes import Node
from queues import add_user, connect


def test_a_signed_call(secure: Node, name: str) -> None:
    connect(f"http://127.0.0.1:{secure.http_port}", add_user(secure, name, "admin")).create_queue(QueueName=name)
