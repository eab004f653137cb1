"""A stop harms no job, and a client outlives the address that it was given."""

import asyncio
import os
import signal
import subprocess
import unittest
from unittest import mock

from support import PROGRAMS, Case, Relay, numbered, until

import narad
from narad._connection.known_nodes import KnownNode, KnownNodes


class Stops(Case):
    async def test_a_job_whose_child_is_signalled_with_the_worker_goes_back_uncounted(self):
        dead = await self.new_topic("dead")
        await self.client.alter_topic(self.topic, max_deliveries=1, dead_letter=dead)
        for stop, child_first in (signal.SIGTERM, True), (signal.SIGHUP, False), (signal.SIGINT, False):
            await self.client.produce(self.topic, numbered(1))
            program = await self.start(str(PROGRAMS / "children.py"), self.topic)
            child = int(await program.line())
            if child_first:
                os.kill(child, stop)
                self.assertEqual(await program.line(), "failed")
            os.killpg(program.process.pid, stop)
            self.assertIn("uncounted", await program.ended(0))
            (again,) = await self.client.consume(self.topic, wait_ms=30_000)
            self.assertEqual(again.deliveries, 1)
            await self.client.ack(self.topic, [again])

    async def test_no_job_takes_the_place_of_a_killed_child_before_the_signal_is_handled(self):
        await self.client.produce(self.topic, numbered(2), partition=0)
        stop, begun = asyncio.Event(), []

        async def handle(delivery):
            begun.append(delivery)
            asyncio.get_running_loop().call_later(0.1, stop.set)
            raise subprocess.CalledProcessError(-signal.SIGTERM, "child")

        with self.assertLogs("narad"):
            await self.client.work(self.topic, handle, stop=stop)
        self.assertEqual(len(begun), 1)

    async def test_a_handler_that_cannot_be_called_costs_no_delivery(self):
        await self.client.produce(self.topic, numbered(1))
        with narad.BlockingClient() as client:
            self.assertRaisesRegex(TypeError, "one argument", client.work, self.topic, lambda: None)
            client.info()
            no_thread = mock.patch("threading.Thread.start", side_effect=RuntimeError("can't start new thread"))
            with no_thread, self.assertLogs("narad"):
                self.assertRaisesRegex(TypeError, "no thread", client.work, self.topic, print)
        self.assertEqual([one.deliveries for one in await self.client.consume(self.topic, wait_ms=30_000)], [1])


class Members(Case):
    async def test_a_client_goes_on_at_a_member_when_its_only_address_is_gone(self):
        relay = Relay()
        await relay.start(self.servers[0])
        self.addCleanup(relay.refuse)
        client = self.connect([relay.address])
        await client.produce(self.topic, numbered(1))
        (held,) = await client.consume(self.topic, wait_ms=30_000)
        await until(lambda: client._channel.known_nodes.next_discovered(1))
        relay.refuse()
        await asyncio.sleep(0)
        self.assertEqual(await client.ack(self.topic, [held]), [])
        self.assertEqual(await self.frontier(), 1)


class Admission(unittest.TestCase):
    def known_nodes(self, cluster):
        known_nodes = KnownNodes([("a", 1)])
        self.assertTrue(known_nodes.try_register(("a", 1), "n1", 1, cluster))
        known_nodes.update([KnownNode(f"n{at}", f"a:{at}", at) for at in (1, 2)], is_complete=True)
        return known_nodes

    def test_a_learned_address_must_show_the_cluster_or_else_an_incarnation(self):
        self.assertEqual(
            [self.known_nodes(7).try_register(("a", 2), "n2", 12, cluster) for cluster in (7, 8)], [True, False]
        )
        self.assertEqual([self.known_nodes(0).try_register(("a", 2), "n2", life, 0) for life in (2, 12)], [True, False])

    def test_the_given_address_leads_to_a_new_cluster_unless_its_node_has_left_the_old_one(self):
        anew, drained = self.known_nodes(7), self.known_nodes(7)
        drained.update([KnownNode("n2", "a:2", 2)], is_complete=True)
        self.assertEqual([one.try_register(("a", 1), "n1", 11, 8) for one in (anew, drained)], [True, False])
        self.assertEqual([anew.next_discovered(2), drained.next_discovered(2)], [[], [("a", 2)]])
