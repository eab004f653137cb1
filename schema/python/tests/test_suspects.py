"""What is particular to Python when a client leaves a node. outage_cases.toml has the rest."""

import asyncio
import contextlib
import socket
import unittest
from unittest import mock

from support import CLUSTER, HOSTED, PROGRAMS, Case, counting, numbered, run, until

import narad
from narad._client.owners import partition_for_key
from narad._connection.connection import Connection
from narad._connection.known_nodes import parse_address
from narad._connection.suspects import _ADDRESSES_MAX, Suspects, Suspicion
from narad._protocol.session import Failure


class FullTables(unittest.TestCase):
    def test_a_new_suspicion_outlasts_the_clearing_of_the_old_ones(self):
        suspects = Suspects()
        for port in range(_ADDRESSES_MAX + 1):
            suspects.add(("former", port), None, "unreachable")

        suspects.add(("new", 1), "n1", "silent")
        self.assertEqual(list(suspects.by_address), [("new", 1)])


class SeveralAddresses(unittest.TestCase):
    def test_a_failed_login_at_one_address_leaves_the_node_a_suspect(self):
        suspects = Suspects()
        suspects.add(("first", 1), "n1", "disk_full")
        suspects.add(("second", 1), "n1", "disk_full")

        suspects.add(("first", 1), None, "unreachable")
        self.assertEqual(suspects.for_node("n1"), Suspicion("n1", "disk_full"))


class SilentFirstAddress(Case):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        ids = {member.addr: member.id for member in await self.client.members()}
        self.first = ids[self.servers[0]]
        self.second = ids[self.servers[1]]
        self.relay = await self.start_relay()
        self.addresses = [self.relay.address, self.servers[1]]

    def dial_in_sequence(self):
        """A busy machine must not let the second address win."""
        self.patch("narad._connection.connector.NEXT_DIAL_S", 600)

    async def test_only_the_dial_that_wins_logs_in(self):
        async def greet_together(connection, known_nodes):
            error = await greet(connection, known_nodes)
            greeted.append(connection)
            if len(greeted) == 2:
                both.set()
            await both.wait()
            return error

        greet, greeted, both = Connection.handshake, [], asyncio.Event()
        with mock.patch.object(Connection, "handshake", greet_together), counting(Connection, "log_in") as logins:
            await self.connect(self.addresses, call_s=600).describe_topic(self.topic)

        still_open = [connection for connection in greeted if connection.is_usable()]
        self.assertEqual(len(still_open), 1)
        self.assertEqual(logins.call_args_list, [mock.call(*still_open)])

    async def test_a_silent_address_does_not_hide_the_others_of_its_name(self):
        entries = [socket.getaddrinfo(*parse_address(server), type=socket.SOCK_STREAM)[0] for server in self.addresses]
        self.patch("socket.getaddrinfo", lambda *_, **__: entries)
        self.patch("narad._connection.channel.CONNECT_S", 600)
        self.relay.silence()

        client = self.connect(["queue.test"], call_s=600, give_up_s=0)
        self.assertEqual((await client.info()).id, self.second)
        await until(lambda: self.relay.ended)

    async def test_only_an_unconfirmed_refusal_of_a_login_leads_to_another_node(self):
        async def refuse_at_first(connection):
            return refusal if connection.node_id == self.first else await log_in(connection)

        log_in = Connection.log_in
        self.dial_in_sequence()
        self.patch("narad._connection.connection.Connection.log_in", refuse_at_first)

        refusal = narad.NaradError("refused", "wrong password", detail="unconfirmed")
        self.assertEqual((await self.connect(self.addresses, give_up_s=0).info()).id, self.second)

        refusal.detail = "wrong_secret"
        with self.assertRaisesRegex(narad.NaradError, "wrong password"):
            await self.connect(self.addresses).info()

    async def test_a_borrowers_call_is_repeated_and_the_stand_in_is_lent(self):
        self.dial_in_sequence()
        self.patch("narad._connection.connection._LINGER_S", 600)
        self.patch("narad._blocking.executor._CONTENDED_S", 0)
        client = narad.BlockingClient(self.addresses, call_s=600, give_up_s=0)
        self.addCleanup(client.close)
        line = client._executor.client._channel

        async def ask_until_lent():
            while not line.is_detached:
                await asyncio.to_thread(client.info)

        await ask_until_lent()
        abandoned = line._connection
        self.relay.silence()
        self.assertEqual((await asyncio.to_thread(client.info)).id, self.second)

        await ask_until_lent()
        self.assertIsNone(abandoned.transport.session.ended)

    async def test_event_loops_of_one_call_each_avoid_a_suspect_and_probe_it(self):
        async def ask():
            return (await asyncio.to_thread(asyncio.run, client.info())).id

        self.dial_in_sequence()
        client = self.connect(self.addresses, call_s=600)
        self.assertEqual((await client.info()).id, self.first)
        self.relay.silence()
        self.assertEqual([(await client.info()).id, await ask()], [self.second] * 2)

        suspects = client._channel.suspects
        self.assertIn(parse_address(self.relay.address), suspects.by_address)
        client._current_state().close()  # this event loop sends no more probes
        self.relay.cut()
        while suspects.by_address:
            self.assertEqual(await ask(), self.second)

    async def test_a_forked_child_avoids_its_parents_suspect_and_probes_it(self):
        for kind in "plain", "gevent":
            program = await self.start(PROGRAMS / "suspects.py", kind, NARAD_SERVER=",".join(self.addresses), **HOSTED)
            self.assertEqual(await program.line(), self.first)

            self.relay.silence()
            program.say("silent")
            self.assertEqual([await program.line(), await program.line()], [self.second] * 2)

            self.relay.cut()
            program.say("back")
            await program.ended(0)


class RetiredConsumer(Case):
    """An answer to a closed socket would reset the connection, and could discard a job's confirmation."""

    async def retire_with_open_probe(self):
        """Returns the future of the probe, whose answer the relay holds."""
        self.relay = await self.start_relay()
        client = self.connect([self.relay.address], call_s=600)

        await self.client.produce(self.topic, numbered(1))
        while not await client.consume(self.topic, wait_ms=1_000):
            pass

        connection = client._channel.current_connection()
        self.relay.hold_answers()
        probe = connection.ask_for_info()
        connection.retire()
        return probe

    async def test_it_reads_the_answer_that_is_due(self):
        self.patch("narad._connection.connection._LINGER_S", 600)
        probe = await self.retire_with_open_probe()

        self.relay.pass_answers()
        self.assertNotIsInstance(await probe, Failure)

    async def test_it_closes_if_that_answer_never_comes(self):
        self.patch("narad._connection.connection._LINGER_S", 0)
        probe = await self.retire_with_open_probe()

        self.assertIsInstance(await probe, Failure)


class Queues(Case):
    partitions = 3
    settings = {"dedup_until_done": True}  # so the open call stays open
    is_steady = False

    async def test_queued_records_draw_new_ids_and_pass_a_stuck_call(self):
        owners = [one.owner for one in (await self.client.describe_topic(self.topic)).partitions]
        leader = next(member.id for member in await self.client.members() if member.role == "leader")
        away = next(owner for owner in owners[1:] if owner != leader)
        key = next(one.value for one in numbered(100) if owners[partition_for_key(one.value, 3)] == away)

        self.patch("narad._client.owners._OWNER_WAIT_S", 60)  # a busy machine is no outage
        client = self.connect(self.servers, call_s=600, dedup_ids=True)
        await client.produce(self.topic, numbered(60))
        await self.until_settled()
        before = (await self.client.describe_topic(self.topic)).partitions[owners.index(away)].hwm

        await run(CLUSTER, "pause", away)
        try:
            with mock.patch.object(client, "_attempt", wraps=client._attempt) as calls:
                stuck = asyncio.create_task(client.produce(self.topic, [narad.Record(b"stuck", key)]))
                await until(lambda: calls.called)
            await asyncio.gather(*(client.produce(self.topic, [one]) for one in numbered(60)))
            self.assertFalse(stuck.done())
        finally:
            await run(CLUSTER, "resume", away)

        await stuck
        await self.until_settled()
        stored = [one.record.value async for one in self.client.replay(self.topic, owners.index(away))]
        self.assertEqual(stored[before:], [b"stuck"])
        self.assertGreaterEqual(sum(one.hwm for one in (await self.client.describe_topic(self.topic)).partitions), 121)


class WithIdleWorker(Case):
    partitions = 3

    @contextlib.asynccontextmanager
    async def working(self, client):
        """Yields a function that lists the waits of the polls so far."""
        stop = asyncio.Event()
        with mock.patch.object(client, "_send_poll", wraps=client._send_poll) as polls:
            worker = asyncio.create_task(client.work(self.topic, mock.AsyncMock(), stop=stop))
            try:
                yield lambda: [call.args[5] for call in polls.call_args_list]
            finally:
                stop.set()
                await worker


class IdleWorker(WithIdleWorker):
    async def test_it_lists_the_members_only_when_a_probe_shows_a_change(self):
        client = self.connect(self.servers)
        with counting(Connection, "watch_members") as turns, counting(Connection, "_learn_members") as listings:
            async with self.working(client):
                await until(lambda: turns.call_count > listings.call_count + 3)

                members = await self.client.members()
                other = next(one.id for one in members if one.role != "leader" and one.addr != self.servers[0])
                before = client._known_nodes._members[other]
                await run(CLUSTER, "restart", other)
                await until(lambda: client._known_nodes._members[other] != before)


class IdleBesideSilentOwner(WithIdleWorker):
    is_steady = False

    async def test_its_poll_ends_when_an_owner_is_out_of_reach(self):
        members = await self.client.members()
        away = next(one.id for one in members if one.role != "leader" and one.addr != self.servers[0])
        self.patch("narad._worker.polls._SINGLE_TOPIC_POLL_MS", 60_000)

        async with self.working(self.connect(self.servers[:1])) as waits:
            await until(lambda: waits()[-1:] == [60_000])
            await run(CLUSTER, "pause", away)
            try:
                # The node times these polls too, and they would all fit into that of the worker.
                for _ in range(45):
                    if waits()[-1] != 60_000:
                        break
                    await self.client.consume(self.topic, wait_ms=1_000)
                self.assertLessEqual(waits()[-1], 1_000)
            finally:
                await run(CLUSTER, "resume", away)
            await until(lambda: waits()[-1] == 60_000)
