"""Acks that go out with a worker's next poll, so that a job takes one call and not two."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ._errors import NaradError
from ._records import Delivery

#: Acks these, and returns their results with the next records.
Poll = Callable[[list[Delivery]], Awaitable[tuple[list["NaradError | None"], list[Delivery]]]]
#: Acks of a partition that go by themselves after a poll has left one undone. Trying again finds one that has moved.
_DETOURS = 100


class NotCarried(Exception):
    """No poll has brought a final answer, so the job sends its ack by itself."""


class Acks:
    """Takes an ack only while a poll is sure to follow soon. The worker's running jobs bound the queue."""

    def __init__(self) -> None:
        self.is_open = False
        self._queued: list[tuple[Delivery, asyncio.Future[NaradError | None]]] = []
        self._detours: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._queued)

    def takes(self, delivery: Delivery) -> bool:
        partition = delivery.lease[0]
        if self._detours.get(partition):
            self._detours[partition] -= 1
            return False
        # No other record may be leased before one that runs alone is settled.
        return self.is_open and not delivery.alone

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
            for at, (delivery, answer) in enumerate(queued):
                if at >= len(results) or ((error := results[at]) and error.code != "staleLease"):
                    self._detours[delivery.lease[0]] = _DETOURS
                elif not answer.done():
                    answer.set_result(error)
            return deliveries
        finally:
            _give_up(queued)


def _give_up(queued: list[tuple[Delivery, asyncio.Future[NaradError | None]]]) -> None:
    for _, answer in queued:
        if not answer.done():
            answer.set_exception(NotCarried())
