"""Lets a record that may kill its process run while no worker of its client holds another lease, or polls for one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class IsolationLock:
    """Shared by the workers of a client. Not by those of a process, so that handlers can wait for another's jobs."""

    def __init__(self) -> None:
        #: For each worker: whether it holds a lease or polls. A poll is waited for and not cancelled,
        #: since records that are on their way are leased meanwhile.
        self.workers: list[Callable[[], bool]] = []
        #: While a job has the floor: done when it leaves. No poll and no other handler may begin before that.
        self.held: asyncio.Future[None] | None = None

    def acquire(self) -> None:
        self.held = asyncio.get_running_loop().create_future()

    def release(self) -> None:
        if self.held is not None:
            self.held.cancel()
            self.held = None

    def are_workers_idle(self) -> bool:
        return not any(is_busy() for is_busy in self.workers)
