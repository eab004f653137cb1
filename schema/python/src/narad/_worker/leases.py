"""Extends the leases of a worker's jobs, and tells the handler and the log when one is lost.

A lease's *owner* is the node that owns its partition. A lease whose owner is away is not lost,
however long that takes, since nobody else can be given the record meanwhile.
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

#: How often a lease is extended within its time. One extension can be lost, and the next is still
#: in time.
_EXTENSIONS_PER_LEASE = 3
#: The longest time between extensions, even of long leases. Only an extension shows that a record
#: has gone to another consumer.
_INTERVAL_MAX_S = 10.0
#: The longest time for a worker with `stop_lost_jobs`, since it decides how soon a cancel takes
#: effect.
_STOPPING_INTERVAL_MAX_S = 2.0
_LOST_REASON = "it ran out, or an operator or a cancel has ended it"


class LeaseState:
    """What a worker knows about one lease. The handler's thread uses it too."""

    __slots__ = (
        "_is_delay_logged",
        "_is_loss_logged",
        "_pid",
        "began_at",
        "ended_at",
        "expires_at",
        "extend_error",
        "is_abandoned",
        "is_gone",
        "is_interrupted",
        "is_timed_out",
        "name",
        "start_by",
        "was_told",
    )

    def __init__(self, name: tuple[str, int, int], expires_at: float, pid: int) -> None:
        #: The record's topic, partition and offset.
        self.name = name
        self._pid = pid
        self._is_loss_logged = False
        self._is_delay_logged = False
        #: When the lease runs out, by the monotonic clock. That time is reached only if the worker
        #: stalls, or its extensions are refused.
        self.expires_at = expires_at
        #: Whether the lease is certainly of no use. One that has merely expired is still good until
        #: another consumer gets the record.
        self.is_gone = False
        #: Whether the handler has learnt of the loss, and so may have left its work undone.
        self.was_told = False
        #: Whether the handler has passed the time limit, so that its result is ignored.
        self.is_timed_out = False
        #: Why the latest extension was refused, or "" if it was not.
        self.extend_error = ""
        #: When a prefetched record is given back, unless it has started by then.
        self.start_by = math.inf
        #: When the handler began and ended. Each is 0 until then.
        self.began_at = 0.0
        self.ended_at = 0.0
        #: Whether the worker was cancelled while the handler's thread goes on.
        self.is_abandoned = False
        #: Whether the worker has cancelled the handler, because the owner has ended the lease.
        self.is_interrupted = False

    def tell_if_lost(self) -> bool:
        """Returns whether the handler should give up: its lease is lost, or its time limit is over.

        A loss sets `was_told`, after which the job is never acked, so only `Delivery.lease_lost`
        may call this. It reads the clock, because the event loop may not have run since a stall. A
        forked child ignores the clock, since it sees no extensions.
        """
        has_expired = time.monotonic() >= self.expires_at and self._pid == os.getpid()
        if self.is_gone or has_expired:
            self.was_told = True
        return self.was_told or self.is_timed_out

    def log(self, level: int, message: str, error: BaseException | None = None) -> None:
        """Logs a message about this record, after its name as in `mails/0@17`."""
        log(level, "%s/%d@%d %s", *self.name, message, error=error)

    def lose(self, reason: str) -> None:
        """Marks the lease as lost, and logs the reason."""
        self.is_gone = True
        fate = ", and is stopped" if self.is_interrupted else ""
        self._warn_once(f"has lost its lease{fate}: {reason}")

    def mark_unsettled(self, reason: object) -> None:
        """Gives up a lease that could not be acked or nacked, and logs that, once for a lease."""
        self.is_gone = True
        if isinstance(reason, NaradError) and reason.code in LEASE_GONE:
            # The message's "earlier try" is this client's own: after a lost answer it asks again,
            # and then finds the lease settled.
            self._warn_once(
                "has no lease any more: it ran out, or an operator, a cancel or an earlier try has ended it"
            )
        else:
            self._warn_once(f"is not settled, and may be delivered again: {reason}")

    def report_overdue(self) -> None:
        """Logs that the lease has run out because it was not extended in time."""
        reason = self.extend_error or "this process or its event loop stood still"
        self._warn_once(f"has lost its lease: it was not extended in time: {reason}")

    def report_unanswered(self) -> None:
        """Warns once that an extension of the lease got no answer."""
        if not self._is_delay_logged and not self._is_loss_logged:
            self._is_delay_logged = True
            self.log(logging.WARNING, "cannot have its lease extended, still trying")

    def mark_settled(self) -> None:
        """Records that the lease is settled, so that it never counts as expired."""
        self.expires_at = math.inf

    def _warn_once(self, message: str) -> None:
        """Logs the end of the lease, unless that has been logged already."""
        if not self._is_loss_logged:
            self._is_loss_logged = True
            self.log(logging.WARNING, message)


class LeaseKeeper:
    """Periodically extends the leases that a worker holds in one topic.

    Its client must retry a call until that is cancelled. `stop_handler` is given if the worker
    stops lost jobs.
    """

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
        #: The leases that are being extended, by partition and offset, which is `lease[:2]`.
        self._leases: dict[tuple[int, int], tuple[Delivery, LeaseState]] = {}

    def track(self, delivery: Delivery) -> LeaseState:
        """Begins to extend the delivery's lease, and attaches and returns its new state.

        If an earlier delivery of the same record is still being extended, its lease is lost.
        """
        position = delivery.lease[:2]
        former = self._leases.get(position)
        if former:
            _, former_state = former
            self._revoke(former_state, "this worker has received it again")

        expires_at = time.monotonic() + self._visibility_ms / 1000
        lease_state = LeaseState((self._topic, *position), expires_at, self._pid)
        delivery._lease_state = lease_state
        self._leases[position] = delivery, lease_state
        return lease_state

    def _revoke(self, lease_state: LeaseState, reason: str) -> None:
        """Marks a lease as lost that its owner has ended, and logs `reason`.

        If the worker stops lost jobs, it first tries to stop the handler, since the log's line says
        whether that was done.
        """
        if self._stop_handler and not lease_state.is_interrupted:
            self._stop_handler(lease_state)
        lease_state.lose(reason)

    def release(self, delivery: Delivery) -> None:
        """Stops extending the delivery's lease.

        A newer delivery of the same record is left alone.
        """
        position = delivery.lease[:2]
        tracked = self._leases.get(position)
        if tracked and tracked[0] is delivery:
            del self._leases[position]

    def _is_tracked(self, delivery: Delivery) -> bool:
        """Returns whether this very delivery is still being extended."""
        tracked = self._leases.get(delivery.lease[:2])
        return tracked is not None and tracked[0] is delivery

    async def run(self) -> None:
        """Extends all leases at each interval, until it is cancelled."""
        calls: set[asyncio.Task[None]] = set()
        try:
            while True:
                await asyncio.sleep(self._interval_s)
                by_partition = self._begin_round()

                # Each partition has its own call, since an owner that is away must not hold up the
                # answer for other leases.
                calls = {call for call in calls if not call.done()}
                for leases in by_partition.values():
                    calls.add(spawn(self._extend(leases)))
        finally:
            for call in calls:
                call.cancel()

    def _begin_round(self) -> dict[int, list[tuple[Delivery, LeaseState]]]:
        """Updates when each lease expires, and returns the leases to extend, by partition.

        A lease that has not expired counts as extended before any answer, since its owner may be
        away. One whose last extension was refused runs out instead, which is logged. Expired leases
        are returned too, since they are good until another consumer gets the record.
        """
        now = time.monotonic()
        by_partition = defaultdict(list)

        # The leases are copied, since handlers' threads may change `_leases` meanwhile.
        for delivery, lease_state in list(self._leases.values()):
            if lease_state.is_gone:
                continue
            by_partition[delivery.lease.partition].append((delivery, lease_state))

            has_expired = now >= lease_state.expires_at
            if not lease_state.extend_error and not has_expired:
                lease_state.expires_at = now + self._visibility_ms / 1000
            elif lease_state.extend_error and has_expired:
                lease_state.report_overdue()
        return by_partition

    async def _extend(self, leases: list[tuple[Delivery, LeaseState]]) -> None:
        """Extends the leases of one partition, and records the result in the state of each."""
        expires_at = time.monotonic() + self._visibility_ms / 1000
        deliveries = [delivery for delivery, _ in leases]

        errors: dict[object, Exception]
        try:
            call = self._client.extend(self._topic, deliveries, self._visibility_ms)
            unsettled = await with_timeout(self._interval_s * _EXTENSIONS_PER_LEASE, call)
            errors = {delivery.lease: error for delivery, error in unsettled}
        except asyncio.TimeoutError:  # the calls of later rounds have taken over
            for delivery, lease_state in leases:
                if self._is_tracked(delivery):
                    lease_state.report_unanswered()
            return
        except (NaradError, RuntimeError) as failure:  # RuntimeError: the client is closed
            errors = {delivery.lease: failure for delivery in deliveries}

        for delivery, lease_state in leases:
            if not self._is_tracked(delivery):  # its own ack may have overtaken the extension
                continue

            error = errors.get(delivery.lease)
            if error is None:
                lease_state.expires_at = max(lease_state.expires_at, expires_at)
                lease_state.extend_error = ""
            elif isinstance(error, NaradError) and error.code == "staleLease":
                self._revoke(lease_state, _LOST_REASON)
            elif isinstance(error, NaradError) and error.code in LEASE_GONE:
                # The topic or partition is unknown. Only `staleLease` stops a handler, since an
                # outage or a move must stop none.
                lease_state.lose(_LOST_REASON)
            else:  # the next round tries again
                lease_state.extend_error = str(error)
