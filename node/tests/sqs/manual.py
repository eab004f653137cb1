"""The lines of the manual's pages, and the environment in which other people's clients run."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from nodes import PATIENCE_S, ROOT, Node
from queues import ANY_KEY, REGION, Key

PAGE = ROOT / "node/docs/guides/sqs.md"
PAGE_ADDRESS = "127.0.0.1:7422"


def blocks(heading: str, language: str, node: Node) -> list[str]:
    """The blocks of code below a heading, with the node's address in place of the page's."""
    section = re.split(r"^#+ ", PAGE.read_text().split(f"# {heading}\n", 1)[1], flags=re.MULTILINE)[0]
    found = re.findall(rf"^```{language}\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    assert found, f"the page has no {language} below {heading}"
    return [block.replace(PAGE_ADDRESS, f"127.0.0.1:{node.http_port}") for block in found]


def environment(node: Node, home: Path, key: Key = ANY_KEY) -> dict[str, str]:
    """Nothing in it leads anywhere but to the node."""
    return {
        "PATH": os.environ["PATH"],
        "HOME": str(home),
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{node.http_port}",
        "AWS_REGION": REGION,
        "AWS_DEFAULT_REGION": REGION,
        "AWS_ACCESS_KEY_ID": key[0],
        "AWS_SECRET_ACCESS_KEY": key[1],
        "AWS_EC2_METADATA_DISABLED": "true",
    }


@contextmanager
def started(*command: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """A program that ends with the block, also if the test run is killed."""
    process = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command], **options)
    try:
        yield process
    finally:
        process.kill()
        process.wait(PATIENCE_S)
