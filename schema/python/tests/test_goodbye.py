"""A rolling restart leaves no produce call with an unknown outcome."""

import asyncio
import itertools
import subprocess

from support import CLUSTER, Case, run

import narad


class Goodbye(Case):
    async def test_every_record_is_stored_once_through_a_rolling_restart(self):
        sent, numbers = [], itertools.count()
        restarted = asyncio.Event()

        async def produce(pause_s):
            while not restarted.is_set():
                # Calls that name a partition and those that do not are never joined, so several are under way.
                value = b"%d" % next(numbers)
                await self.client.produce(self.topic, [narad.Record(value)], partition=0 if pause_s else -1)
                sent.append(value)
                await asyncio.sleep(pause_s)

        producers = asyncio.gather(*(produce(pause_s) for pause_s in (0, 0, 0.001, 0.002)))
        for node in ("n1", "n2", "n3"):
            await run(CLUSTER, "restart", node)
        restarted.set()
        await producers
        self.assertIn("shuttingDown", self.client.repeated)
        self.assertNotIn("unknownOutcome", self.client.repeated)
        await self.until_settled()
        self.assertCountEqual(await self.stored(), sent)

    async def test_a_client_that_slept_through_the_stop_repeats_its_call_safely(self):
        owner = (await self.client.describe_topic(self.topic)).partitions[0].owner
        # This blocks the event loop, so the client reads the goodbye only after its next call.
        subprocess.run([CLUSTER, "restart", owner], check=True, capture_output=True)  # noqa: ASYNC221
        await self.client.produce(self.topic, [narad.Record(b"late")])
        self.assertNotIn("unknownOutcome", self.client.repeated)
