"""Lets a job that may kill its process run while no other job of its client is leased."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class IsolationLock:
    """Held by a job that has to run alone. Meanwhile no poll and no other handler may begin.

    The workers of one client share it. Those of a whole process do not, so that a handler can wait
    for the jobs of another client.
    """

    def __init__(self) -> None:
        #: For each worker, a function that says whether it holds a lease or is polling. A poll is
        #: waited for and not cancelled, since records that are on their way are already leased.
        self.workers: list[Callable[[], bool]] = []
        #: None while the lock is free. Otherwise a future that is done when the lock is released.
        self.held: asyncio.Future[None] | None = None

    def acquire(self) -> None:
        """Takes the lock, which must be free. The caller then waits for `are_workers_idle`."""
        self.held = asyncio.get_running_loop().create_future()

    def release(self) -> None:
        """Frees the lock, and wakes the workers that wait for it."""
        if self.held is not None:
            self.held.cancel()  # the waiters only need the future to be done
            self.held = None

    def are_workers_idle(self) -> bool:
        """Returns whether no worker of the client holds a lease or is polling."""
        return not any(is_busy() for is_busy in self.workers)
