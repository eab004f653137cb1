"""Runs the table in outage_cases.toml against every client.

The clients take each step together, each on a topic of its own, so one fault serves all of them.
NARAD_OUTAGE_CLIENTS names some clients, and NARAD_OUTAGE_RULE is a pattern for some rules.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import sys
import tempfile
import time
import unittest
from pathlib import Path
from typing import Any

from outage.cluster import PATIENCE_S, Cluster
from outage.trial import CLIENTS, Missed, Trial

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

TABLE = tomllib.loads(Path(__file__).with_name("outage_cases.toml").read_text(encoding="utf-8"))
CASES = [case for case in TABLE["case"] if re.search(os.environ.get("NARAD_OUTAGE_RULE", ""), case["rule"])]
CHOSEN_CLIENTS = os.environ.get("NARAD_OUTAGE_CLIENTS", ",".join(CLIENTS)).split(",")
CLUSTER_STEPS = {"fault", "trap", "declared_dead", "sleep_ms", "heal"}
#: How often a case is set up for a client that has `Missed` it. No other failure is tried again.
SETUPS_MAX = 5
#: What failing cases may wait in all, so that their report comes before runner.py ends the file.
LOST_MAX_S = 420


async def take_steps(cluster: Cluster, case: dict[str, Any], trials: list[Trial]) -> dict[Trial, AssertionError]:
    """Returns the failures. A trial that fails drops out, and the others go on."""
    failures: dict[Trial, AssertionError] = {}

    async def take(trial: Trial, name: str, argument: object) -> None:
        try:
            await getattr(trial, name)(argument)
        except AssertionError as error:
            failures[trial] = type(error)(f"{name} = {argument}: {error}\n{trial.report()}{cluster.report()}")
            await trial.end()

    first_fault = next(step for step in case["steps"] if step.keys() & {"trap", "fault"})
    try:
        for step in {"prepare": case.get("topic", {})}, *case["steps"], {"heal": True}, {"all_once": True}:
            if step is first_fault:
                for trial in trials:
                    trial.note_log()

            ((name, argument),) = step.items()
            if name in CLUSTER_STEPS:
                await getattr(cluster, name)(argument)
            else:
                await asyncio.gather(*(take(trial, name, argument) for trial in trials if trial not in failures))
    finally:
        for trial in trials:
            await trial.end()

    await asyncio.gather(*(trial.delete_topic() for trial in trials))
    return failures


class OutageTable(unittest.IsolatedAsyncioTestCase):
    lost_s = 0

    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)

    async def check(self, cluster: Cluster, case: dict[str, Any]) -> None:
        began = time.monotonic()
        waiting = list(itertools.product(CHOSEN_CLIENTS, case.get("ids", [False])))
        failed = []

        for setup in range(1, SETUPS_MAX + 1):
            failures = await take_steps(cluster, case, [Trial(cluster, *variant) for variant in waiting])
            waiting = []
            for trial, error in failures.items():
                if isinstance(error, Missed) and setup < SETUPS_MAX:
                    waiting.append((trial.client, trial.has_ids))
                    continue

                failed.append(trial.client)
                with self.subTest(case["rule"], client=trial.client, ids=trial.has_ids):
                    raise error
            if not waiting:
                break

        verdict = f"FAILED for {', '.join(sorted(set(failed)))}" if failed else "ok"
        print(f"{case['rule']}: {verdict} ({time.monotonic() - began:.0f} s, setups: {setup})", flush=True)

        self.lost_s += PATIENCE_S if failed else 0
        self.assertLess(self.lost_s, LOST_MAX_S, "too many cases have failed to run the others")

    async def test_each_client(self) -> None:
        self.assertTrue(CASES)

        for kind, cases in itertools.groupby(CASES, lambda case: case.get("cluster", "patient")):
            with tempfile.TemporaryDirectory(dir=Path(os.environ["NARAD_CLUSTER"]).parent) as directory:
                cluster = Cluster(Path(directory), TABLE["clusters"][kind])
                try:
                    await cluster.start()
                    for case in cases:
                        await self.check(cluster, case)
                finally:
                    cluster.stop()
