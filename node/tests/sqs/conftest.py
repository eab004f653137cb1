"""The nodes that tests share: an open cluster of two, and a node that demands signed calls over plain HTTP."""

import json
import os
import uuid
from collections.abc import Iterator
from typing import Any

import pytest

# The keys, settings and proxies of whoever runs the tests stay out, also of the programs that tests start.
for variable in list(os.environ):
    if variable.startswith(("AWS_", "BOTO_")) or variable.lower().endswith("_proxy"):
        del os.environ[variable]
os.environ.update(dict.fromkeys(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"], os.devnull))
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

pytest.register_assert_rewrite("nodes", "queues", "raw")

from nodes import IS_LONG, Node, running_pair  # noqa: E402
from queues import PROTOCOL, connect  # noqa: E402

# These bring their own clients, so a second run would show nothing new.
collect_ignore = ["test_celery.py", "test_cli.py", "test_javascript.py"] if PROTOCOL == "query" else []
# Moves and restarts happen below the protocol.
collect_ignore += ["test_cluster.py"] if PROTOCOL == "query" and not IS_LONG else []
# A load balancer treats both protocols alike.
collect_ignore += ["test_balancer.py"] if PROTOCOL == "query" else []


@pytest.fixture(scope="session")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, Node]]:
    with running_pair(tmp_path_factory.mktemp("pair")) as nodes:
        yield nodes


@pytest.fixture(scope="session")
def node(pair: tuple[Node, Node]) -> Node:
    return pair[0]


@pytest.fixture(scope="session")
def sqs(node: Node) -> Any:
    return connect(node.url)


@pytest.fixture(scope="session")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Set up as behind a proxy that ends TLS. Its `narad` and `http` act as an admin."""
    node = Node(tmp_path_factory.mktemp("secure"), tls=True)
    with node.running("--tls", "optional", "--access", "required"):
        node.env |= {"NARAD_CERTS_DIR": "certs", "NARAD_AS_NODE": node.name}
        node.token = json.loads(node.narad("--json", "user", "add", "root", "admin", "--token"))["token"]
        node.http.headers["Authorization"] = f"Bearer {node.token}"
        yield node


@pytest.fixture
def name() -> str:
    return f"q-{uuid.uuid4().hex[:8]}"
