"""Topics with a limit on their deliveries."""

import asyncio
from unittest import mock

from support import Case, numbered, until

import narad


class Rate(Case):
    async def test_the_setting_and_the_default_of_partitions(self):
        def shown(topic):
            return topic.settings.maxRate, len(topic.partitions)

        self.assertEqual(shown(await self.client.create_topic("limited", max_rate="100/s")), ("100/s", 1))
        self.assertEqual(shown(await self.client.alter_topic("limited", max_rate="off")), ("", 1))
        with narad.BlockingClient() as client:
            self.assertEqual(shown(client.create_topic("limited-2", 2, maxRate="5/min")), ("5/min", 2))
            self.assertEqual(shown(client.create_topic("unlimited", max_rate="off")), ("", 3))
            self.assertEqual(shown(client.alter_topic("unlimited", max_rate="2/h")), ("2/h", 3))
            self.assertRaisesRegex(TypeError, "100/s", client.alter_topic, "limited", max_rate=100)
            self.assertRaisesRegex(narad.NaradError, "invalid", client.alter_topic, "limited", max_rate="fast")

    @mock.patch.multiple(narad._worker.polls, _POLL_MS=60_000, _RETURN_S=60)
    async def test_a_surplus_record_costs_neither_a_delivery_nor_its_turn(self):
        limited = await self.new_topic("limited")
        await self.client.alter_topic(limited, max_rate="1/s")
        stop, answers, lease = asyncio.Event(), [], self.client._poll_for_worker

        async def watched(topic, *arguments, **named):
            got = await lease(topic, *arguments, **named)
            if topic == limited and (got or answers):
                answers.append([one.deliveries for one in got])
            return got

        async def handle(delivery):
            if delivery.topic == limited:
                stop.set()
            else:  # the poll that is still parked gets this record
                await self.client.produce(limited, numbered(1))
                await stop.wait()

        with mock.patch.object(self.client, "_poll_for_worker", side_effect=watched) as polls:
            worker = asyncio.create_task(self.client.work([self.topic, limited], handle, concurrency=2, stop=stop))
            await until(lambda: sum(call.args[2] > 1 for call in polls.call_args_list) == 2)
            await self.client.produce(self.topic, numbered(1))
            await worker
        self.assertEqual(answers, [[1], [1]])
        self.assertEqual((await self.client.describe_topic(limited)).failures, 0)

    async def test_a_lone_slot_waits_at_the_limited_topic_while_that_gives_the_jobs(self):
        limited = await self.new_topic("later")
        await self.client.alter_topic(limited, max_rate="1/s")
        await self.client.produce(limited, numbered(2))
        stop, handled_at = asyncio.Event(), []

        async def handle(_):
            handled_at.append(polls.call_count)

        def parked_after(job):
            calls = polls.call_args_list[handled_at[job] :] if job < len(handled_at) else []
            return [call.args[0] for call in calls if call.args[2] > 1]

        with mock.patch.object(self.client, "_poll_for_worker", wraps=self.client._poll_for_worker) as polls:
            worker = asyncio.create_task(self.client.work([self.topic, limited], handle, concurrency=1, stop=stop))
            await until(lambda: parked_after(1))
            self.assertEqual(set(parked_after(0)), {limited})
            await self.client.produce(self.topic, numbered(1))
            await until(lambda: parked_after(2))
            stop.set()
            await worker
        self.assertEqual(set(parked_after(2)), {self.topic})

    @mock.patch.object(narad._worker.settings_cache, "_MAX_AGE_S", 0.1)
    async def test_a_running_worker_notices_a_new_rate_and_a_pause(self):
        later = await self.new_topic("later", numbered(1))
        stop = asyncio.Event()
        handler = mock.AsyncMock()

        def parked_topics():
            return [call.args[0] for call in polls.call_args_list if call.args[2] > 1]

        with mock.patch.object(self.client, "_poll_for_worker", wraps=self.client._poll_for_worker) as polls:
            worker = asyncio.create_task(self.client.work([self.topic, later], handler, stop=stop))
            await until(lambda: handler.called and parked_topics())
            self.assertNotIn(later, parked_topics())

            await self.client.alter_topic(later, max_rate="10/s")
            await until(lambda: later in parked_topics())

        with self.assertLogs("narad") as logs:
            await self.client.pause_topic(later)
            await until(lambda: logs.output)
            stop.set()
            await worker
        self.assertRegex("\n".join(logs.output), f"^.*{later} is paused.*$")
