"""Acks that go out with a worker's next poll, so that a job takes one call and not two."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ._errors import NaradError
from ._records import Delivery

#: Acks these, and returns their results with the next records.
Poll = Callable[[list[Delivery]], Awaitable[tuple[list["NaradError | None"], list[Delivery]]]]


class NotCarried(Exception):
    """No poll has brought a final answer, so the job sends its ack by itself."""


class Acks:
    """Takes an ack only while a poll is sure to follow soon. The worker's running jobs bound the queue."""

    def __init__(self) -> None:
        self.is_open = False
        self._queued: list[tuple[Delivery, asyncio.Future[NaradError | None]]] = []

    def __len__(self) -> int:
        return len(self._queued)

    def add(self, delivery: Delivery) -> asyncio.Future[NaradError | None]:
        """The future has the ack's result, or raises `NotCarried`."""
        self._queued.append((delivery, asyncio.Future()))
        return self._queued[-1][1]

    def close(self) -> None:
        """Leaves the queued acks, and further ones, to their jobs."""
        queued, self._queued, self.is_open = self._queued, [], False
        _give_up(queued)

    async def send(self, poll: Poll) -> list[Delivery]:
        queued, self._queued = self._queued, []
        try:
            results, deliveries = await poll([delivery for delivery, _ in queued])
            for (_, answer), error in zip(queued, results):
                if not answer.done() and (error is None or error.code == "staleLease"):
                    answer.set_result(error)
            return deliveries
        finally:
            _give_up(queued)


def _give_up(queued: list[tuple[Delivery, asyncio.Future[NaradError | None]]]) -> None:
    for _, answer in queued:
        if not answer.done():
            answer.set_exception(NotCarried())
