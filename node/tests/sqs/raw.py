"""Calls that boto3 cannot make: those that are altered, and the move tasks, which the old one does not know."""

import json
from typing import Any
from urllib.parse import urlencode
from xml.etree import ElementTree

import httpx
from botocore import xform_name
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from nodes import PATIENCE_S, until
from queues import ANY_KEY, PROTOCOL, REGION, Key, Queue

XML = {"": "http://queue.amazonaws.com/doc/2012-11-05/"}
# Made once, since that takes longer than a call. It keeps no connection.
HTTP = httpx.Client(timeout=PATIENCE_S, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))


def request(url: str, action: str, **params: Any) -> AWSRequest:
    """An unsigned call in this run's protocol. Its parameters are texts and numbers."""
    if PROTOCOL == "json":
        headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{action}"}
        return AWSRequest("POST", url, headers, json.dumps(params).encode())
    form = urlencode({"Action": action, "Version": "2012-11-05", **params})
    return AWSRequest("POST", url, {"Content-Type": "application/x-www-form-urlencoded"}, form.encode())


def signed(call: AWSRequest, key: Key, signer: Any = SigV4Auth) -> AWSRequest:
    signer(Credentials(*key), "sqs", REGION).add_auth(call)
    return call


def send(call: AWSRequest) -> httpx.Response:
    return HTTP.request(call.method, call.url, headers=dict(call.headers), content=call.data or None)


def outcome(answer: httpx.Response) -> tuple[int, str]:
    if answer.is_success:
        return answer.status_code, ""
    if "json" in answer.headers["content-type"]:
        return answer.status_code, answer.headers["x-amzn-query-error"].split(";")[0]
    return answer.status_code, ElementTree.fromstring(answer.content).findtext("Error/Code", "", XML)


def fields(element: Any) -> dict[str, Any]:
    values = {one.tag.split("}")[1]: one.text for one in element if one.text}
    return {name: int(value) if value.isdigit() else value for name, value in values.items()}


class Tasks:
    """The move tasks of a dead-letter queue."""

    def __init__(self, source: Queue, key: Key = ANY_KEY) -> None:
        self.source, self.key = source, key

    def call(self, action: str, **params: Any) -> dict[str, Any]:
        if PROTOCOL == "json":
            return getattr(self.source.sqs, xform_name(action))(**params)
        answer = send(signed(request(self.source.sqs.meta.endpoint_url, action, **params), self.key))
        root = ElementTree.fromstring(answer.content)
        if answer.is_error:
            metadata = {"HTTPStatusCode": answer.status_code}
            raise ClientError({"Error": fields(root.find("Error", XML)), "ResponseMetadata": metadata}, action)
        [result] = root.findall(f"{action}Result", XML)
        return fields(result) | {"Results": [fields(one) for one in result.findall(f"{action}ResultEntry", XML)]}

    def start(self, **params: Any) -> str:
        return self.call("StartMessageMoveTask", SourceArn=self.source.arn, **params)["TaskHandle"]

    def cancel(self, handle: str) -> int:
        return self.call("CancelMessageMoveTask", TaskHandle=handle)["ApproximateNumberOfMessagesMoved"]

    def listed(self, **params: Any) -> list[dict[str, Any]]:
        return self.call("ListMessageMoveTasks", SourceArn=self.source.arn, **params).get("Results", [])

    def reaches(self, status: str, moved: int) -> dict[str, Any]:
        wanted = {"Status": status, "ApproximateNumberOfMessagesMoved": moved}
        return until(lambda: [task for task in self.listed() if task.items() >= wanted.items()])[0]
