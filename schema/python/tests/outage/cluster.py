"""Three nodes behind relays, and the faults of n1. The test's own requests go past the relays."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import inspect
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from nodes import CLUSTER
from support import is_settled

import narad

from .network import CLIENT, HOST, HTTP_PORT_OFFSET, Network

NODES = ("n1", "n2", "n3")
HEALTHY = NODES[1:]
#: Only a failing case waits so long.
PATIENCE_S = int(os.environ.get("NARAD_OUTAGE_PATIENCE_S", 60))
#: A long wait looks less often, since the relays need the same thread.
PAUSE_MAX_S = 0.5
#: Without the login and the addresses of the other tests' cluster. The nodes are not steady either.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("NARAD_")}
#: Ends a process even if the test is killed.
WITH_THE_TEST = ["setpriv", "--pdeathsig", "KILL"]


async def until(what: str, look: Callable[[], Any], pause_s: float = 0.05) -> Any:
    """Returns the first true result of `look`. A node's refusal counts as a false one."""
    end = time.monotonic() + PATIENCE_S
    refusal = ""
    while time.monotonic() < end:
        try:
            result = look()
            if result := await result if inspect.isawaitable(result) else result:
                return result
        except OSError as error:
            refusal = f" ({error})"

        await asyncio.sleep(pause_s)
        pause_s = min(pause_s * 1.2, PAUSE_MAX_S)
    raise AssertionError(f"waited in vain for {what}{refusal}")


class Cluster:
    def __init__(self, directory: Path, flags: dict[str, str]) -> None:
        self.directory = directory
        self.network = Network()
        #: The nodes that answer the test.
        self.running = NODES
        #: A key for each of three partitions.
        self.keys: dict[int, str] = {}
        self._flags = flags
        self._processes: dict[str, subprocess.Popen] = {}
        self._ports = {node: self._claim_port() for node in NODES}
        self.relay_ports = {name: self._claim_port() for name in (*NODES, "proxy")}
        self._lock = directory / "n1/data/LOCK"

    def _claim_port(self) -> int:
        return int(subprocess.check_output([Path(CLUSTER).parent / "lib/ports.sh", self.directory]))

    async def start(self) -> None:
        await self.network.listen("proxy", self.relay_ports["proxy"], self._ports["n2"])
        for node in NODES:
            subprocess.check_output([CLUSTER, "new", self.directory / node, f"{HOST}:{self._ports[node]}"])
            await self._start_node(node)

        await until("a healthy cluster", self._is_healthy)
        await until("rebalancing to pause", lambda: self.request("n2", "POST /v1/cluster/pause"))
        self.keys = await self._find_keys()

    async def _start_node(self, node: str) -> None:
        peers = ",".join(f"{peer}={HOST}:{self.relay_ports[peer]}" for peer in NODES)
        flags = f"--peers {peers} --advertise {HOST}:{self.relay_ports[node]}"
        flags += f" {self._flags['all']} {self._flags.get(node, '')}"
        command = [*WITH_THE_TEST, CLUSTER, "serve", self.directory / node, *flags.split()]

        self._processes[node] = subprocess.Popen(command, env=ENVIRONMENT)
        self.network.pids[node] = self._processes[node].pid
        await self.network.listen(node, self.relay_ports[node], self._ports[node])

    async def _find_keys(self) -> dict[int, str]:
        """Only an ordered topic's answers always name the partition."""
        await self.create_topic("keys", {"ordered": True})
        records = [{"key": f"key{number}", "payload": "-"} for number in range(20)]

        async def try_keys() -> dict[int, str]:
            results = await self.lines("n2", "POST /v1/topics/keys/records", records)
            keys = {result.get("partition"): record["key"] for result, record in zip(results, records)}
            return keys if keys.keys() == {0, 1, 2} else {}

        return await until("a key for each partition", try_keys)

    def stop(self) -> None:
        self.network.heal()
        for process in self._processes.values():
            process.kill()
            process.wait()
        for port in self.relay_ports.values():
            self.network.refuse(port)

    def report(self) -> str:
        """The end of each node's log, since a client may wait for a cause that only a node knows."""
        logs = {node: (self.directory / node / "log").read_text(errors="replace") for node in NODES}
        return "".join(f"log of {node}:\n{log[-1_500:]}" for node, log in logs.items())

    async def request(self, node: str, call: str, body: object = None) -> str:
        """Returns the response's text, which is never empty."""

        def exchange() -> str:
            connection = http.client.HTTPConnection(HOST, self._ports[node] + HTTP_PORT_OFFSET, PATIENCE_S)
            with contextlib.closing(connection):
                connection.request(*call.split(), body and json.dumps(body))
                response = connection.getresponse()
                text = response.read().decode()

            if response.status >= 300:
                raise OSError(f"{node}, {call}: {text}")
            return text + "\n"

        return await asyncio.to_thread(exchange)

    async def lines(self, node: str, call: str, body: object = None) -> list[Any]:
        text = await self.request(node, call, body)
        return [json.loads(line) for line in text.splitlines() if line]

    async def has_metric(self, nodes: tuple[str, ...], start: str) -> list[bool]:
        return [f"\nnarad_{start}" in await self.request(node, "GET /metrics") for node in nodes]

    async def is_settled(self, topic: str) -> bool:
        async with narad.Client([f"{HOST}:{self._ports['n2']}"], credentials=narad.Credentials()) as client:
            return await is_settled(client, topic)

    async def create_topic(self, name: str, settings: dict[str, Any]) -> dict[str, int]:
        """Returns the partition of each node."""

        async def create() -> dict[str, int]:
            # The leader may not yet have heard that n1 is well, and have left it out.
            with contextlib.suppress(OSError):
                await self.request("n2", f"DELETE /v1/topics/{name}")

            (topic,) = await self.lines("n2", "POST /v1/topics", {"name": name, "partitions": 3, **settings})
            partitions = {partition["owner"]: partition["index"] for partition in topic["partitions"]}
            return partitions if len(partitions) == len(NODES) else {}

        return await until("a partition on each node", create)

    async def _is_healthy(self) -> bool:
        for node, process in self._processes.items():
            assert process.poll() is None, (self.directory / node / "log").read_text()[-2_000:]
            await self.request(node, "GET /readyz")

        return not any(await self.has_metric(NODES, "suspect_peers{"))

    # The steps of the table that act once for all clients.

    async def fault(self, kind: str) -> None:
        await getattr(self, f"_{kind}")()

    async def _pause(self) -> None:
        self.running = HEALTHY
        self._processes["n1"].send_signal(signal.SIGSTOP)

    async def _kill(self) -> None:
        self.running = HEALTHY
        self.network.refuse(self.relay_ports["n1"])
        self._processes["n1"].kill()
        self._processes.pop("n1").wait()

    async def _cut_from_clients(self) -> None:
        self.network.cuts.add((CLIENT, "n1"))

    async def _cut_from_peers(self) -> None:
        for peer in HEALTHY:
            self.network.cuts |= {("n1", peer), (peer, "n1")}

    async def _n1_only(self) -> None:
        self.network.cuts |= {(CLIENT, node) for node in HEALTHY}

    async def _proxy_only(self) -> None:
        self.network.cuts |= {(CLIENT, node) for node in NODES}

    async def _slow_link(self) -> None:
        self.network.delay_s = 0.075

    async def _slow_upload(self) -> None:
        self.network.upload_bytes_per_s = 400_000

    async def _hang_disk(self) -> None:
        """A node probes its idle disk by writing to its lock file, and opening a FIFO waits for a reader.

        The node then reports and refuses as with a frozen file system, which only root could make.
        Unlike there, the writes that it has already accepted do end.
        """
        self._lock.rename(self.directory / "lock")
        os.mkfifo(self._lock)

        async def hangs() -> bool:
            return all(await self.has_metric(("n1",), "disk_hung 1"))

        await until("the disk to hang", hangs)

    async def trap(self, traps: dict[str, str]) -> None:
        self.network.traps = traps

    async def declared_dead(self, _: object) -> None:
        async def is_dead() -> bool:
            (answer,) = await self.lines("n2", "GET /v1/cluster/members")
            return answer["members"][0]["status"] == "dead"

        await until("n1 to be declared dead", is_dead)

    async def sleep_ms(self, time_ms: int) -> None:
        await asyncio.sleep(time_ms / 1000)

    async def heal(self, _: object = None) -> None:
        self.network.heal()
        if self._lock.is_fifo():
            reader = os.open(self._lock, os.O_RDONLY | os.O_NONBLOCK)
            (self.directory / "lock").replace(self._lock)
            os.close(reader)

        if "n1" not in self._processes:
            await self._start_node("n1")
        self._processes["n1"].send_signal(signal.SIGCONT)
        self.running = NODES

        healed = time.monotonic()
        await until("the held bytes to arrive", lambda: self.network.has_delivered(healed))
        await until("a healthy cluster", self._is_healthy)
