"""How a worker of several topics leases records.

It probes them in order, without parking. When all are empty, it parks a poll for one record at each, and takes the
first record that comes. The other polls are left to end, since cancelling one could strand a lease, and their records
go back uncounted.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from ._errors import TRANSIENT, NaradError
from ._green import log
from ._records import Delivery
from ._topics import Schedule

if TYPE_CHECKING:
    from ._client import Client

#: Short enough to notice a silent node soon.
POLL_MS = 10_000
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
        self, client: Client, schedule: Schedule, visibility_ms: int, start: Start, may_poll: Callable[[], bool]
    ) -> None:
        self._client = client
        self._schedule = schedule
        self._visibility_ms = visibility_ms
        self._start = start
        self._may_poll = may_poll
        self._unchecked = list(schedule.names)
        self._unreadable: set[str] = set()
        self._hurry_until = dict.fromkeys(schedule.names, 0.0)
        self._returning: list[asyncio.Task[None]] = []
        self._is_idle = False
        #: The latest of each topic. Its result says whether it was answered.
        self.long_polls: dict[str, asyncio.Task[bool]] = {}

    async def fetch(self, room: int) -> None:
        """Starts up to `room` jobs."""
        while self._unchecked:  # a busy topic would hide a misspelt later one
            await self._client._retry_rules(self._unchecked[0])
            del self._unchecked[0]
        for topic, records in self._schedule.plan(room):
            if self._returning:  # a probe would miss these records, so the round begins anew
                returning, self._returning = self._returning, []
                await asyncio.wait(returning, timeout=_RETURN_S)
                return
            if not self._may_poll():
                return
            if deliveries := await self._probe(topic, records):
                self._schedule.charge(topic, len(deliveries))
                for delivery in deliveries:
                    self._start(topic, delivery, True)
                return
        await self._idle()

    async def _probe(self, topic: str, records: int) -> list[Delivery]:
        """Asks all owners. A topic that cannot be read counts as empty, so that it does not stop the others."""
        began = time.monotonic()
        # A node waits a second for a silent owner, but only briefly in a poll that may park.
        wait_ms = int(began < self._hurry_until[topic])
        try:
            got = await self._client._lease(topic, records, wait_ms, self._visibility_ms, TRANSIENT - {_UNREADABLE})
            self._unreadable.discard(topic)
        except NaradError as error:
            if error.code != _UNREADABLE:
                raise
            if topic not in self._unreadable:
                self._unreadable.add(topic)
                log(logging.WARNING, "%s: cannot consume, still trying: %s", topic, error)
            got = []
        if time.monotonic() - began >= _SLOW_PROBE_S:
            self._hurry_until[topic] = began + _HURRY_S
        return got

    async def _idle(self) -> None:
        self._is_idle = True
        try:
            while self._is_idle and self._may_poll():
                began = time.monotonic()
                for topic in self._schedule.names:
                    if topic not in self.long_polls or self.long_polls[topic].done():
                        self.long_polls[topic] = asyncio.create_task(self._long_poll(topic))
                        self._client._floor.add(self.long_polls[topic])
                ended, _ = await asyncio.wait(self.long_polls.values(), return_when=asyncio.FIRST_COMPLETED)
                if not all(poll.result() for poll in ended) or (self._is_idle and time.monotonic() - began < _PAUSE_S):
                    self._is_idle = False
                    await asyncio.sleep(_PAUSE_S)
        finally:
            self._is_idle = False

    async def _long_poll(self, topic: str) -> bool:
        """Leaves errors to the next probes: after an outage, the first topic to answer need not be the most urgent."""
        try:
            deliveries = await self._client._lease(topic, 1, POLL_MS, self._visibility_ms, frozenset())
        except (NaradError, RuntimeError):  # the latter: the client is closed
            return False
        for delivery in deliveries:
            job = self._start(topic, delivery, self._is_idle)
            if not self._is_idle:
                self._returning.append(job)
            self._is_idle = False
        return True
