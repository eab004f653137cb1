"""Lets a record that may kill its process run while no worker of its client holds another lease, or polls for one."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any


class Floor:
    """Shared by the workers of a client. Not by those of a process, so that handlers can wait for another's jobs."""

    def __init__(self) -> None:
        #: Polls, and jobs until they are settled.
        self._busy: set[asyncio.Future[Any]] = set()
        self._alone: asyncio.Future[None] | None = None
        #: While a job has the floor: done when it leaves. No poll and no other handler may begin before that.
        self.taken: asyncio.Future[None] | None = None

    def add(self, work: asyncio.Future[Any]) -> None:
        self._busy.add(work)
        work.add_done_callback(self._remove)

    def _remove(self, work: asyncio.Future[Any]) -> None:
        self._busy.discard(work)
        self.leave(work)

    @contextlib.contextmanager
    def polling(self) -> Iterator[None]:
        """A poll is waited for and not cancelled, since records that are on their way are leased meanwhile."""
        poll = asyncio.get_running_loop().create_future()
        self.add(poll)
        try:
            yield
        finally:
            poll.cancel()

    def take(self, job: asyncio.Future[None]) -> None:
        self._alone, self.taken = job, job.get_loop().create_future()

    def leave(self, job: asyncio.Future[None]) -> None:
        if job is self._alone and self.taken is not None:
            self.taken.cancel()
            self._alone = self.taken = None

    async def cleared(self, stopping: asyncio.Future[None]) -> None:
        """Waits until the job that has the floor is the only one, or its worker stops."""
        while not stopping.done():
            other = next((work for work in self._busy if work is not self._alone and not work.done()), None)
            if other is None:
                return
            await asyncio.wait([other, stopping], return_when=asyncio.FIRST_COMPLETED)
