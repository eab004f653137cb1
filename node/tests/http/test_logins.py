"""Users, and Basic and bearer logins over TLS."""

import asyncio
import base64
import json
from contextlib import closing, suppress
from pathlib import Path

from contract import refusal
from nodes import PASSWORD, PATIENCE_S, Node


def test_a_user_with_a_password(secure: Node, name: str) -> None:
    topic, user = secure.create(name), f"/v1/users/{name}"
    secure.add_user(name, "produce", "t-*")
    assert secure.get(user) in secure.get("/v1/users")
    with secure.client(auth=(name, PASSWORD)) as http:
        assert http.post(f"{topic}/produce", content="a").status_code == 202
        assert refusal(http.get(f"{topic}/consume")) == (403, "missingGrant")
        grants = [{"action": "consume", "patterns": [name]}]
        assert secure.http.put(f"{user}/grants", json={"grants": grants}).json()["grants"] == grants
        assert http.get(f"{topic}/consume?wait=30s").json()["payload"] == "a"
        change = {"new_password": "another password"}
        assert http.put(f"{user}/password", json=change).status_code == 401
        assert http.put(f"{user}/password", json={**change, "current_password": PASSWORD}).status_code == 204
        assert http.get(topic).status_code == 401
        http.auth = (name, change["new_password"])
        assert http.get(topic).status_code == 200
        assert secure.http.delete(user).status_code == 204
        assert http.get(topic).status_code == 401
    assert refusal(secure.http.get(user)) == (404, "unknownUser")


def test_a_quota_of_partitions(secure: Node, name: str) -> None:
    secure.add_user(name, "admin", f"{name}*")
    secure.http.put(f"/v1/users/{name}/quota", json={"partitions": 2}).raise_for_status()
    with secure.client(auth=(name, PASSWORD)) as http:
        assert "quota" in http.post("/v1/topics", json={"name": name, "partitions": 3}).json()["error"]["message"]
        assert http.post("/v1/topics", json={"name": name, "partitions": 2}).status_code == 201


def test_a_token_with_curl(secure: Node, name: str) -> None:
    user = {"username": name, "token": True, "grants": [{"action": "admin"}]}
    token = secure.http.post("/v1/users", json=user).json()["token"]
    for login in ("-H", f"Authorization: Bearer {token}"), ("-u", f"{name}:{token}"):
        users = secure.run("curl", "-fsS", "--cacert", "certs/ca.crt", *login, f"{secure.url}/v1/users")
        assert name in users and token not in users


def test_each_request_needs_its_login(secure: Node) -> None:
    with secure.client() as http:
        assert http.get("/v1/topics", auth=("root", secure.token)).status_code == 200
        answer = http.get("/v1/topics")
        assert refusal(answer) == (401, "noLogin")
        assert answer.headers["www-authenticate"].startswith("Basic ")
        assert refusal(http.get("/v1/topics", auth=("root", secure.token + "x"))) == (401, "wrongSecret")
    assert refusal(secure.http.get(f"http://127.0.0.1:{secure.http_port}/v1/topics")) == (403, "tlsRequired")


def test_many_wrong_passwords_are_told_when_to_come_back(tmp_path: Path) -> None:
    """It has a node of its own, because the address is locked out afterwards."""
    login = base64.b64encode(f"nobody:{PASSWORD}".encode())
    request = b"GET /v1/topics HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nAuthorization: Basic %s\r\n\r\n"

    async def attempt(node: Node) -> bytes:
        # A slow node cuts off logins that have waited too long.
        with suppress(ConnectionError):
            reader, writer = await asyncio.open_connection("127.0.0.1", node.http_port, ssl=node.trust)
            with closing(writer):
                writer.write(request % login)
                return await reader.read()
        return b""

    async def first_other_than_401(node: Node) -> bytes:
        # A window of 10 s allows 64, and the burst may fall into two. httpx is too slow for a burst on busy cores.
        # A starved node may spread one over even more windows, so the burst is repeated.
        for _ in range(5):
            for call in asyncio.as_completed([attempt(node) for _ in range(2 * 64 + 1)], timeout=PATIENCE_S):
                if (answer := await call) and not answer.startswith(b"HTTP/1.1 401"):
                    return answer
        raise AssertionError("no login was held back")

    with Node(tmp_path, tls=True).running() as node:
        head, body = asyncio.run(first_other_than_401(node)).split(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 429") and b"retry-after: 10" in head.lower().splitlines()
    assert json.loads(body)["error"]["code"] == "tooManyLogins"
