"""The JavaScript SDK with sqs-consumer, signing its calls (javascript/consumer.js), and the manual's JavaScript."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from manual import blocks, environment, started
from nodes import PATIENCE_S, Node, until
from queues import Key, add_user, connect

# Shorter than the slow job of javascript/mail.js.
LEASE_S = 3


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the sources beside the packages that the runner has installed."""
    directory = tmp_path_factory.mktemp("javascript")
    shutil.copytree(Path(__file__).parent / "javascript", directory, dirs_exist_ok=True)
    (directory / "node_modules").symlink_to(os.environ["NARAD_NODE_MODULES"])
    return directory


@pytest.fixture(scope="module")
def key(secure: Node) -> Key:
    return add_user(secure, "javascript", "create:*", "produce:*", "consume:*")


@pytest.mark.parametrize("case", ["single", "batch", "heartbeat", "dead_letter", "fifo"])
def test_sqs_consumer(secure: Node, project: Path, key: Key, name: str, case: str) -> None:
    env = environment(secure, project, key)
    subprocess.run(["node", "consumer.js", case, name], cwd=project, env=env, check=True, timeout=3 * PATIENCE_S)


def hurried(example: str) -> str:
    """With a tenth of its lease and of the time between extensions."""
    for slow, quick in (": 30,", f": {LEASE_S},"), (": 5,", ": 0.5,"):
        example = example.replace(slow, quick)
    return example


@contextmanager
def two_workers(example: str, project: Path, env: dict[str, str], name: str) -> Iterator[Path]:
    """Yields the file in which they note each job that they start. The idle one would get a lease that ran out."""
    program, said = project / f"{name}.js", project / name
    program.write_text(hurried(example))
    with said.open("a") as output, ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(started("node", str(program), cwd=project, env=env, stdout=output))
        yield said


def is_acked(node: Node, count: int) -> bool:
    return sum(one["frontier"] for one in node.get("/v1/topics/mails")["partitions"]) == count


def test_the_manuals_consumer_runs_a_long_job_once(secure: Node, project: Path, key: Key, name: str) -> None:
    env = environment(secure, project, key)
    sqs = connect(env["AWS_ENDPOINT_URL"], key)
    url = sqs.create_queue(QueueName="mails", Attributes={"VisibilityTimeout": str(LEASE_S)})["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="slow")
    with two_workers(*blocks("Clients", "js", secure), project, env, name) as said:
        until(lambda: is_acked(secure, 1) or said.read_text().count("slow") > 1)
    assert said.read_text() == "slow\n"
