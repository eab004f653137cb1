"""The manual's own lines, with Debian's AWS command line and with boto3."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from manual import blocks, environment
from nodes import IS_LONG, PATIENCE_S, Node, until

# Each call of the command line takes a second of CPU.
SCRIPT_PATIENCE_S = 10 * PATIENCE_S
long = pytest.mark.skipif(not IS_LONG, reason="the command line runs with NARAD_LONG=1")


def shell(script: str, node: Node, home: Path, **variables: str) -> str:
    # Debian's release does not read AWS_ENDPOINT_URL, so a call without the option would leave the machine.
    assert not re.search(r'\baws (?!sqs --endpoint-url "\$AWS_ENDPOINT_URL")', script)
    (home / "narad").symlink_to(os.environ["NARAD"])
    env = environment(node, home) | {"PATH": f"{home}:/usr/bin:/bin", "NARAD_SERVER": node.address} | variables
    command = ["bash", "-euo", "pipefail", "-c", script]
    return subprocess.check_output(command, cwd=home, env=env, text=True, timeout=SCRIPT_PATIENCE_S)


@long
def test_the_lines_for_the_shell(node: Node, tmp_path: Path) -> None:
    headings = "SQS", "FIFO queues", "Dead letters and move tasks"
    said = shell("".join(block for heading in headings for block in blocks(heading, "sh", node)), node, tmp_path)
    assert "open\tclose\n" in said
    settings = node.get("/v1/topics/mails")["settings"]
    assert (settings["dead_letter"], settings["max_deliveries"]) == ("failed", 3)
    until(lambda: sum(one["frontier"] for one in node.get("/v1/topics/mails")["partitions"]) == 1)


@long
def test_the_printed_key_signs_over_tls(secure: Node, tmp_path: Path) -> None:
    (tmp_path / "certs").symlink_to(secure.directory / "certs")
    [define] = [line for line in blocks("SQS", "sh", secure)[0].splitlines() if line.startswith("sqs()")]
    calls = "sqs create-queue --queue-name mails-signed; sqs create-queue --queue-name other 2>&1 || true"
    script = "\n".join([define, *blocks("Logins", "sh", secure), calls])
    admin = {"NARAD_CERTS_DIR": "certs", "NARAD_AS_NODE": secure.name}
    said = shell(script, secure, tmp_path, AWS_ENDPOINT_URL=secure.url, **admin)
    assert f"{secure.url}/000000000000/mails-signed\n" in said
    assert "AccessDenied" in said


def test_the_lines_for_boto3(node: Node, tmp_path: Path) -> None:
    [lines] = [block for block in blocks("Clients", "python", node) if "boto3" in block]
    said = subprocess.check_output([sys.executable, "-c", lines], env=environment(node, tmp_path), timeout=PATIENCE_S)
    assert said == b"yearly\n"
