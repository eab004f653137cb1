"""How a worker leases records.

With one topic it has one poll in flight. Several it probes in order, without parking. When all are empty, it parks
polls for one record each, and takes the first record that comes. The other polls are left to end, and their records go
back uncounted.

A handler that keeps the interpreter's lock, or blocks the event loop, would keep those records from going back. So
every parked poll reserves a slot. With fewer free slots than topics, the later topics are probed at short intervals.
A topic with a rate saves up less than such an interval, so while it gives the jobs, its poll is parked first.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Protocol

from .._client.calls import Calls
from .._client.poll_router import BRIEF_WAIT_MS
from .._connection.waiting import spawn
from .._errors import TRANSIENT, NaradError
from .._process.green import log
from .._records import Delivery
from .acks import AckSender
from .jobs import JobTable
from .settings_cache import SettingsCache
from .settling import Task
from .topics import TopicPicker
from .window import PrefetchWindow

#: A parked poll keeps its slot from other topics so long.
_POLL_MS = 1_000
#: With one topic that does not matter, and idle workers should cost their node little.
_SINGLE_TOPIC_POLL_MS = 10_000
#: The interval of probes at topics without a parked poll. It grows with the topics, to about 50 calls a second.
_PROBE_MS = 200
_PROBE_PER_TOPIC_MS = 20
#: The code that stands for an empty answer while a partition cannot be read.
_UNREADABLE = "closed"
#: A probe that takes this long has waited for a silent owner.
_SLOW_PROBE_S = 1.0
#: How long probes then pass over slow owners, so that such waits take a tenth of the time.
_HURRY_S = 10.0
#: How long probes wait for a record that is going back: enough for an owner that is there.
_RETURN_S = 1.0
#: A node that ends long polls at once must not be asked in a tight loop.
_PAUSE_S = 0.05


class Receiver(Protocol):
    """The worker, as its polls see it."""

    def may_poll(self) -> bool: ...

    def admit(self, topic: str, deliveries: list[Delivery], free_slots: int) -> None: ...

    def refuse(self, topic: str, deliveries: list[Delivery]) -> list[Task]: ...

    def advance(self) -> None: ...


class Poller:
    def __init__(
        self,
        client: Calls,
        topic_picker: TopicPicker,
        visibility_ms: int,
        worker: Receiver,
        jobs: JobTable,
        acks: AckSender,
        window: PrefetchWindow,
        settings_cache: SettingsCache,
    ) -> None:
        self._client = client
        self._topic_picker = topic_picker
        self._visibility_ms = visibility_ms
        self._worker = worker
        self._jobs = jobs
        self._acks = acks
        self._window = window
        self._settings_cache = settings_cache

        self._latest_topic = ""
        self._cut_off: set[str] = set()
        self._hurry_until = dict.fromkeys(topic_picker.names, 0.0)
        self._returning: list[Task] = []
        self._is_idle = False
        #: The open ones, by topic. The result is False after an error, or an empty answer that came at once.
        self.long_polls: dict[str, asyncio.Task[bool]] = {}

    def report_outage(self, topic: str, error: NaradError | None) -> None:
        """Warns once when a topic can no longer be consumed, and once when it can be again."""
        if error and topic not in self._cut_off:
            self._cut_off.add(topic)
            log(logging.WARNING, "cannot consume %s, still trying: %s", topic, error)
        elif not error and topic in self._cut_off:
            self._cut_off.remove(topic)
            log(logging.WARNING, "%s can be consumed again", topic)

    def send_acks_left_behind(self) -> None:
        """Without a window they keep their slots, so that no job starts before the last one's ack is answered."""
        self._acks.send_separate()
        if len(self._topic_picker.names) > 1 and not self._window.size():
            self._acks.send_queued(but_of=self._topic_picker.plan(1)[0][0])

    async def fetch(self, free_slots: int) -> None:
        """Leases records for `room` slots, which are free and not reserved, and for the window."""
        topics = self._topic_picker.names
        if len(self._settings_cache.known) < len(topics):
            # All come before the first poll, since a busy topic would hide a misspelt later one.
            await self._settings_cache.look_up(topics[len(self._settings_cache.known)])
        elif len(topics) == 1:
            await self._poll_only(topics[0], free_slots)
        elif not await self._probe_all(free_slots):
            self._acks.stop_waiting()
            await self._idle(free_slots + len(self.long_polls))

    async def _poll_only(self, topic: str, free_slots: int) -> None:
        ahead = self._window.size()
        if acks := self._jobs.take_succeeded():
            self._acks.waits_for_poll = True
            poll = self._client._ack_and_consume(topic, acks, free_slots, ahead, BRIEF_WAIT_MS, self._visibility_ms)
            got = await self._acks.finish_poll(acks, poll)
        else:
            self._acks.stop_waiting()
            got = await self._client._poll_for_worker(
                topic, free_slots, _SINGLE_TOPIC_POLL_MS, self._visibility_ms, TRANSIENT, ahead=ahead
            )
            self.report_outage(topic, None)

        if got:
            self._worker.admit(topic, got, free_slots)
        else:
            self._settings_cache.note_empty(topic)

    async def _probe_all(self, free_slots: int) -> bool:
        """False if all topics are empty."""
        self._acks.waits_for_poll = True
        for topic, records in self._topic_picker.plan(free_slots):
            if self._returning:  # a probe would miss these records, so the round begins anew
                returning = self._returning
                self._returning = []
                await asyncio.wait(returning, timeout=_RETURN_S)
                return True
            if not self._worker.may_poll():
                return True

            ahead = self._topic_picker.share_of(topic, self._window.size())
            if deliveries := await self._probe(topic, records, ahead):
                self._topic_picker.charge(topic, len(deliveries))
                self._latest_topic = topic
                self._acks.send_queued()
                self._worker.admit(topic, deliveries, free_slots)
                return True
            self._settings_cache.note_empty(topic)
        return False

    async def _probe(self, topic: str, records: int, ahead: int) -> list[Delivery]:
        """Asks all owners. A topic that cannot be read counts as empty, so that it does not stop the others."""
        began_at = time.monotonic()
        # A node waits a second for a silent owner, but only briefly in a poll that may park.
        wait_ms = BRIEF_WAIT_MS if began_at < self._hurry_until[topic] else 0

        got = None
        if acks := self._jobs.take_succeeded(lambda delivery: delivery.topic == topic):
            poll = self._client._ack_and_consume(topic, acks, records, ahead, wait_ms, self._visibility_ms)
            got = await self._acks.finish_poll(acks, poll)

        try:
            if got is None:
                retry_codes = TRANSIENT - {_UNREADABLE}
                got = await self._client._poll_for_worker(
                    topic, records, wait_ms, self._visibility_ms, retry_codes, ahead=ahead
                )
            self.report_outage(topic, None)
        except NaradError as error:
            if error.code != _UNREADABLE:
                raise
            self.report_outage(topic, error)
            got = []

        if time.monotonic() - began_at >= _SLOW_PROBE_S:
            self._hurry_until[topic] = began_at + _HURRY_S
        return got

    async def _idle(self, slots: int) -> None:
        """Returns when a record has come, or the topics without a parked poll are to be probed."""
        topics = [topic for topic, _ in self._topic_picker.plan(slots)]
        topics.sort(key=lambda topic: not (topic == self._latest_topic and self._settings_cache.known[topic].has_rate))
        parks_all = slots >= len(topics)
        wait_ms = _POLL_MS if parks_all else max(_PROBE_MS, _PROBE_PER_TOPIC_MS * len(topics))
        self._is_idle = True
        try:
            while self._is_idle and self._worker.may_poll():
                for topic in topics:
                    if topic not in self.long_polls and len(self.long_polls) < slots:
                        self.long_polls[topic] = spawn(self._long_poll(topic, wait_ms))
                ended_at, _ = await asyncio.wait(self.long_polls.values(), return_when=asyncio.FIRST_COMPLETED)
                if not all(poll.result() for poll in ended_at):
                    self._is_idle = False
                    await asyncio.sleep(_PAUSE_S)
                self._is_idle &= parks_all
        finally:
            self._is_idle = False

    async def _long_poll(self, topic: str, wait_ms: int) -> bool:
        """Leaves errors to the next probes: after an outage, the first topic to answer need not be the most urgent."""
        began_at = time.monotonic()
        try:
            deliveries = await self._client._poll_for_worker(topic, 1, wait_ms, self._visibility_ms, frozenset())
        except (NaradError, RuntimeError):  # the latter: the client is closed
            return False
        finally:
            del self.long_polls[topic]
            self._worker.advance()

        if deliveries and self._is_idle:
            self._latest_topic = topic
            self._is_idle = False
            self._worker.admit(topic, deliveries, 1)
        elif deliveries:
            self._returning += self._worker.refuse(topic, deliveries)
        else:
            self._settings_cache.note_empty(topic)
        return bool(deliveries) or time.monotonic() - began_at >= _PAUSE_S
