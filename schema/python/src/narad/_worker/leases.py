"""Extends the leases of running handlers, and tells the handler and the log when one is lost.

A lease whose owner is away is not lost, however long that takes: nobody else can be given the record meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections import defaultdict
from collections.abc import Callable

from .._client.calls import Calls
from .._connection.waiting import spawn, with_timeout
from .._errors import LEASE_GONE, NaradError
from .._process.green import log
from .._records import Delivery

#: One extension can be lost, and the next is still in time.
_EXTENSIONS_PER_LEASE = 3
#: Only an extension shows that a record has gone to another consumer, so long leases are extended this often too.
_INTERVAL_MAX_S = 10.0
#: The same for a worker that stops lost jobs, since this is how long a cancel takes.
_STOPPING_INTERVAL_MAX_S = 2.0
_WHY_LOST = "it ran out, or an operator or a cancel has ended it"


class LeaseState:
    """What a worker knows about one lease. The handler's thread uses it too."""

    __slots__ = (
        *("_logged", "_pid", "_warned", "began_at", "ended_at", "is_gone", "is_abandoned", "name"),
        *("is_interrupted", "start_by", "is_timed_out", "was_told", "extend_error", "expires_at"),
    )

    def __init__(self, name: tuple[str, int, int], expires_at: float, pid: int) -> None:
        self.name = name
        self._pid = pid
        self._logged = self._warned = False
        #: Of the monotonic clock. It passes only if the worker stands still, or its extensions are refused.
        self.expires_at = expires_at
        #: The lease is certainly of no use. One that is only past `until` counts until another consumer has it.
        self.is_gone = False
        #: The handler has learnt of the loss, and so may have left its work undone.
        self.was_told = False
        #: The handler has passed the time limit, so its result is ignored.
        self.is_timed_out = False
        #: Why the latest extension was refused.
        self.extend_error = ""
        #: A record that was fetched ahead goes back at this time, unless it has started.
        self.start_by = math.inf
        #: When its handler began and ended; 0 until then.
        self.began_at = self.ended_at = 0.0
        #: The worker was cancelled, and the handler's thread goes on.
        self.is_abandoned = False
        #: The worker has cancelled the handler, because the owner has ended the lease.
        self.is_interrupted = False

    def lost(self) -> bool:
        # Reads the clock, because the event loop may not have run since a stall. A child sees no extensions.
        if self.is_gone or (time.monotonic() >= self.expires_at and self._pid == os.getpid()):
            self.was_told = True
        return self.was_told or self.is_timed_out

    def log(self, level: int, what: str, error: BaseException | None = None) -> None:
        log(level, "%s/%d@%d %s", *self.name, what, error=error)

    def lose(self, why: str) -> None:
        self.is_gone = True
        fate = ", and is stopped" if self.is_interrupted else ""
        self._report(f"has lost its lease{fate}: {why}")

    def mark_unsettled(self, why: object) -> None:
        self.is_gone = True
        if isinstance(why, NaradError) and why.code in LEASE_GONE:
            # The client asks again after a lost answer, and then finds the lease settled.
            self._report("has no lease any more: it ran out, or an operator, a cancel or an earlier try has ended it")
        else:
            self._report(f"is not settled, and may be delivered again: {why}")

    def report_overdue(self) -> None:
        why = self.extend_error or "this process or its event loop stood still"
        self._report(f"has lost its lease: it was not extended in time: {why}")

    def report_unanswered(self) -> None:
        if not self._warned and not self._logged:
            self._warned = True
            self.log(logging.WARNING, "cannot have its lease extended, still trying")

    def mark_settled(self) -> None:
        self.expires_at = math.inf

    def _report(self, what: str) -> None:
        if not self._logged:
            self._logged = True
            self.log(logging.WARNING, what)


class LeaseKeeper:
    """Its client repeats a call until that is cancelled. `stop_handler` is given if the worker stops lost jobs."""

    def __init__(
        self, client: Calls, topic: str, visibility_ms: int, stop_handler: Callable[[LeaseState], None] | None = None
    ) -> None:
        self._client = client
        self._topic = topic
        self._visibility_ms = visibility_ms
        self._stop_handler = stop_handler
        interval_max_s = _STOPPING_INTERVAL_MAX_S if stop_handler else _INTERVAL_MAX_S
        self._interval_s = min(visibility_ms / 1000 / _EXTENSIONS_PER_LEASE, interval_max_s)
        self._pid = os.getpid()
        #: By partition and offset.
        self._held: dict[tuple[int, int], tuple[Delivery, LeaseState]] = {}

    def track(self, delivery: Delivery) -> LeaseState:
        place = delivery.lease[:2]
        if former := self._held.get(place):
            self._revoke(former[1], "this worker has received it again")
        expires_at = time.monotonic() + self._visibility_ms / 1000
        lease_state = delivery._lease_state = LeaseState((self._topic, *place), expires_at, self._pid)
        self._held[place] = delivery, lease_state
        return lease_state

    def _revoke(self, lease_state: LeaseState, why: str) -> None:
        """For a lease that its owner has certainly ended."""
        if self._stop_handler and not lease_state.is_interrupted:
            self._stop_handler(lease_state)
        lease_state.lose(why)

    def release(self, delivery: Delivery) -> None:
        place = delivery.lease[:2]
        if (held := self._held.get(place)) and held[0] is delivery:
            del self._held[place]

    def _holds(self, delivery: Delivery) -> bool:
        held = self._held.get(delivery.lease[:2])
        return held is not None and held[0] is delivery

    async def run(self) -> None:
        calls: set[asyncio.Task[None]] = set()
        try:
            while True:
                await asyncio.sleep(self._interval_s)
                now = time.monotonic()
                # A call for each partition: an owner that is away must not hold up the answer for other leases.
                partitions = defaultdict(list)
                for delivery, lease_state in list(self._held.values()):  # handlers' threads change it meanwhile
                    if not lease_state.is_gone:
                        partitions[delivery.lease.partition].append((delivery, lease_state))
                        if not lease_state.extend_error and now < lease_state.expires_at:
                            lease_state.expires_at = now + self._visibility_ms / 1000
                        elif lease_state.extend_error and now >= lease_state.expires_at:
                            lease_state.report_overdue()
                calls = {call for call in calls if not call.done()}
                calls.update(spawn(self._extend(held)) for held in partitions.values())
        finally:
            for call in calls:
                call.cancel()

    async def _extend(self, held: list[tuple[Delivery, LeaseState]]) -> None:
        expires_at = time.monotonic() + self._visibility_ms / 1000
        deliveries = [delivery for delivery, _ in held]
        errors: dict[object, Exception]
        try:
            call = self._client.extend(self._topic, deliveries, self._visibility_ms)
            unsettled = await with_timeout(self._interval_s * _EXTENSIONS_PER_LEASE, call)
            errors = {delivery.lease: error for delivery, error in unsettled}
        except asyncio.TimeoutError:  # later calls have taken over
            for delivery, lease_state in held:
                if self._holds(delivery):
                    lease_state.report_unanswered()
            return
        except (NaradError, RuntimeError) as failure:  # the latter: the client is closed
            errors = {delivery.lease: failure for delivery in deliveries}

        for delivery, lease_state in held:
            if not self._holds(delivery):  # its own ack may have overtaken the extension
                continue
            if (error := errors.get(delivery.lease)) is None:
                lease_state.expires_at = max(lease_state.expires_at, expires_at)
                lease_state.extend_error = ""
            elif isinstance(error, NaradError) and error.code == "staleLease":
                self._revoke(lease_state, _WHY_LOST)
            elif isinstance(error, NaradError) and error.code in LEASE_GONE:
                lease_state.lose(_WHY_LOST)
            else:
                lease_state.extend_error = str(error)
