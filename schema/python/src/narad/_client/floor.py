"""Lets a record that may kill its process run while no worker of its client holds another lease, or polls for one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Floor:
    """Shared by the workers of a client. Not by those of a process, so that handlers can wait for another's jobs."""

    def __init__(self) -> None:
        #: For each worker: whether it holds a lease or polls. A poll is waited for and not cancelled,
        #: since records that are on their way are leased meanwhile.
        self.workers: list[Callable[[], bool]] = []
        #: While a job has the floor: done when it leaves. No poll and no other handler may begin before that.
        self.taken: asyncio.Future[None] | None = None

    def take(self) -> None:
        self.taken = asyncio.get_running_loop().create_future()

    def leave(self) -> None:
        if self.taken is not None:
            self.taken.cancel()
            self.taken = None

    def is_clear(self) -> bool:
        return not any(is_busy() for is_busy in self.workers)
