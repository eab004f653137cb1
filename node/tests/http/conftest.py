"""The nodes that tests share: an open cluster of two, one node alone, and one with TLS and logins."""

import json
import shutil
import uuid
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect, sync_playwright

pytest.register_assert_rewrite("contract", "nodes", "pages")

from nodes import PATIENCE_S, Node, running_pair  # noqa: E402


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in [item for item in items if item.name == "test_every_route_has_succeeded"]:
        items.remove(item)
        if not (config.option.keyword or config.option.file_or_dir):
            items.append(item)


@pytest.fixture(scope="session")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, Node]]:
    with running_pair(tmp_path_factory.mktemp("pair")) as nodes:
        yield nodes


@pytest.fixture
def node(pair: tuple[Node, Node]) -> Node:
    return pair[0]


@pytest.fixture(scope="session")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """For the page, and for tests that need to know the cluster's members."""
    with Node(tmp_path_factory.mktemp("alone")).running() as node:
        yield node


@pytest.fixture(scope="session")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("secure"), tls=True).running() as node:
        added = node.narad(*"--json --certs-dir certs --as-node n1 user add root admin --token".split())
        node.token = json.loads(added)["token"]
        node.http.headers["Authorization"] = f"Bearer {node.token}"
        yield node


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    expect.set_options(timeout=PATIENCE_S * 1_000)
    args = ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    # The whole browser builds a window for each tab, which costs more than most tests.
    program = shutil.which("chromium-headless-shell")
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program, args=args)


@pytest.fixture
def name() -> str:
    return f"t-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def topic(node: Node, name: str) -> str:
    """The path of a new topic with one partition, whose leases outlast the test."""
    return node.create(name, visibility_ms=3_600_000)
