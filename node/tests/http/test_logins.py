"""Users, and Basic and bearer logins over TLS."""

import asyncio
from pathlib import Path

import httpx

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

    async def attempt(http: httpx.AsyncClient, url: str) -> httpx.Response | None:
        try:
            return await http.get(url, auth=("nobody", PASSWORD))
        except httpx.TransportError:
            # A slow node cuts off logins that have waited too long, and so does the end of this test.
            return None

    async def first_other_than_401(node: Node) -> httpx.Response:
        async with httpx.AsyncClient(
            verify=node.trust, timeout=PATIENCE_S, trust_env=False, limits=httpx.Limits()
        ) as http:
            calls: set[asyncio.Task[httpx.Response | None]] = set()
            for _ in range(400):
                calls.add(asyncio.create_task(attempt(http, f"{node.url}/v1/topics")))
                done, calls = await asyncio.wait(calls, timeout=0.01)
                for call in done:
                    if (answer := call.result()) and answer.status_code != 401:
                        for other in calls:
                            other.cancel()
                        return answer
        raise AssertionError("no login was held back")

    with Node(tmp_path, tls=True).running() as node:
        answer = asyncio.run(first_other_than_401(node))
    assert (refusal(answer), answer.headers["retry-after"]) == ((429, "tooManyLogins"), "10")
