"""One case with one client. A step of the table calls the method of its name."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from .cluster import ENVIRONMENT, HEALTHY, NODES, WITH_THE_TEST, Cluster, until
from .network import HOST, HTTP_PORT_OFFSET

PYTHON = [sys.executable, Path(__file__).resolve().parents[1] / "programs/outage_client.py"]
CLIENTS = {
    "rust": [Path(os.environ["NARAD_CASE_WORKER"]).with_name("outage_client")],
    "asyncio": [*PYTHON, "asyncio"],
    "blocking": [*PYTHON, "blocking"],
    "node": ["node", Path(os.environ["NARAD_TEST_NODE_PROJECT"], "case-client.mjs")],
}
#: No call times out within a case, no lease runs out, and no id is forgotten.
TIMEOUT_MS = 600_000
SETTINGS = {"visibility_ms": 3_600_000, "dedup_window_ms": 3_600_000}
#: Between two rounds of a step that keeps adding jobs.
ROUND_S = 0.3
numbers = itertools.count()


def name_of(record: dict[str, Any]) -> str:
    """Node.js stores a string as JSON."""
    return record["payload"].strip('".')


class Missed(AssertionError):
    """The client took another way than the case needs, as it may after a false alarm on a busy machine."""


class Trial:
    def __init__(self, cluster: Cluster, client: str, has_ids: bool) -> None:
        self.client = client
        self.has_ids = has_ids
        self._cluster = cluster
        self._number = next(numbers)
        self._topic = f"outage{self._number}-jobs"
        self._path = f"/v1/topics/{self._topic}"
        self._directory = cluster.directory / self._topic
        self._directory.mkdir()

        self._groups: dict[str, list[str]] = defaultdict(list)
        self._added: list[str] = []
        self._process: asyncio.subprocess.Process | None = None
        self._load: asyncio.Task | None = None
        self._is_working = False
        self._log_before = ""

    async def prepare(self, settings: dict[str, Any]) -> None:
        """Writes to each partition, since a first append needs the leader."""
        self._partitions = await self._cluster.create_topic(self._topic, {**SETTINGS, **settings})
        await self.put({"jobs": "first", "owners": NODES})
        await self.stored("first")

    async def end(self) -> None:
        if self._load:
            self._load.cancel()
        if self._process and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    async def delete_topic(self) -> None:
        """Only spares the later cases its open files, so a refusal does not matter."""
        with contextlib.suppress(OSError):
            await self._cluster.request("n2", f"DELETE {self._path}")

    def note_log(self) -> None:
        self._log_before = self._text("log")

    def report(self) -> str:
        return f"output:\n{self._text('out')[-500:]}log:\n{self._text('log')[-2_000:]}"

    def _text(self, name: str) -> str:
        path = self._directory / name
        return path.read_text(errors="replace") if path.exists() else ""

    def _said(self, verb: str) -> list[list[str]]:
        whole_lines = self._text("out").split("\n")[:-1]
        return [line.split()[1:] for line in whole_lines if line.startswith(verb)]

    def _tell(self, command: str) -> None:
        self._process.stdin.write(f"{command}\n".encode())

    def _seen(self, node: str, direction: str, name: str) -> int:
        return self._cluster.network.seen[node, direction, name]

    def _new_jobs(self, wanted: dict[str, Any]) -> dict[str, str]:
        """Returns their names with their owners, which are empty for keyless jobs."""
        group = self._groups[wanted["jobs"]]
        owners = list(wanted.get("owners", [""])) * wanted.get("count", 1)
        jobs = {f"job{self._number}-{wanted['jobs']}-{at}-end": owner for at, owner in enumerate(owners, len(group))}

        group.extend(jobs)
        return jobs

    def _key_of(self, owner: str) -> str:
        return owner and self._cluster.keys[self._partitions[owner]]

    async def _stored_at(self, node: str) -> list[str]:
        names: list[str] = []
        call = f"GET {self._path}/records?partition={self._partitions[node]}&max=1000"
        while records := await self._cluster.lines(node, f"{call}&offset={len(names)}"):
            names += map(name_of, records)
        return names

    async def _jobs_that_are(self, state: str) -> list[str]:
        if state == "stored":
            return [name for node in self._cluster.running for name in await self._stored_at(node)]
        return [name for name, *_ in self._said(state)]

    async def _until(self, what: str, look: Callable[[], Any], pause_s: float = 0.05) -> Any:
        def look_if_well() -> Any:
            assert not self._said("failed"), " ".join(self._said("failed")[0])
            assert not self._process or self._process.returncode is None, "the client has exited"
            return look()

        return await until(what, look_if_well, pause_s)

    async def _until_all(self, state: str, names: list[str]) -> None:
        missing = set(names)

        async def is_so() -> bool:
            missing.difference_update(await self._jobs_that_are(state))
            return not missing

        try:
            await self._until(state, is_so)
        except AssertionError as error:
            raise AssertionError(f"{error}: {len(missing)} of {len(names)}, such as {sorted(missing)[:3]}") from None

    # Steps that act

    async def start(self, servers: list[str]) -> None:
        ports = self._cluster.relay_ports
        addresses = ",".join(f"{HOST}:{ports[server]}" for server in servers)
        if servers == ["proxy"] and self.client == "node":
            addresses = f"http://{HOST}:{ports['proxy'] + HTTP_PORT_OFFSET}"

        variables = {
            "NARAD_SERVER": addresses,
            "TOPIC": self._topic,
            "TIMEOUT_MS": str(TIMEOUT_MS),
            "DEDUP_IDS": str(int(self.has_ids)),
        }
        with open(self._directory / "out", "a") as out, open(self._directory / "log", "a") as log:
            self._process = await asyncio.create_subprocess_exec(
                *WITH_THE_TEST,
                *CLIENTS[self.client],
                env={**ENVIRONMENT, **variables},
                cwd=self._directory,
                stdin=asyncio.subprocess.PIPE,
                stdout=out,
                stderr=log,
            )

    async def producer(self, servers: list[str]) -> None:
        await self.start(servers)
        for _ in range(2):
            await self.add({"jobs": "warm", "owners": NODES})
            await self.confirmed("warm")
        await self.stored("warm")

    async def worker(self, servers: list[str]) -> None:
        await self.start(servers)
        await self.work()

    async def work(self, _: object = None) -> None:
        self._tell("work")
        self._is_working = True
        await self.ran("first")
        await self.acked(NODES)

    async def add(self, wanted: dict[str, Any]) -> list[str]:
        jobs = self._new_jobs(wanted)
        for name, owner in jobs.items():
            self._tell(f"add {self._key_of(owner)} {name.ljust(wanted.get('bytes', 0), '.')}")

        self._added += jobs
        return list(jobs)

    async def put(self, wanted: dict[str, Any], through: str = "") -> list[str]:
        jobs = self._new_jobs(wanted)
        for name, owner in jobs.items():
            record = {"payload": name, "key": self._key_of(owner), "dedup_id": name}
            await until(name, partial(self._cluster.request, through or owner, f"POST {self._path}/records", [record]))

        return list(jobs)

    async def load(self, count: int) -> None:
        async def keep_adding() -> None:
            for owner in itertools.islice(itertools.cycle(["", *NODES]), count):
                await self.add({"jobs": "load", "owners": [owner]})
                await asyncio.sleep(0.1)

        self._load = asyncio.create_task(keep_adding())

    async def block_ms(self, time_ms: int) -> None:
        self._tell(f"block {time_ms}")

    async def go(self, _: object) -> None:
        (self._directory / "go").touch()

    # Steps that wait

    async def confirmed(self, group: str) -> None:
        await self._until_all("confirmed", self._groups[group])

    async def stored(self, group: str) -> None:
        await self._until_all("stored", self._groups[group])

    async def ran(self, group: str) -> None:
        await self._until_all("ran", self._groups[group])

    async def keep_adding(self, wanted: dict[str, Any]) -> None:
        await self._until_whole_round(wanted["until"], partial(self.add, wanted))

    async def serves(self, owners: list[str]) -> None:
        """The first jobs may go to a poll that n1 has left at their owner, and stay leased to it."""
        await self._until_whole_round("ran", partial(self.put, {"jobs": "served", "owners": owners}))

    async def _until_whole_round(self, state: str, make_round: Callable[[], Awaitable[list[str]]]) -> None:
        rounds: list[list[str]] = []

        async def has_whole_round() -> bool:
            done = set(await self._jobs_that_are(state))
            if any(map(done.issuperset, rounds)):
                return True

            rounds.append(await make_round())
            return False

        await self._until(f"a whole round: {state}", has_whole_round, ROUND_S)

    async def spreads(self, _: object) -> None:
        async def has_reached_all() -> bool:
            await self.add({"jobs": "spread", "count": 10})
            return all([set(await self._stored_at(node)) & set(self._groups["spread"]) for node in NODES])

        await self._until("keyless jobs in each partition", has_reached_all, ROUND_S)

    async def sent_apart_from(self, group: str) -> None:
        """Two calls can also be read together by chance, so a single job proves nothing."""

        async def is_apart() -> bool:
            (name,) = await self.add({"jobs": "apart", "owners": ["n2"]})
            await self.confirmed("apart")
            return set(self._groups[group]).isdisjoint(self._cluster.network.companions[name])

        await self._until("a call of its own", is_apart, ROUND_S)

    async def suspected_by_n1(self, _: object) -> None:
        async def avoids_both() -> bool:
            (layout,) = await self._cluster.lines("n1", f"GET {self._path}/owners")
            return set(layout["avoided"]) == set(HEALTHY)

        # A node notices trouble only at peers that it calls.
        await self.put({"jobs": "bait", "owners": HEALTHY}, through="n1")
        await self._until("n1 to avoid its peers", avoids_both)

    async def avoided_by_peers(self, _: object) -> None:
        """A client may guess that sooner, but gives up a guess that the nodes are slow to confirm."""

        async def avoids_n1(node: str) -> bool:
            (layout,) = await self._cluster.lines(node, f"GET {self._path}/owners")
            return "n1" in layout["avoided"]

        for node in HEALTHY:
            await self.put({"jobs": "bait", "owners": ["n1"]}, through=node)
            await self._until(f"{node} to avoid n1", partial(avoids_n1, node))

    async def passed_n1(self, group: str) -> None:
        if not await self._has_passed_n1(group):
            raise Missed("no job has passed n1")

    async def went_around(self, group: str) -> None:
        if await self._has_passed_n1(group):
            raise Missed("a job has passed n1")

    async def _has_passed_n1(self, group: str) -> bool:
        names = self._groups[group]
        direction = "calls" if names[0] in self._added else "answers"

        def passed(nodes: tuple[str, ...]) -> list[bool]:
            return [any(self._seen(node, direction, name) for node in nodes) for name in names]

        await self._until("the jobs to pass a relay", lambda: any(passed(("n1",))) or all(passed(HEALTHY)))
        return any(passed(("n1",)))

    async def _unfinished(self, owner: str) -> list[dict[str, Any]]:
        call = f"GET {self._path}/jobs?state=any&partition={self._partitions[owner]}"
        (page,) = await self._cluster.lines(owner, call)
        return page["jobs"]

    async def acked(self, owners: list[str]) -> None:
        async def is_so() -> bool:
            unfinished = [name_of(job) for owner in owners for job in await self._unfinished(owner)]
            return set(unfinished).isdisjoint(await self._jobs_that_are("ran"))

        await self._until(f"the acks for {owners}", is_so)

    async def extended(self, owner: str) -> None:
        """The owner's clock tells both how long the lease has been held and when it ends."""

        async def length_ms() -> int:
            (job,) = await self._unfinished(owner)
            return job["held_ms"] + job["due_in_ms"]

        async def has_grown() -> bool:
            return await length_ms() > before_ms + 1_000

        before_ms = await self._until("the lease", length_ms)
        await self._until("an extension", has_grown, ROUND_S)

    async def stays_away(self, rounds: int) -> None:
        calls = self._seen("n1", "calls", self._topic)
        for _ in range(rounds):
            await self.put({"jobs": "steady", "owners": HEALTHY})
            await self.ran("steady")
            await asyncio.sleep(ROUND_S)

        more = self._seen("n1", "calls", self._topic) - calls
        assert not more, f"{more} further calls for the topic went to n1"

    async def logged(self, pattern: str) -> None:
        if re.search(pattern, self._log_before):
            raise Missed("it was logged before the fault")
        await self._until(pattern, lambda: re.search(pattern, self._text("log")))

    async def logged_once(self, pattern: str) -> None:
        await self.logged(pattern)
        lines = re.findall(pattern, self._text("log"))
        assert len(lines) == 1, lines

    async def all_once(self, _: object) -> None:
        if self._load:
            await self._load

        names = [name for group in self._groups.values() for name in group]
        await self._until_all("confirmed", self._added)
        await self._until_all("stored", names)

        await self._until("empty ingress WALs", partial(self._cluster.is_settled, self._topic), ROUND_S)
        stored = await self._until("the records", lambda: self._jobs_that_are("stored"))
        twice = Counter(stored) - Counter(names)
        assert not twice, f"stored twice: {list(twice)}"

        if self._is_working:
            await self._until_all("ran", names)
            await self.acked(NODES)
            again = Counter(map(tuple, self._said("ran"))) - Counter((name, "1") for name in names)
            assert not again, f"run or counted twice: {list(again)}"

    # Steps that check at once

    async def waits(self, group: str) -> None:
        for name in self._groups[group]:
            sends = {node: self._seen(node, "calls", name) for node in NODES}
            assert sum(sends.values()) <= 1, f"{name} was repeated: {sends}"
            assert [name] not in self._said("confirmed"), f"{name} is confirmed"

    async def in_order(self, groups: list[str]) -> None:
        wanted = [name for group in groups for name in self._groups[group]]
        stored = [name for name in await self._stored_at("n1") if name in wanted]
        assert stored == wanted, stored
