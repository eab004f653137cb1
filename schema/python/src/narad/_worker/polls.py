"""How a worker of several topics leases records.

It probes them in order, without parking. When all are empty, it parks polls for one record each, and takes the first
record that comes. The other polls are left to end, and their records go back uncounted.

A handler that keeps the interpreter's lock, or blocks the event loop, would keep those records from going back. So
every parked poll reserves a slot. With fewer free slots than topics, the later topics are probed at short intervals.
A topic with a rate saves up less than such an interval, so while it gives the jobs, its poll is parked first.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping

from .._client.calls import Calls
from .._client.settings import Rules
from .._connection.waiting import spawn
from .._errors import TRANSIENT, NaradError
from .._process.green import log
from .._records import Delivery
from .topics import Schedule

#: A parked poll keeps its slot from the other topics for this long.
_POLL_MS = 1_000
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

#: Makes a job of a topic's delivery. With False, the job only gives its record back.
Start = Callable[[str, Delivery, bool], "asyncio.Task[None]"]


class Polls:
    def __init__(
        self,
        client: Calls,
        schedule: Schedule,
        visibility_ms: int,
        start: Start,
        may_poll: Callable[[], bool],
        on_free_slot: Callable[[], None],
        rules: Mapping[str, Rules],
    ) -> None:
        self._client = client
        self._schedule = schedule
        self._visibility_ms = visibility_ms
        self._start = start
        self._may_poll = may_poll
        self._on_free_slot = on_free_slot
        self._rules = rules
        self._latest_topic = ""
        self._cut_off: set[str] = set()
        self._hurry_until = dict.fromkeys(schedule.names, 0.0)
        self._returning: list[asyncio.Task[None]] = []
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

    async def fetch(self, room: int) -> None:
        """Starts up to `room` jobs. That many slots are free, and not reserved."""
        slots = room + len(self.long_polls)
        for topic, records in self._schedule.plan(room):
            if self._returning:  # a probe would miss these records, so the round begins anew
                returning, self._returning = self._returning, []
                await asyncio.wait(returning, timeout=_RETURN_S)
                return
            if not self._may_poll():
                return
            if deliveries := await self._probe(topic, records):
                self._schedule.charge(topic, len(deliveries))
                self._latest_topic = topic
                for delivery in deliveries:
                    self._start(topic, delivery, True)
                return
        await self._idle(slots)

    async def _probe(self, topic: str, records: int) -> list[Delivery]:
        """Asks all owners. A topic that cannot be read counts as empty, so that it does not stop the others."""
        began = time.monotonic()
        # A node waits a second for a silent owner, but only briefly in a poll that may park.
        wait_ms = int(began < self._hurry_until[topic])
        try:
            got = await self._client._lease(topic, records, wait_ms, self._visibility_ms, TRANSIENT - {_UNREADABLE})
            self.report_outage(topic, None)
        except NaradError as error:
            if error.code != _UNREADABLE:
                raise
            self.report_outage(topic, error)
            got = []
        if time.monotonic() - began >= _SLOW_PROBE_S:
            self._hurry_until[topic] = began + _HURRY_S
        return got

    async def _idle(self, slots: int) -> None:
        """Returns when a record has come, or the topics without a parked poll are to be probed."""
        topics = [topic for topic, _ in self._schedule.plan(slots)]
        topics.sort(key=lambda topic: not (topic == self._latest_topic and self._rules[topic].has_rate))
        parks_all = slots >= len(topics)
        wait_ms = _POLL_MS if parks_all else max(_PROBE_MS, _PROBE_PER_TOPIC_MS * len(topics))
        self._is_idle = True
        try:
            while self._is_idle and self._may_poll():
                for topic in topics:
                    if topic not in self.long_polls and len(self.long_polls) < slots:
                        self.long_polls[topic] = spawn(self._long_poll(topic, wait_ms))
                        self._client._floor.add(self.long_polls[topic])
                ended, _ = await asyncio.wait(self.long_polls.values(), return_when=asyncio.FIRST_COMPLETED)
                if not all(poll.result() for poll in ended):
                    self._is_idle = False
                    await asyncio.sleep(_PAUSE_S)
                self._is_idle &= parks_all
        finally:
            self._is_idle = False

    async def _long_poll(self, topic: str, wait_ms: int) -> bool:
        """Leaves errors to the next probes: after an outage, the first topic to answer need not be the most urgent."""
        began = time.monotonic()
        try:
            deliveries = await self._client._lease(topic, 1, wait_ms, self._visibility_ms, frozenset())
        except (NaradError, RuntimeError):  # the latter: the client is closed
            return False
        finally:
            del self.long_polls[topic]
            self._on_free_slot()
        for delivery in deliveries:
            job = self._start(topic, delivery, self._is_idle)
            if self._is_idle:
                self._latest_topic = topic
            else:
                self._returning.append(job)
            self._is_idle = False
        return bool(deliveries) or time.monotonic() - began >= _PAUSE_S
