"""boto3 against a node, and what the tests do with it again and again."""

import json
import os
from typing import Any

import boto3
from botocore.config import Config

from nodes import PATIENCE_S, Node

# The runner names the protocol that the boto3 on the path must speak.
PROTOCOL = os.environ.get("NARAD_SQS_PROTOCOL", "json")
REGION = "us-east-1"
# The id and the secret of an access key.
Key = tuple[str, str]
ANY_KEY = ("any", "any")


def connect(endpoint: str, key: Key = ANY_KEY, verify: str | None = None, **config: Any) -> Any:
    """A client that leaves every check to the server and repeats no call, so that no fault is hidden."""
    options = Config(parameter_validation=False, retries={"total_max_attempts": 1}, read_timeout=PATIENCE_S, **config)
    client = boto3.client(
        "sqs",
        REGION,
        endpoint_url=endpoint,
        aws_access_key_id=key[0],
        aws_secret_access_key=key[1],
        verify=verify,
        config=options,
    )
    assert client.meta.service_model.protocol == PROTOCOL
    return client


def add_user(node: Node, name: str, *grants: str) -> Key:
    added = json.loads(node.narad("--json", "user", "add", name, *grants, "--access-key"))
    return added["access_key_id"], added["secret_access_key"]
