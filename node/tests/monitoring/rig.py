"""Nodes and a Prometheus on loopback. The arguments are the program and a directory."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

NARAD, RUN = sys.argv[1], Path(sys.argv[2])
ROOT = Path(__file__).resolve().parents[3]
LAUNCHER = str(ROOT / "scripts/cluster.sh")
RULES = (ROOT / "node/package/alerts.yml").read_text()
# Neither the caller's variables nor a saved context apply.
ENV = {"PATH": os.environ["PATH"], "HOME": str(RUN), "NARAD": NARAD}
# Far beyond what a busy machine needs.
PATIENCE_SECONDS = 90
# With shorter times, busy cores cause elections and deaths that no step has asked for.
SETTINGS = """--election-min-ms 3s --election-max-ms 5s --dead-after-ms 8s
    --segment-bytes 1MiB --scrub-every-ms 1s --disk-hung-after-ms 3s
    --wal-cap-bytes 64MiB"""
PROMETHEUS_CONFIG = """\
global: {{scrape_interval: 1s, evaluation_interval: 500ms}}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: narad
    static_configs:
      - targets: {cluster}
  - job_name: narad-tls
    static_configs:
      - targets: {secured}
"""


def wait_for(what: str, done: Callable[[], object]) -> None:
    until = time.monotonic() + PATIENCE_SECONDS
    while not done():
        assert time.monotonic() < until, f"waited in vain: {what}"
        time.sleep(0.2)


def narad(command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        [NARAD, *command.split()],
        cwd=RUN,
        env=ENV,
        input="",
        capture_output=True,
        text=True,
        errors="replace",
        timeout=PATIENCE_SECONDS,
    )
    assert not check or done.returncode == 0, f"{command}: {done.stderr}"
    return done


def request(address: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
    with closing(HTTPConnection(address, timeout=PATIENCE_SECONDS)) as connection:
        connection.request("POST" if body else "GET", path, body)
        answer = connection.getresponse()
        return answer.status, answer.read()


class Server:
    started: list["Server"] = []

    def __init__(self, name: str) -> None:
        self.name = name
        made = subprocess.check_output([LAUNCHER, "new", RUN / name], text=True)
        self.listen, self.http = made.split()

    def spawn(self, program: str, args: str, **env: str) -> None:
        # With setpriv, a check that is killed leaves no server behind.
        command = ["setpriv", "--pdeathsig", "KILL", program, *args.split()]
        with (RUN / self.name / "log").open("a") as log:
            self.process = subprocess.Popen(command, cwd=RUN, env=ENV | env, stderr=log)
        self.started.append(self)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_SECONDS)


class Node(Server):
    login = ""

    def start(self, founders: list["Node"]) -> None:
        peers = ",".join(f"{node.name}={node.listen}" for node in founders)
        args = f"serve {self.name} --peers {peers} {SETTINGS}"
        self.spawn(LAUNCHER, args, NARAD_CLOCK_FILE=f"{self.name}.clock")

    def wait_ready(self) -> None:
        command = [LAUNCHER, "ready", self.name, str(self.process.pid)]
        subprocess.check_call(command, cwd=RUN, env=ENV)

    def ask(self, command: str) -> str:
        return narad(f"{command} --server {self.listen} {self.login}").stdout

    def attempt(self, command: str) -> bool:
        command += f" --server {self.listen} {self.login}"
        return narad(command, check=False).returncode == 0


class Prometheus(Server):
    def start(self, cluster: list[Node], secured: Node) -> None:
        rules = re.sub(r"for: \w+", "for: 1s", RULES)
        # Restarts keep their window, since a busy machine may take long over each.
        rules = re.sub(r"15m(?!\]\) > 3)", "20s", rules).replace("[5m]", "[6s]")
        # Ages are written as minutes times 60.
        (RUN / "alerts.yml").write_text(re.sub(r"> \d+ \* (60|1000)\b", "> 2", rules))
        # The secure job has the manual's own lines, which name these two files.
        page = (ROOT / "node/docs/reference/monitoring.md").read_text()
        [login] = re.findall(r"```yaml\n( +scheme: https\n.*?)```", page, re.S)
        (RUN / "ca.crt").symlink_to("certs/ca.crt")
        (RUN / "narad.token").write_text("none-yet")
        config = PROMETHEUS_CONFIG.format(
            cluster=json.dumps([node.http for node in cluster]),
            secured=json.dumps([secured.http]),
        )
        (RUN / "prometheus.yml").write_text(config + login)
        self.spawn(
            "prometheus",
            "--config.file=prometheus.yml --storage.tsdb.path=tsdb "
            f"--web.listen-address={self.http}",
        )

    def get(self, path: str, **query: str) -> Any:
        """The answer's data, or None while Prometheus starts."""
        try:
            status, body = request(self.http, f"/api/v1/{path}?{urlencode(query)}")
        except ConnectionRefusedError:
            return None
        assert status in (200, 503), (query, body)
        return json.loads(body)["data"] if status == 200 else None

    def query(self, expr: str) -> Any:
        data = self.get("query", query=expr)
        return data and data["result"]

    def sees(self, expr: str) -> None:
        wait_for(expr, lambda: self.query(expr))
