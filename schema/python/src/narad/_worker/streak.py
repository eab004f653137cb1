"""Lets the thread of a blocking worker's only handler go from job to job without the event loop.

To the event loop a streak is one long job, whose delivery changes. The thread goes on only while all is plain: the
handler has returned, its ack has succeeded, and another record has come with that answer. All else is left to the
worker.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, Union

from .._client.calls import Calls
from .._process.green import native_lock
from .._records import Delivery
from .acks import Polled
from .leases import Hold, Keeper

#: A poll's result, or the rest of that poll, which the event loop has to run.
Begun = Union[Polled, Coroutine[Any, Any, Polled]]


class Borrower(Protocol):
    """What a blocking client offers to the thread of a streak."""

    def is_stopped(self) -> bool: ...

    def begin(self, start: Callable[[Calls], Coroutine[Any, Any, Polled]]) -> Begun: ...


class Streak:
    def __init__(
        self,
        first: Delivery,
        keeper: Keeper,
        borrower: Borrower,
        may_carry: Callable[[Delivery], bool],
        visibility_ms: int,
    ) -> None:
        self.delivery = first
        self.hold: Hold = first._hold
        #: When the present handler began, or the last one ended.
        self.began = time.monotonic()
        #: The poll that carries the ack of `delivery`, if the thread has left one to the worker.
        self.last_poll: Begun | None = None
        self._keeper = keeper
        self._borrower = borrower
        self._may_carry = may_carry
        self._visibility_ms = visibility_ms
        self._is_over = False
        #: Held during a poll, which never waits for the event loop, and not for long.
        self._lock = native_lock()

    def advance(self) -> Delivery | None:
        """On the handler's thread, after it has returned: acks its job, and returns the next."""
        with self._lock:
            done = self.delivery
            if self._is_over or self.hold.gone or self.hold.told or not self._may_poll(done):
                return None
            self._keeper.release(done)
            try:
                polled = self._borrower.begin(
                    lambda client: client._ack_and_consume(done.topic, [done], 1, self._visibility_ms)
                )
            except RuntimeError:  # the client is closed, which the worker's own ack reports
                return None
            self.began = time.monotonic()
            if isinstance(polled, tuple) and polled[0] == [None] and len(polled[1]) == 1:
                if self._may_poll(delivery := polled[1][0]):
                    self.hold.settled()
                    delivery.topic = done.topic
                    self.delivery, self.hold = delivery, self._keeper.hold(delivery)
                    return delivery
            self.last_poll = polled
            return None

    def _may_poll(self, ack: Delivery) -> bool:
        return self._may_carry(ack) and not self._borrower.is_stopped()

    def end(self) -> None:
        """On the event loop. From here on the attributes stay as they are."""
        with self._lock:
            self._is_over = True


def present(first: Delivery) -> Delivery:
    """The delivery that the handler of a job has now."""
    streak: Streak | None = first._hold.streak
    return streak.delivery if streak else first
