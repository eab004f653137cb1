"""Narad's workers beside BullMQ, Sidekiq and Celery, in turns. scripts/race.sh sets the servers up and runs it."""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import redis

from contenders import Result, Run, Server, celery, measure, on_node, python, rust, sidekiq
from steady import jobs_needed

#: The jobs of a row's first run, which only finds its rate roughly.
JOBS_FIRST = 1_000
#: A short run can be a single burst, so its rate is trusted only for so many times its jobs.
GROWTH_MAX = 30
#: A run that stalled at its end understates its rate, and must grow all the same.
GROWTH_MIN = 1.25
#: Three or four runs find a row's size. The others allow for a machine whose speed varies.
TRIES_MAX = 8
#: A bar of "no worse" allows for this much noise.
LEVEL = 0.95


class Bar(NamedTuple):
    ours: str
    #: The better of these counts.
    others: list[str]
    least: float


def server(name: str, *, is_narad: bool) -> Server:
    address, far, http, far_http, *pids = os.environ[name].split()
    return Server(address, far, list(map(int, pids)), is_narad, http, far_http)


def narad_runs(label: str, package: Path | None, program: Path) -> dict[str, Run]:
    one = server("ONE_NODE", is_narad=True)
    three = server("THREE_NODES", is_narad=True)
    blocking = Run(python("Python", package=package), one, "drain", JOBS_FIRST)
    on_asyncio = replace(blocking, contender=python("asyncio", "asyncio", package))
    in_rust = replace(blocking, contender=rust("Rust", program))

    runs = {
        "drain: Python": blocking,
        "drain: asyncio": on_asyncio,
        "drain: Rust": in_rust,
        "drain, 1 ms: Python": replace(blocking, is_far=True),
        "drain, 1 ms: asyncio": replace(on_asyncio, is_far=True),
        "drain, 1 ms: Rust": replace(in_rust, is_far=True),
        "drain, 1 ms: Python, one slot": replace(blocking, is_far=True, slots=1),
        "jobs of 5 ms, 1 ms: Python": replace(blocking, is_far=True, job_ms=5),
        "jobs of 100 ms: Python": replace(blocking, job_ms=100, jobs=100),
        "three nodes: Python": replace(blocking, server=three),
        "three nodes: Rust": replace(in_rust, server=three),
        "two topics: Python": replace(blocking, topics=2),
        "whole jobs: Python, one slot": replace(blocking, what="whole", slots=1),
        "ms to start: Python": replace(blocking, what="wait", jobs=150),
    }
    return {name + label: run for name, run in runs.items()}


def all_runs(options: argparse.Namespace) -> dict[str, Run]:
    runs = narad_runs("", None, options.worker)
    if options.baseline:
        old = options.baseline
        runs |= narad_runs(", before", old / "schema/python/src", old / "target/release/examples/race_before")

    in_rust = runs["drain: Rust"]
    typed = replace(in_rust.contender, variables={"TYPED": "1"})
    runs["drain: Rust, typed"] = replace(in_rust, contender=typed)

    ours = runs["drain: Python"]
    in_node = replace(ours, contender=on_node("Node.js", options.project / "narad.mjs", speaks_http=True))
    runs["three nodes: Node.js"] = replace(in_node, server=server("THREE_NODES", is_narad=True))

    bullmq = on_node("BullMQ", options.modules / "bullmq.mjs")
    store = server("REDIS", is_narad=False)
    peers = [Run(peer, store, "drain", JOBS_FIRST) for peer in (bullmq, sidekiq())]
    for run in in_node, *peers:
        name = run.contender.name
        runs[f"drain: {name}"] = run
        runs[f"drain, 1 ms: {name}"] = replace(run, is_far=True)
        runs[f"jobs of 5 ms, 1 ms: {name}"] = replace(run, is_far=True, job_ms=5)
        runs[f"ms to start: {name}"] = replace(run, what="wait", jobs=150)

    for run in ours, in_node, *peers:
        name = run.contender.name
        runs[f"retries: {name}"] = replace(run, what="retries")
        runs[f"enqueue singly: {name}"] = replace(run, what="single")
        runs[f"enqueue singly, 1 ms: {name}"] = replace(run, what="single", is_far=True)
        runs[f"enqueue in bulk: {name}"] = replace(run, what="bulk", jobs=20_000)

    runs["Celery: on Narad"] = replace(ours, contender=celery("Celery", ours.server.http))
    runs["Celery: on Redis"] = replace(peers[0], contender=celery("Celery"))
    return {name: runs[name] for name in sorted(runs) if re.search(options.only, name)}


def bars() -> list[Bar]:
    def peers(row: str) -> list[str]:
        return [f"{row}: BullMQ", f"{row}: Sidekiq"]

    unchanged = ["ms to start: Python", "whole jobs: Python, one slot", "jobs of 100 ms: Python"]
    return [
        Bar("drain: Python", peers("drain"), 3),
        Bar("drain, 1 ms: Python", peers("drain, 1 ms"), 3),
        Bar("jobs of 5 ms, 1 ms: Python", peers("jobs of 5 ms, 1 ms"), 1.25),
        Bar("drain, 1 ms: asyncio", peers("drain, 1 ms"), 3),
        Bar("drain, 1 ms: Rust", peers("drain, 1 ms"), 10),
        Bar("drain, 1 ms: Python, one slot", peers("drain, 1 ms"), 2),
        Bar("retries: Python", peers("retries"), 2),
        Bar("retries: Node.js", peers("retries"), 2),
        Bar("drain: Rust, typed", ["drain: Rust"], 0.95),
        Bar("three nodes: Python", ["drain: Python"], 0.8),
        Bar("three nodes: Rust", ["drain: Rust"], 0.8),
        Bar("two topics: Python", ["drain: Python"], 0.85),
        Bar("drain: Node.js", ["drain: BullMQ"], 5),
        Bar("drain, 1 ms: Node.js", ["drain, 1 ms: BullMQ"], 5),
        Bar("three nodes: Node.js", ["drain: Node.js"], 0.8),
        Bar("enqueue in bulk: Node.js", ["enqueue in bulk: BullMQ"], 5),
        Bar("Celery: on Narad", ["Celery: on Redis"], 0.5),
        *(Bar(name, [f"{name}, before"], LEVEL) for name in unchanged),
    ]


def measure_warm(run: Run, timed_s: float) -> Result:
    """Repeats the run with more jobs until it outlasts its warm-up."""
    for _ in range(TRIES_MAX):
        result = measure(run, timed_s)
        if not result.is_too_short:
            return result

        jobs = min(max(jobs_needed(result.figure, timed_s), run.jobs * GROWTH_MIN), run.jobs * GROWTH_MAX)
        run = replace(run, jobs=run.whole_batches(jobs))
    sys.exit(f"{run.contender.name} has run out of jobs too early {TRIES_MAX} times")


def race(runs: dict[str, Run], turns: int, timed_s: float) -> dict[str, list[Result]]:
    """Every other turn goes backwards. A row's best rate so far says how many jobs it gets."""
    results: dict[str, list[Result]] = defaultdict(list)
    for turn in range(1, turns + 1):
        print(f"turn {turn} of {turns}", file=sys.stderr)
        for name in reversed(runs) if turn % 2 else runs:
            run = runs[name]
            if results[name] and run.what != "wait":
                best = max(result.figure for result in results[name])
                run = replace(run, jobs=run.whole_batches(jobs_needed(best, timed_s)))

            began = time.monotonic()
            result = measure_warm(run, timed_s)
            results[name].append(result)

            remark = "" if result.is_steady else ", not steady"
            print(f"  {name:44}{result.figure:12,.2f} in {time.monotonic() - began:.0f} s{remark}", file=sys.stderr)
    return results


def spread(figures: list[float], digits: int) -> str:
    low, median, high = statistics.quantiles(figures, method="inclusive") if len(figures) > 1 else figures * 3
    return f"{median:,.{digits}f} ({low:,.{digits}f} to {high:,.{digits}f})"


def report_versions(modules: Path) -> None:
    def output(*command: str) -> str:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    store = server("REDIS", is_narad=False)
    with redis.Redis.from_url(f"redis://{store.address}") as near:
        print(f"Redis {near.info()['redis_version']}, which syncs: {near.config_get('appendfsync')['appendfsync']}")
    with redis.Redis.from_url(f"redis://{store.far}") as far:
        far.ping()
        began = time.monotonic()
        for _ in range(100):
            far.ping()
        print(f"a ping over the link of 1 ms takes {(time.monotonic() - began) * 10:.2f} ms")

    package = json.loads((modules / "node_modules/bullmq/package.json").read_text())
    print(f"BullMQ {package['version']} on Node.js {output('node', '--version')}")
    print(f"{output('sidekiq', '--version')} on Ruby {output('ruby', '-e', 'puts RUBY_VERSION')}")
    print(f"Celery {version('celery')} and Narad {version('narad')} on Python {sys.version.split()[0]}")
    print("Narad syncs every job before it confirms it\n")


def report(runs: dict[str, Run], results: dict[str, list[Result]]) -> bool:
    """Returns whether all bars are met."""
    print(f"{'jobs a second':46}{'median (quartiles)':32}µs a job: client + server")
    for name, run in runs.items():
        figures = spread([one.figure for one in results[name]], 2 if run.what == "wait" else 0)
        client_us = statistics.median(one.client_us for one in results[name])
        server_us = statistics.median(one.server_us for one in results[name])
        costs = f"{client_us:.0f} + {server_us:.0f}" if server_us else ""

        unsteady = sum(not result.is_steady for result in results[name])
        remark = f"NOT STEADY in {unsteady} of {len(results[name])} turns" if unsteady else ""
        print(f"{name:46}{figures:32}{costs:14}{remark}".rstrip())

    print()
    is_met = True
    for bar in bars():
        if not runs.keys() >= {bar.ours, *bar.others}:
            continue
        turns = zip(results[bar.ours], zip(*(results[name] for name in bar.others), strict=False), strict=False)
        ratios = [ours.figure / max(one.figure for one in others) for ours, others in turns]
        if runs[bar.ours].what == "wait":
            ratios = [1 / ratio for ratio in ratios]

        is_above = statistics.median(ratios) >= bar.least
        is_met &= is_above
        against = " or ".join(name.removeprefix(bar.ours).rpartition(": ")[2].strip(", ") for name in bar.others)
        print(f"{bar.ours + ' / ' + against:56}{spread(ratios, 2):26}{'meets' if is_above else 'MISSES'} {bar.least}")
    return is_met


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--only", default="")
    for name in "--baseline", "--worker", "--modules", "--project":
        parser.add_argument(name, type=Path)
    options = parser.parse_args()

    runs = all_runs(options)
    if not runs:
        sys.exit(f"no row matches {options.only!r}")
    report_versions(options.modules)
    if not report(runs, race(runs, options.turns, options.seconds)) and options.check:
        sys.exit(1)


main()
