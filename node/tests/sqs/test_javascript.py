"""The JavaScript SDK with sqs-consumer, signing its calls. The cases are in javascript/consumer.js."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from manual import blocks, environment, started
from nodes import PATIENCE_S, Node, until
from queues import Key, add_user, connect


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


def test_the_lines_of_the_manual(secure: Node, project: Path, key: Key) -> None:
    env, said = environment(secure, project, key), project / "said"
    sqs = connect(env["AWS_ENDPOINT_URL"], key)
    sqs.send_message(QueueUrl=sqs.create_queue(QueueName="mails")["QueueUrl"], MessageBody="ann@example.org")
    (project / "manual.js").write_text(*blocks("Clients", "js", secure))
    with said.open("w") as output, started("node", "manual.js", cwd=project, env=env, stdout=output):
        until(lambda: any(one["frontier"] for one in secure.get("/v1/topics/mails")["partitions"]))
    assert said.read_text() == "ann@example.org\n"
