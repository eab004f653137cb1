"""Real nodes on loopback, and clients for them."""

import json
import os
import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self, TypeVar

import httpx

from contract import CONTRACT, lines

ROOT = Path(__file__).resolve().parents[3]
LAUNCHER = str(ROOT / "scripts/cluster.sh")
# Set by scripts/long.sh, for the full counts and second passes.
IS_LONG = os.environ.get("NARAD_LONG") == "1"
# Only a failing test waits so long.
PATIENCE_S = 60
# A node is steady (scripts/lib/steady.env), unless a test gives it one of these environments.
REAL_LATENESS = {"NARAD_STRETCH_LATENESS": "1"}
REBALANCING = {"NARAD_HOLD": ""}
QUICK_DEATHS = {
    "NARAD_CLUSTER_STEADY": "0",
    "NARAD_HEARTBEAT_MS": "200",
    "NARAD_MOVE_LEASE_MS": "2500",
    "NARAD_CLOCK_DRIFT_MS": "200",
    "NARAD_DEAD_AFTER_MS": "3000",
}
PASSWORD = "correct hörse: battery"
T = TypeVar("T")


def until(look: Callable[[], T]) -> T:
    deadline = time.monotonic() + PATIENCE_S
    while not (seen := look()):
        assert time.monotonic() < deadline, "it did not happen"
        time.sleep(0.05)
    return seen


def ndjson(values: Iterable[Any]) -> str:
    return "".join(json.dumps(value) + "\n" for value in values)


def is_settled(topic: Any) -> bool:
    """The conditions of support/settled.rs. A record is *spent* until its dead letter is stored."""
    partitions = topic["partitions"]
    return topic["undispatched"] == 0 and all(
        one["known"] and one["target"] == "" and one["spent"] == 0 for one in partitions
    )


class Node:
    def __init__(self, directory: Path, name: str = "n1", tls: bool = False, env: dict[str, str] | None = None) -> None:
        self.name, self.directory, self.tls = name, directory / name, tls
        self.address, http = subprocess.check_output([LAUNCHER, "new", self.directory], text=True).split()
        self.url, self.http_port = f"{'https' if tls else 'http'}://{http}", int(http.split(":")[1])
        # The contexts and proxies of whoever runs the tests stay out.
        self.env = {"PATH": os.environ["PATH"], "HOME": str(self.directory), "NARAD_SERVER": self.address}
        self.env |= {"NARAD_CLUSTER_STEADY": "1"} | (env or {})
        self.token = ""
        self.trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if tls:
            self.narad("cert", "ca")
            self.narad("cert", "node", name)
            self.trust.load_verify_locations(self.directory / "certs/ca.crt")
        self.http = self.client()

    def client(self, prefix: str = "", **options: Any) -> httpx.Client:
        options.setdefault("event_hooks", {"response": [CONTRACT.check]})
        return httpx.Client(
            base_url=self.url + prefix, verify=self.trust, timeout=PATIENCE_S, trust_env=False, **options
        )

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.http_port), PATIENCE_S)

    def run(self, *command: str) -> str:
        return subprocess.check_output(command, cwd=self.directory, env=self.env, text=True, timeout=PATIENCE_S)

    def narad(self, *args: str) -> str:
        return self.run(os.environ["NARAD"], *args)

    @contextmanager
    def running(self, *args: str) -> Iterator[Self]:
        args += () if "--join" in args else ("--peers", f"{self.name}={self.address}")
        # With setpriv, a test run that is killed leaves no node behind.
        command = ["setpriv", "--pdeathsig", "KILL", LAUNCHER, "serve", self.directory, *args]
        self.process = subprocess.Popen(command, cwd=self.directory, env=self.env | {"NARAD": os.environ["NARAD"]})
        try:
            subprocess.check_call([LAUNCHER, "ready", self.directory, str(self.process.pid)], env=self.env)
            if not CONTRACT.document:
                with self.client(event_hooks={}) as unchecked:
                    CONTRACT.document = unchecked.get("/v1/openapi.json").raise_for_status().json()
            yield self
        finally:
            self.process.kill()
            self.process.wait(PATIENCE_S)
        assert "panicked" not in self.log()

    def pause(self) -> None:
        """Returns once all threads stand. On a busy machine, they answer for a while after the signal."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def get(self, path: str, **query: Any) -> Any:
        return self.http.get(path, params=query).raise_for_status().json()

    def wait_settled(self, *topics: str) -> None:
        """Waits until these topics have no record in an ingress WAL, no move, and no dead letter to store.

        Other tests share the node, so their topics do not count. Name a topic before its dead-letter topic.
        """
        for topic in topics:
            until(lambda topic=topic: is_settled(self.get(topic)))

    def create(self, name: str, partitions: int = 1, **settings: Any) -> str:
        """Returns the topic's path, once its partitions are open."""
        answer = self.http.post("/v1/topics", json={"name": name, "partitions": partitions, **settings})
        assert answer.status_code == 201, answer.text
        path = f"/v1/topics/{name}"
        self.wait_settled(path)
        return path

    def stored(self, topic: str) -> int:
        """Counts also the records that are on their way, by waiting for them."""
        self.wait_settled(topic)
        return sum(one["hwm"] for one in self.get(topic)["partitions"])

    def fill(self, topic: str, records: list[Any], **query: Any) -> None:
        """Returns once the records have reached their partitions."""
        answer = self.http.post(f"{topic}/records", params=query, content=ndjson(records))
        assert answer.status_code == 200, answer.text
        assert len(lines(answer)) == len(records)
        self.wait_settled(topic)

    def read(self, topic: str, partition: int = 0) -> list[Any]:
        return lines(self.http.get(f"{topic}/records", params={"partition": partition, "max": 10_000}))

    def add_user(self, name: str, action: str, *patterns: str) -> None:
        user = {"username": name, "password": PASSWORD, "grants": [{"action": action, "patterns": patterns}]}
        assert self.http.post("/v1/users", json=user).status_code == 201


@contextmanager
def running_pair(directory: Path, *args: str) -> Iterator[tuple[Node, Node]]:
    """A cluster of two. `args` are for its first node."""
    first, second = Node(directory), Node(directory, "n2")
    with first.running(*args), second.running("--join", first.address):
        yield first, second
