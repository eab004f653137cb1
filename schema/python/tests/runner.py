"""Runs the tests on up to three clusters. Started by scripts/python.sh, with an optional pattern.

The tests mostly wait, but they pause and kill nodes, so a cluster can serve only one at a time.
Each cluster takes the next file when it is free. The files come from unittest's discovery, so a
new one needs no entry here.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nodes import CLUSTER, unexpected_exits

CLUSTERS = 3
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


def count_by_module(suite):
    if isinstance(suite, unittest.TestSuite):
        return sum(map(count_by_module, suite), Counter())
    return Counter([type(suite).__module__])


def discover(pattern):
    loader = unittest.TestLoader()
    loader.testNamePatterns = [pattern]
    counts = count_by_module(loader.discover("."))

    if loader.errors:
        sys.exit("\n".join(loader.errors))
    if not counts:
        sys.exit(f"no test matches {pattern}")
    return counts


class Cluster:
    """scripts/python.sh has started the first one, and ends all of them."""

    def __init__(self, number):
        self._directory = Path(os.environ["NARAD_CLUSTER"] + (f"-{number}" if number > 1 else ""))
        self._environment = {**os.environ, "NARAD_CLUSTER": str(self._directory)}
        if number > 1:
            self._script("up", "3", "--secure")

    def _script(self, *arguments):
        subprocess.run([CLUSTER, *arguments], env=self._environment, stdout=subprocess.DEVNULL, check=True)

    def restart(self):
        for node in "n1", "n2", "n3":
            self._script("restart", node)

    def test(self, module, pattern):
        """Prints the module's output in one piece, and returns a line for each failure."""
        began = time.monotonic()
        logged_in = ["bash", "-c", 'eval "$("$0" env)" && exec setpriv --pdeathsig KILL "$@"', CLUSTER]
        command = [*logged_in, sys.executable, "-E", "-X", "faulthandler", "-m", "unittest", "-vk", pattern, module]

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


def work_off(number, waiting, pattern, results):
    cluster = Cluster(number)
    while True:
        try:
            module = waiting.pop(0)
        except IndexError:
            return
        results[module] = cluster.test(module, pattern)

        # A failed test may have left a node paused or dead, which would fail the later files too.
        if results[module] and waiting:
            cluster.restart()


def main(pattern="*"):
    if "*" not in pattern:
        pattern = f"*{pattern}*"
    counts = discover(pattern)
    waiting = [module for module in FIRST if module in counts] + sorted(counts.keys() - FIRST)
    results = {module: [f"{module}: did not run"] for module in waiting}

    with ThreadPoolExecutor(CLUSTERS) as threads:
        numbers = range(1, min(CLUSTERS, len(waiting)) + 1)
        try:
            shares = [threads.submit(work_off, number, waiting, pattern, results) for number in numbers]
            failures = [f"a cluster failed: {share.exception()}" for share in shares if share.exception()]
        finally:
            waiting.clear()  # after Ctrl-C, no further file begins

    failures += [line for lines in results.values() for line in lines]
    print(f"tests: {sum(counts.values())}, files: {len(counts)}, failures: {len(failures)}", *failures, sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
