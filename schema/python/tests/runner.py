"""Runs the tests on up to three clusters. Started by scripts/python.sh, with an optional pattern.

The tests mostly wait, but they pause and kill nodes, so a cluster can serve only one at a time.
Each cluster takes the next file when it is free. The files come from unittest's discovery, so a
new one needs no entry here.

The clusters are steady (scripts/lib/steady.env). The second begins with the real thresholds, for
the classes that set `is_steady = False`, and is restarted as a steady one after them.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from nodes import CLUSTER, unexpected_exits

CLUSTERS = 3
#: The cluster that begins with the real thresholds.
REAL_CLUSTER = 2
#: These take longest. If one of them began last, the other clusters would idle until its end.
FIRST = [
    "test_outage_cases",
    "test_worker_cases",
    "test_guide",
    "test_outages",
    "test_applications",
    "test_web_guide",
    "test_worker",
]
#: Each test has a deadline of its own. This one is for an interpreter that cannot end.
HANG_S = 900
#: The time that a test gets to clean up after an alarm, before the next one interrupts that too.
CLEANUP_S = 5


class Part(NamedTuple):
    """The classes of one file that need the same kind of cluster."""

    module: str
    is_steady: bool
    classes: tuple[str, ...]


def tests_of(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for member in suite:
        yield from tests_of(member) if isinstance(member, unittest.TestSuite) else [member]


def discover(pattern: str) -> list[unittest.TestCase]:
    loader = unittest.TestLoader()
    loader.testNamePatterns = [pattern]
    tests = list(tests_of(loader.discover(".")))

    if loader.errors:
        sys.exit("\n".join(loader.errors))
    if not tests:
        sys.exit(f"no test matches {pattern}")
    return tests


def divide(tests: list[unittest.TestCase]) -> list[Part]:
    """Returns the parts in the order in which they should begin."""
    classes = defaultdict(set)
    for test in tests:
        module = type(test).__module__
        classes[module, getattr(test, "is_steady", True)].add(f"{module}.{type(test).__name__}")

    parts = [Part(*key, tuple(sorted(names))) for key, names in classes.items()]
    return sorted(parts, key=lambda part: FIRST.index(part.module) if part.module in FIRST else len(FIRST))


class Cluster:
    """scripts/python.sh has started the first one, and ends all of them."""

    def __init__(self, number: int, is_steady: bool) -> None:
        self._directory = Path(os.environ["NARAD_CLUSTER"] + (f"-{number}" if number > 1 else ""))
        # The tests inherit it, so a node that they restart stays of its kind.
        steady = "1" if is_steady else "0"
        self._environment = {**os.environ, "NARAD_CLUSTER": str(self._directory), "NARAD_CLUSTER_STEADY": steady}
        if number > 1:
            self._script("up", "3", "--secure")

    def _script(self, *arguments):
        subprocess.run([CLUSTER, *arguments], env=self._environment, stdout=subprocess.DEVNULL, check=True)

    def restart(self):
        for node in "n1", "n2", "n3":
            self._script("restart", node)

    def make_steady(self) -> None:
        self._environment["NARAD_CLUSTER_STEADY"] = "1"
        self.restart()

    def test(self, part: Part, pattern: str) -> list[str]:
        """Prints the part's output in one piece, and returns a line for each failure."""
        module = part.module
        began = time.monotonic()
        logged_in = ["bash", "-c", 'eval "$("$0" env)" && exec setpriv --pdeathsig KILL "$@"', CLUSTER]
        command = [*logged_in, sys.executable, "-E", "-X", "faulthandler", "-m", "unittest", "-vk", pattern]
        command += part.classes

        # Not a pipe, which a program that outlives its test would keep open.
        with tempfile.TemporaryFile("w+", errors="replace") as file:
            code = self._wait(subprocess.Popen(command, env=self._environment, stdout=file, stderr=file))
            file.seek(0)
            output = file.read()

        failures = []
        if code != 0:
            failures = re.findall(r"^(?:FAIL|ERROR): .*", output, re.MULTILINE) or [f"{module}: exit code {code}"]
        if exits := unexpected_exits(self._directory):
            failures.append(f"{module}: {exits}")

        heading = f"--- {module} on {self._directory.name}: {'FAILED' if failures else 'ok'}"
        print(f"{heading}, {time.monotonic() - began:.0f} s\n{output}\n", end="", flush=True)
        return failures

    def _wait(self, process):
        """Watches the nodes from outside, since a test may wait in a blocking call."""
        deadline = time.monotonic() + HANG_S
        while True:
            pause_s = 0.5
            if time.monotonic() > deadline:
                process.send_signal(signal.SIGABRT)  # faulthandler prints where each thread stands
            elif unexpected_exits(self._directory):
                process.send_signal(signal.SIGALRM)  # support.Case fails the running test
                pause_s = CLEANUP_S

            try:
                return process.wait(pause_s)
            except subprocess.TimeoutExpired:
                continue


def work_off(cluster: Cluster, waiting: list[Part], pattern: str, results: dict[Part, list[str]]) -> None:
    while True:
        try:
            part = waiting.pop(0)
        except IndexError:
            return
        results[part] = cluster.test(part, pattern)

        # A failed test may have left a node paused or dead, which would fail the later files too.
        if results[part] and waiting:
            cluster.restart()


def main(pattern="*"):
    if "*" not in pattern:
        pattern = f"*{pattern}*"
    tests = discover(pattern)
    parts = divide(tests)
    steady = [part for part in parts if part.is_steady]
    real = [part for part in parts if not part.is_steady]
    results = {part: [f"{part.module}: did not run"] for part in parts}

    def serve(number: int) -> None:
        begins_real = number == REAL_CLUSTER and bool(real)
        cluster = Cluster(number, is_steady=not begins_real)
        if begins_real:
            work_off(cluster, real, pattern, results)
            if steady:
                cluster.make_steady()
        work_off(cluster, steady, pattern, results)

    count = min(CLUSTERS, max(len(steady), REAL_CLUSTER if real else 1))
    with ThreadPoolExecutor(CLUSTERS) as threads:
        try:
            shares = [threads.submit(serve, number) for number in range(1, count + 1)]
            failures = [f"a cluster failed: {share.exception()}" for share in shares if share.exception()]
        finally:
            # After Ctrl-C, no further file begins.
            steady.clear()
            real.clear()

    failures += [line for lines in results.values() for line in lines]
    files = {part.module for part in parts}
    print(f"tests: {len(tests)}, files: {len(files)}, failures: {len(failures)}", *failures, sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
