"""The manual's configuration of HAProxy, in front of real nodes."""

import csv
import re
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from manual import started
from nodes import PATIENCE_S, ROOT, Node, until
from queues import Queue, add_user, bodies, connect

PAGE = (ROOT / "node/docs/reference/http.md").read_text()
[CONFIG] = re.findall(r"^```haproxy\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
# The columns of HAProxy's statistics that count a server's requests.
OPEN = "scur"
TOTAL = "stot"


class Balancer:
    def __init__(self, directory: Path) -> None:
        self.port = int(subprocess.check_output([ROOT / "scripts/lib/ports.sh", directory]))
        self.url = f"http://127.0.0.1:{self.port}"
        self.file = directory / "haproxy.cfg"

    @contextmanager
    def running(self, config: str, nodes: list[Node]) -> Iterator[None]:
        """Changes the addresses and the checks' patience, and adds a page of statistics."""
        # A busy machine can stall a healthy node for a second or two.
        config = config.replace("fall 2", "fall 8")
        ports = {9: self.port} | {number: node.http_port for number, node in enumerate(nodes, 1)}
        config, replaced = re.subn(r"10\.0\.0\.(\d):7422", lambda found: f"127.0.0.1:{ports[int(found[1])]}", config)
        assert replaced == len(re.findall(r"^ *(bind|server) ", config, re.MULTILINE))
        self.file.write_text(f"{config}\nfrontend stats\n  bind 127.0.0.1:{self.port + 1}\n  stats uri /\n")

        with started("haproxy", "-f", str(self.file)):
            until(lambda: self.states("healthy") == ["UP", "UP", "UP"])
            yield

    def servers(self, backend: str) -> list[dict[str, str]]:
        try:
            page = httpx.get(f"http://127.0.0.1:{self.port + 1}/;csv", trust_env=False, verify=False).text
        except httpx.TransportError:
            return []

        rows = csv.DictReader(page.splitlines())
        return [row for row in rows if row["# pxname"] == backend and row["svname"] != "BACKEND"]

    def states(self, backend: str) -> list[str]:
        return [server["status"] for server in self.servers(backend)]

    def counts(self, column: str) -> list[int]:
        return [int(server[column]) for server in self.servers("healthy")]


def post(url: str, body: str = "") -> int | None:
    """The status, unless the connection is cut."""
    with suppress(httpx.RemoteProtocolError, httpx.ReadError):
        answer = httpx.post(url, content=body, timeout=PATIENCE_S, trust_env=False, verify=False)
        return answer.status_code
    return None


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    """Three nodes. The first leads, and owns the topics `jobs` and `quiet`."""
    first, *others = (Node(tmp_path, name) for name in ("n1", "n2", "n3"))
    with ExitStack() as stack:
        stack.enter_context(first.running())
        first.create("jobs")
        first.create("quiet")
        # A partition's first record needs a majority.
        check_all_interfaces(first.url)

        for node in others:
            stack.enter_context(node.running("--join", first.address))
        yield [first, *others]


@pytest.fixture
def balancer(nodes: list[Node], tmp_path: Path) -> Iterator[Balancer]:
    balancer = Balancer(tmp_path)
    with balancer.running(CONFIG, nodes):
        yield balancer


def test_a_paused_node_is_out_until_it_resumes(nodes: list[Node], balancer: Balancer) -> None:
    with ThreadPoolExecutor(3) as pool:
        polls = [pool.submit(post, f"{balancer.url}/v1/topics/quiet/leases?max=1&wait=60s") for _ in nodes]
        until(lambda: balancer.counts(TOTAL) == [1, 1, 1])

        nodes[2].pause()
        until(lambda: balancer.states("healthy") == ["UP", "UP", "DOWN"])
        check_all_interfaces(balancer.url)

        # The paused node's poll is cut, and the two others still wait.
        until(lambda: balancer.counts(OPEN) == [1, 1, 0])
        nodes[0].fill("/v1/topics/quiet", [{"payload": "wake"}] * 3)
        assert [poll.result() for poll in polls].count(200) == 2

    nodes[2].process.send_signal(signal.SIGCONT)
    until(lambda: balancer.states("healthy") == ["UP", "UP", "UP"])


def test_no_produce_is_replayed_and_the_last_survivor_stays(nodes: list[Node], balancer: Balancer) -> None:
    first, second, third = nodes
    spread = first.create("spread", partitions=9)

    # A node dies with a produce unanswered, which only a replay could save.
    with ThreadPoolExecutor(3) as pool:
        third.pause()
        answers = [pool.submit(post, f"{balancer.url}/v1/topics/quiet/produce", "once") for _ in nodes]
        until(lambda: sum(balancer.counts(TOTAL)) == 3 and any(answer.done() for answer in answers))
        third.process.kill()
        assert [answer.result() for answer in answers].count(202) == 3 - balancer.counts(TOTAL)[2]

    def are_all_out() -> bool:
        # A node misses only the peers that it calls.
        first.http.get(f"{spread}/consume")
        return balancer.states("healthy") == ["DOWN", "DOWN", "DOWN"]

    second.process.kill()
    until(are_all_out)
    until(lambda: balancer.states("last_resort") == ["UP", "DOWN", "DOWN"])
    check_all_interfaces(balancer.url)


def check_all_interfaces(url: str) -> None:
    queue = Queue(connect(url), "jobs")
    assert post(f"{url}/v1/topics/jobs/produce", "http") == 202
    assert post(f"{url}/go/v1/topics/jobs/produce", "go") == 202
    queue.send("sqs")

    taken = queue.take(3)
    assert sorted(bodies(taken)) == ["go", "http", "sqs"]
    queue.delete(*taken)


def test_signed_calls_pass_with_tls_on_both_sides(secure: Node, tmp_path: Path, name: str) -> None:
    certs = secure.directory / "certs"
    (tmp_path / "ca.crt").write_text((certs / "ca.crt").read_text())
    (tmp_path / "narad.pem").write_text((certs / "node.n1.crt").read_text() + (certs / "node.n1.key").read_text())

    config = CONFIG
    for words, keyword in re.findall(r"`(ssl [^`]+)`\sto\s`([^`]+)`", PAGE):
        config = re.sub(rf"  {keyword} .*", rf"\g<0> {words}", config)
    config = config.replace("/etc/haproxy/", f"'{tmp_path}'/")

    balancer = Balancer(tmp_path)
    key = add_user(secure, name, "admin")
    with balancer.running(config, [secure] * 3):
        sqs = connect(f"https://127.0.0.1:{balancer.port}", key, str(certs / "ca.crt"))
        queue = Queue.create(sqs, name)
        queue.send("secret")
        assert bodies(queue.take()) == ["secret"]
