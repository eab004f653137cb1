"""Who runs in the race, and how one run is measured.

Every program takes a mode: `work`, `single`, `bulk` or `fill`. Its variables are ADDRESS, QUEUE,
JOBS, STEP, SLOTS and JOB_MS, for which a producer pauses. A job is `[number, time of its enqueue in
ms]`. The program prints `ready`, then `step` after every STEP jobs, but `done` with the sum of
their numbers after the last. With TIMED, it prints `waited` and the ms for each job.

With BACKOFF_MS, a job that fails is retried after at most that time. With FAIL, a peer's worker
fails every job, and exits once each has failed.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import narad
import redis

from steady import Sample, is_steady, rate, timed_part

HERE = Path(__file__).parent
#: Ends a run that hangs.
RUN_MAX_S = 300
#: How long a worker gets to connect and fall idle, and the pause between the jobs whose wait is timed.
SETTLE_S = 0.7
TIMED_PAUSE_MS = 5
#: About so many samples are taken of a run: too few to slow it down.
SAMPLES = 100
#: The jobs of one bulk enqueue, in every program.
BULK = 1_000
#: The longest wait of a retry. It is Sidekiq's jitter, which cannot be turned off.
BACKOFF_S = 10
queue_numbers = itertools.count()


@dataclass(frozen=True)
class Server:
    address: str
    #: The same server, 1 ms away.
    far: str
    pids: list[int]
    is_narad: bool
    #: Its HTTP port, and that 1 ms away.
    http: str = ""
    far_http: str = ""


@dataclass(frozen=True)
class Contender:
    name: str
    producer: list[str]
    worker: list[str]
    variables: dict[str, str] = field(default_factory=dict)
    speaks_http: bool = False


@dataclass(frozen=True)
class Run:
    contender: Contender
    server: Server
    #: `drain`, `retries`, `wait`, `whole`, `single` or `bulk`.
    what: str
    jobs: int
    slots: int = 10
    job_ms: int = 0
    topics: int = 1
    is_far: bool = False

    def whole_batches(self, jobs: float) -> int:
        """Rounds up to the jobs that end together, since a sample among them would skew a rate."""
        batch = BULK if self.what == "bulk" else self.slots
        return math.ceil(jobs / batch) * batch

    @property
    def step(self) -> int:
        return self.whole_batches(self.jobs / SAMPLES)


@dataclass(frozen=True)
class Result:
    #: Jobs a second, or the median wait in ms.
    figure: float
    client_us: float = 0.0
    server_us: float = 0.0
    is_steady: bool = True
    #: The figure of such a run only serves to size the next.
    is_too_short: bool = False


def python(name: str, mode: str = "work", package: Path | None = None) -> Contender:
    program = [sys.executable, str(HERE / "worker.py")]
    return Contender(name, program, [*program, mode], {"PYTHONPATH": str(package)} if package else {})


def rust(name: str, program: Path) -> Contender:
    return Contender(name, python(name).producer, [str(program)])


def on_node(name: str, file: Path, *, speaks_http: bool = False) -> Contender:
    program = ["node", str(file)]
    return Contender(name, program, [*program, "work"], speaks_http=speaks_http)


def sidekiq() -> Contender:
    file = str(HERE / "sidekiq.rb")
    return Contender("Sidekiq", ["ruby", file], ["sh", "-c", 'exec sidekiq -r "$0" -q "$QUEUE" -c "$SLOTS"', file])


def celery(name: str, sqs_address: str = "") -> Contender:
    program = [sys.executable, str(HERE / "celery_app.py")]
    variables = {"PYTHONWARNINGS": "ignore"}  # as root, it warns at each start
    if sqs_address:
        variables |= {
            "ADDRESS": sqs_address,
            "AWS_ENDPOINT_URL": f"http://{sqs_address}",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "any",
            "AWS_SECRET_ACCESS_KEY": "any",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
    return Contender(name, program, [*program, "work"], variables)


def processor_s(pids: list[int]) -> float:
    """Of these processes and their children that still run."""
    total_s = 0.0
    for pid in pids:
        with contextlib.suppress(OSError):  # it has just ended
            # The id of the process's clock, as clock_getcpuclockid(3) makes it.
            total_s += time.clock_gettime(~pid << 3 | 2)
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text()
            total_s += processor_s(list(map(int, children.split())))
    return total_s


@contextlib.contextmanager
def started(command: list[str], variables: dict[str, str]) -> Iterator[subprocess.Popen[str]]:
    environment = {"PATH": os.environ["PATH"], "HOME": os.environ["RACE_DIR"], **variables}
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        deadline = threading.Timer(RUN_MAX_S, os.killpg, [process.pid, signal.SIGKILL])
        deadline.start()
        try:
            yield process
        finally:
            deadline.cancel()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def watch(process: subprocess.Popen[str], run: Run, timed_s: float) -> Result:
    """Times the steady part of the run, and checks that each job has run once."""
    assert process.stdout
    waits_ms = []
    samples: list[Sample] = []
    total = None
    for line in process.stdout:
        word, _, rest = line.strip().partition(" ")
        if word == "waited":
            waits_ms.append(float(rest))
        elif word in ("step", "done"):
            jobs = run.jobs if word == "done" else (len(samples) + 1) * run.step
            samples.append(Sample(jobs, time.monotonic(), processor_s([process.pid]), processor_s(run.server.pids)))
        if word == "done":
            total = int(rest)
            break

    if total != sum(range(run.jobs)):
        sys.exit(f"{run.contender.name} has not run each of its {run.jobs} jobs once")
    if waits_ms:
        return Result(statistics.median(waits_ms[run.jobs // 10 :]))

    if len(samples) == 1:
        sys.exit(f"{run.contender.name} has printed no steps: is its program out of date?")

    part = timed_part(samples, timed_s)
    if not part:
        return Result(rate(samples[len(samples) // 2 :]), is_too_short=True)

    jobs, _, client_s, server_s = (last - first for first, last in zip(part[0], part[-1], strict=True))
    return Result(rate(part), client_s / jobs * 1e6, server_s / jobs * 1e6, is_steady(part))


@contextlib.contextmanager
def new_queues(run: Run) -> Iterator[str]:
    names = [f"race-{next(queue_numbers)}" for _ in range(run.topics)]
    if not run.server.is_narad:
        yield names[0]
        with redis.Redis.from_url(f"redis://{run.server.address}") as store:
            store.flushall()
        return

    with narad.BlockingClient([run.server.address]) as client:
        if "AWS_ENDPOINT_URL" not in run.contender.variables:  # Celery makes its own
            for name in names:
                client.create_topic(name, delete_acked=True, retry_backoff=f"{BACKOFF_S * 4 // 5}s..{BACKOFF_S}s")
        yield ",".join(names)
        for name in names:
            client.delete_topic(name)


def fail_all_on_narad(run: Run, topic: str) -> None:
    with narad.BlockingClient([run.server.address]) as client:
        failed = 0
        while failed < run.jobs:
            jobs = client.consume(topic, BULK, wait_ms=1_000)
            failed += sum(job.deliveries == 1 for job in jobs)
            client.nack(topic, jobs)


def measure(run: Run, timed_s: float) -> Result:
    contender = run.contender
    server = run.server
    near, far = (server.http, server.far_http) if contender.speaks_http else (server.address, server.far)

    def variables(address: str, job_ms: int) -> dict[str, str]:
        numbers = {"JOBS": run.jobs, "STEP": run.step, "SLOTS": run.slots, "JOB_MS": job_ms}
        if run.what == "retries":
            numbers["BACKOFF_MS"] = BACKOFF_S * 1_000
        named = {"ADDRESS": address, "REDIS_URL": f"redis://{address}", "QUEUE": queues}
        return named | {name: str(number) for name, number in numbers.items()} | contender.variables

    def produce(mode: str, pause_ms: int = 0) -> None:
        with started([*contender.producer, mode], variables(near, pause_ms)) as producer:
            producer.communicate()
            if producer.returncode:
                sys.exit(f"{contender.name} could not enqueue its jobs")

    def fail_all() -> None:
        if server.is_narad:
            return fail_all_on_narad(run, queues)

        with started(contender.worker, variables(near, 0) | {"FAIL": "1"}) as worker:
            worker.communicate()
            if worker.returncode:
                sys.exit(f"{contender.name} could not fail its jobs")

    with new_queues(run) as queues:
        own = variables(far if run.is_far else near, run.job_ms)
        if run.what == "wait":
            with started(contender.worker, own | {"TIMED": "1"}) as worker:
                assert worker.stdout
                worker.stdout.readline()
                time.sleep(SETTLE_S)
                produce("single", TIMED_PAUSE_MS)
                return watch(worker, run, timed_s)

        has_backlog = run.what in ("drain", "retries")
        if has_backlog:
            produce("fill")
        if run.what == "retries":
            fail_all()
            time.sleep(BACKOFF_S)

        with started(contender.worker if has_backlog else [*contender.producer, run.what], own) as process:
            return watch(process, run, timed_s)
