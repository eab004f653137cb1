"""Acks that go out with a worker's next poll, so that a job takes one call and not two."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Optional

from .._client.sender import Unsettled
from .._errors import NaradError
from .._records import Delivery

#: The results of a poll's acks, and the next records.
Polled = tuple[list[Optional[NaradError]], list[Delivery]]
#: The result of an ack that a poll carries. It is None without a final answer, and the job then sends the ack itself.
Carried = asyncio.Future[Optional[Unsettled]]
Queued = tuple[Delivery, Carried]
#: Acks of a partition that go by themselves after a poll has left one undone. Trying again finds one that has moved.
_DETOURS = 100


class Acks:
    """Takes an ack only while a poll is sure to follow soon. The worker's running jobs bound the queue."""

    def __init__(self) -> None:
        self.is_open = False
        self._queued: list[Queued] = []
        self._detours: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._queued)

    def takes(self, delivery: Delivery) -> bool:
        # No other record may be leased before one that runs alone is settled.
        return self.is_open and not delivery.alone and not self._detours.get(delivery.lease[0])

    def add(self, delivery: Delivery) -> Carried | None:
        """None if no poll is to carry this ack."""
        if self.takes(delivery):
            self._queued.append((delivery, asyncio.get_running_loop().create_future()))
            return self._queued[-1][1]
        if self._detours.get(delivery.lease[0]):
            self._detours[delivery.lease[0]] -= 1
        return None

    def close(self) -> None:
        """Leaves the queued acks, and further ones, to their jobs."""
        queued, self._queued, self.is_open = self._queued, [], False
        _give_up(queued)

    def take(self) -> list[Queued]:
        """The acks for the next poll."""
        queued, self._queued = self._queued, []
        return queued

    async def carry(self, queued: list[Queued], poll: Awaitable[Polled], start: Callable[[Delivery], object]) -> None:
        """Starts the poll's jobs, and then gives the acks their results, so that no new job waits for an old one."""
        try:
            results, deliveries = await poll
            for delivery in deliveries:
                start(delivery)
            for at, (delivery, answer) in enumerate(queued):
                result = self.result(delivery, results[at : at + 1])
                if not answer.done():
                    answer.set_result(result)
        finally:
            _give_up(queued)

    def result(self, delivery: Delivery, results: list[NaradError | None]) -> Unsettled | None:
        """Of a carried ack, from the poll's result for it, if there is one."""
        if not results or ((error := results[0]) and error.code != "staleLease"):
            self._detours[delivery.lease[0]] = _DETOURS
            return None
        return [(delivery, error)] if error else []


def _give_up(queued: list[Queued]) -> None:
    for _, answer in queued:
        if not answer.done():
            answer.set_result(None)
