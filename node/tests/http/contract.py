"""Holds every response against the OpenAPI document, and notes which routes have succeeded."""

import json
import re
from typing import Any

import httpx
from jsonschema import Draft202012Validator


def lines(response: httpx.Response) -> list[Any]:
    response.raise_for_status()
    return [json.loads(line) for line in response.content.splitlines()]


def refusal(response: httpx.Response) -> tuple[int, str]:
    assert response.is_error, response.text
    return response.status_code, response.json()["error"]["code"]


class Contract:
    def __init__(self) -> None:
        self.document: dict[str, Any] = {}
        self.succeeded: set[tuple[str, str]] = set()

    def routes(self) -> set[tuple[str, str]]:
        return {
            (method, path) for path, item in self.document["paths"].items() for method in item if method != "parameters"
        }

    def validate(self, schema: Any, value: Any) -> None:
        Draft202012Validator({"allOf": [schema], "components": self.document["components"]}).validate(value)

    def check(self, response: httpx.Response) -> None:
        response.read()
        method, path = response.request.method.lower(), response.url.path
        assert not response.is_redirect
        if response.status_code in (429, 503):
            assert int(response.headers["retry-after"]) >= 1
        if path.startswith("/go/") or method == "head":
            return
        if response.is_error:
            self.validate({"$ref": "#/components/schemas/Failure"}, response.json())
            assert all(response.json()["error"].values())
            return
        [route] = [one for one in self.document["paths"] if re.fullmatch(re.sub(r"{\w+}", "[^/]+", one), path)]
        operation = self.document["paths"][route][method]
        assert set(response.url.params) <= {one["name"] for one in operation["parameters"]}
        content = operation["responses"][str(response.status_code)]["content"]
        if not content:
            assert not response.content
        elif "*/*" not in content:
            media = response.headers["content-type"]
            # Validation is slow, and the lines of a large batch are alike.
            for value in lines(response)[:50] if media == "application/x-ndjson" else [response.json()]:
                self.validate(content[media]["schema"], value)
        self.succeeded.add((method, route))


CONTRACT = Contract()
