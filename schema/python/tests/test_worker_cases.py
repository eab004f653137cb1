"""Runs the table in worker_cases.toml against every worker."""

import asyncio
import contextlib
import itertools
import json
import os
import re
import signal
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path

from nodes import is_running
from support import PROGRAMS, Case, is_settled, run

import narad

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

CASES = tomllib.loads(Path(__file__).with_name("worker_cases.toml").read_text(encoding="utf-8"))["case"]
WORKERS = {
    "command": ["bash", PROGRAMS / "case_worker.sh"],
    "rust": [os.environ["NARAD_CASE_WORKER"]],
    "asyncio": [sys.executable, PROGRAMS / "case_worker.py", "asyncio"],
    "blocking": [sys.executable, PROGRAMS / "case_worker.py", "blocking"],
    "node": ["node", Path(os.environ["NARAD_TEST_NODE_PROJECT"], "case-worker.mjs")],
}
#: Trials mostly wait, so several run at once.
AT_ONCE = 8
#: How long a step waits while no job runs. A busy machine may take longer for all the jobs of a step.
PATIENCE_S = 60
#: A worker that is held up gives its window back, and may be killed before it has opened a new one.
KILLS_MAX = 12
numbers = itertools.count()


def ends_worker(step):
    return bool(step.keys() & {"exit", "signal", "kill_after", "kill_until"}) or "count" in step.get("start", {})


class Trial:
    """One case with one worker. A step of the table calls the method of its name."""

    def __init__(self, client, case, worker, directory):
        self._client, self._worker, self._directory = client, worker, Path(directory)
        self._case = {**case, **case.get(worker, {})}
        self._prefix = f"case{next(numbers)}-"
        self._topics, self._process = [], None
        self._may_exit = False
        #: Runs beyond so many are no progress, or a job that comes back for ever would never fail a step.
        self._job_count = 0

    def _named(self, text):
        return re.sub(r"%([a-z])", rf"{self._prefix}\1", text)

    def _text(self, name):
        path = self._directory / name
        return path.read_text(errors="replace") if path.exists() else ""

    def _runs(self):
        return self._text("out").replace(self._prefix, "%").splitlines()

    async def _until(self, what, is_so):
        end = time.monotonic() + PATIENCE_S
        run_count = len(self._runs())

        while not await (answer if asyncio.iscoroutine(answer := is_so()) else asyncio.sleep(0, answer)):
            latest_count = min(len(self._runs()), self._job_count)
            if latest_count > run_count:
                run_count = latest_count
                end = time.monotonic() + PATIENCE_S

            assert time.monotonic() < end, f"waited in vain for {what}"
            await asyncio.sleep(0.05)

    async def _create(self, topic, **settings):
        self._topics.append(self._named(topic))
        await self._client.create_topic(self._topics[-1], 1, **settings)

    async def _step(self, name, argument):
        """Fails as soon as a worker exits that should go on, whatever the step waits for."""
        step = asyncio.ensure_future(getattr(self, name)(argument))
        try:
            if self._process and not self._may_exit:
                await asyncio.wait([step, self._exited], return_when=asyncio.FIRST_COMPLETED)
                assert step.done(), f"the worker has exited with {self._process.returncode} in the step {name}"
            await step
        finally:
            step.cancel()

    async def run(self):
        try:
            for topic, settings in self._case.get("topics", {"%t": {}}).items():
                if "max_deliveries" in settings:
                    await self._create("%dead")
                    settings = {**settings, "dead_letter": self._named("%dead")}
                await self._create(topic, **settings)
            for at, step in enumerate(steps := self._case["steps"]):
                ((name, argument),) = step.items()
                # The worker may get to its end while the step before `exit` still looks at its log.
                self._may_exit |= any(map(ends_worker, steps[at : at + 2]))
                await self._step(name, argument)
        except Exception as error:
            raise AssertionError(
                f"{error!r}\nruns: {self._runs()[-100:]}\nlog:\n{self._text('log')[-3_000:]}"
            ) from error
        finally:
            if self._process and self._process.returncode is None:
                with contextlib.suppress(ProcessLookupError):  # it may just have ended by itself
                    os.killpg(self._process.pid, signal.SIGKILL)
                await self._process.wait()
            for topic in reversed(self._topics):
                await self._client.delete_topic(topic)

    async def produce(self, jobs):
        for topic, values in jobs.items():
            topic, values = self._named(topic), ["ok"] * values if isinstance(values, int) else values
            described = await self._client.describe_topic(topic)
            is_ordered = described.settings.ordered
            records = [
                narad.Record(value.encode(), b"%d" % at if is_ordered else None, dedup_id=at)
                for at, value in enumerate(values, described.partitions[0].hwm)
            ]
            await self._client.produce(topic, records)
            self._job_count += len(records)
            await self._until("the jobs to be stored", partial(is_settled, self._client, topic))

    async def start(self, options):
        options = dict(options)
        lists = [self._named(one) for one in options.pop("topics", ["%t"])] * options.pop("times", 1)
        with open(self._directory / "out", "a") as out, open(self._directory / "log", "a") as log:
            self._process = await asyncio.create_subprocess_exec(
                *WORKERS[self._worker],
                *lists,
                env={**os.environ, **{name.upper(): str(value) for name, value in options.items()}},
                cwd=self._directory,
                stdout=out,
                stderr=log,
                start_new_session=True,
            )
        self._exited = asyncio.ensure_future(self._process.wait())

    async def _partition(self):
        (partition,) = (await self._client.describe_topic(self._named("%t"))).partitions
        return partition

    async def _kill_one(self, options):
        """The worker polls the owner, since another node fetches nothing ahead from an owner that answers late."""
        partition = await self._partition()
        (owner,) = (member for member in await self._client.members() if member.id == partition.owner)

        await self.start({**options, "narad_server": owner.addr, "die_in": 200, "visibility_ms": 3_600_000})
        await self.exit(-signal.SIGKILL)

    async def kill_after(self, options):
        for _ in range(3):
            await self._kill_one(options)

    async def kill_until(self, wanted):
        for kills in range(1, KILLS_MAX + 1):
            await self.produce({"%t": 500})
            await self._kill_one({})

            partition = await self._partition()
            if partition.backlog.inFlight - kills >= wanted["ahead"]:
                return
        raise AssertionError(f"{KILLS_MAX} workers have left only {partition.backlog.inFlight} leases")

    async def kill(self, name):
        pid = int(self._text(name))
        os.kill(pid, signal.SIGKILL)
        await self._until(f"the end of {name}", lambda: not is_running(pid))

    async def before(self, pair):
        await self.has_run(pair[:1])
        runs = self._runs()
        assert pair[1] not in runs[: runs.index(pair[0])], pair

    async def in_flight(self, wanted):
        async def is_so():
            partition = await self._partition()
            return partition.known and partition.backlog.inFlight <= wanted["most"]

        await self._until(f"leases: {wanted}", is_so)

    async def idle(self, topic):
        async def has_polled():
            return (await self._client.consumers(self._named(topic))).consumers

        await self._until("a poll", has_polled)
        await asyncio.sleep(0.1)

    async def go(self, _):
        (self._directory / "go").touch()

    async def signal(self, name):
        self._process.send_signal(signal.Signals[name])

    async def sleep_ms(self, ms):
        await asyncio.sleep(ms / 1000)

    async def cancel(self, offset):
        assert await self._client.cancel(self._named("%t"), offset) == "running"

    async def pause(self, topic):
        await self._client.pause_topic(self._named(topic))

    async def delete(self, topic):
        self._topics.remove(self._named(topic))
        await self._client.delete_topic(self._named(topic))

    async def abandon(self, times):
        for _ in range(times):
            assert await self._client.consume(self._named("%t"), 1, wait_ms=PATIENCE_S * 1000, visibility_ms=100)

    async def runs(self, wanted):
        await self._until(wanted, lambda: len(self._runs()) >= len(wanted))
        assert self._runs()[: len(wanted)] == wanted, wanted

    async def has_run(self, wanted):
        await self._until(wanted, lambda: not Counter(wanted) - Counter(self._runs()))

    async def more_runs(self, count):
        wanted = len(self._runs()) + count
        await self._until(f"{wanted} runs", lambda: len(self._runs()) >= wanted)

    async def run_count(self, wanted):
        assert len(self._runs()) == wanted, wanted

    async def shares(self, wanted):
        wanted = dict(wanted)
        jobs = wanted.pop("of")
        await self._until(f"{jobs} runs", lambda: len(self._runs()) >= jobs)
        counts = Counter(run.split()[0] for run in self._runs()[:jobs])
        assert all(counts[topic] >= least for topic, least in wanted.items()), counts

    async def log(self, text):
        await self._until(text, lambda: self._named(text) in self._text("log").replace("OSError: ", ""))

    async def no_log(self, text):
        assert self._named(text) not in self._text("log"), text

    async def exit(self, codes):
        await self._until("the worker to exit", self._exited.done)
        code = self._process.returncode
        assert code in (codes if isinstance(codes, list) else [codes]), f"exit code {code}"

    async def take(self, wanted):
        runs = [self._named(one) for one in (wanted if isinstance(wanted, list) else [wanted])]

        taken = []
        for topic, _, _ in map(str.split, runs):
            got = await self._client.consume(topic, 1, wait_ms=PATIENCE_S * 1000)
            taken += [f"{topic} {one.lease.offset} {one.deliveries}" for one in got]

        assert sorted(taken) == sorted(runs), taken

    async def dead(self, wanted):
        (letter,) = await self._client.consume(self._named("%dead"), 1, wait_ms=PATIENCE_S * 1000)
        reason = letter.record.headers["narad.reason"].decode().removeprefix("OSError: ")
        assert re.fullmatch(wanted, reason), reason

    async def detail(self, wanted):
        (letter,) = await self._client.consume(self._named("%dead"), 1, wait_ms=PATIENCE_S * 1000)
        detail = letter.record.headers["narad.detail"].decode()
        assert re.search(wanted, detail), detail

    async def delayed(self, wanted):
        async def is_listed():
            jobs.extend((await self._client.jobs(self._named("%t"), "delayed")).jobs)
            return jobs

        jobs = []
        await self._until("a delayed job", is_listed)
        is_due_then = wanted["ms"] - PATIENCE_S * 1000 < jobs[0].dueInMs <= wanted["ms"]
        assert is_due_then and jobs[0].deliveries == wanted["deliveries"], jobs

    async def unfinished(self, wanted):
        async def is_so():
            topic = self._named("%t")
            pages = [await self._client.jobs(topic, state) for state in ("ready", "in_flight", "delayed")]
            return sum(len(page.jobs) for page in pages) == wanted

        await self._until(f"{wanted} unfinished jobs", is_so)

    async def file(self, name):
        await self._until(name, (self._directory / name).exists)

    async def alive(self, wanted):
        for name, is_alive in wanted.items():
            assert Path("/proc", str(int(self._text(name)))).exists() == is_alive, name

    async def ends(self, name):
        pid = int(self._text(name))
        await self._until(f"the end of {name}", lambda: not is_running(pid))


class Rules(Case):
    async def check(self, worker):
        turns = asyncio.Semaphore(AT_ONCE)

        async def try_out(case):
            async with turns:
                with tempfile.TemporaryDirectory() as directory:
                    await Trial(self.client, case, worker, directory).run()

        cases = [case for case in CASES if worker in case.get("only", WORKERS)]
        for case, error in zip(cases, await asyncio.gather(*map(try_out, cases), return_exceptions=True)):
            with self.subTest(case["rule"]):
                if error:
                    raise error

    async def test_the_command(self):
        await self.check("command")

    async def test_rust(self):
        await self.check("rust")

    async def test_asyncio(self):
        await self.check("asyncio")

    async def test_blocking(self):
        await self.check("blocking")

    async def test_node(self):
        await self.check("node")


class Languages(Case):
    async def test_python_and_node_read_each_others_jobs(self):
        values = ["123", 123, "007", {"to": ["é", None]}]
        await self.client.produce(self.topic, [narad.Record(json.dumps(one).encode()) for one in values])

        echo = """
            const { Queue, Worker } = require(`${process.env.NARAD_TEST_NODE_PROJECT}/node_modules/narad`);
            const queue = new Queue(process.argv[1]);
            const worker = new Worker(queue.name, async (job) => {
              await queue.add(job.data);
              if (job.offset === 3) void worker.close();
            });
            worker.done.then(() => queue.add(Buffer.from([0, 255])));
        """
        await run("node", "-e", echo, self.topic)

        await self.until_settled()
        stored = await self.stored()
        self.assertIn(b"\0\xff", stored)
        self.assertCountEqual([json.loads(one) for one in stored[4:] if one != b"\0\xff"], values)
