"""Acks go out with a worker's next poll, so that a job takes one call and not two. The others go out together."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable

from .._client.calls import Calls, Polled
from .._records import Delivery
from .jobs import JobTable
from .settling import NO_ANSWER, SettleTasks, Task, running_task, settle

#: How long an ack waits for a poll to carry it, so that it has left within 10 ms.
ACK_WAIT_S = 0.008
#: Acks of a partition that go by themselves after a poll has left one undone. Trying again finds one that has moved.
_DETOURS = 100

Place = tuple[str, int]


def _place(delivery: Delivery) -> Place:
    return delivery.topic, delivery.lease[0]


def _by_partition(deliveries: list[Delivery]) -> dict[Place, list[Delivery]]:
    """Each gets a call of its own, since an owner that is away must not hold up other leases."""
    batches = defaultdict(list)
    for delivery in deliveries:
        batches[_place(delivery)].append(delivery)
    return batches


class AckSender:
    """Its client repeats a call until that is cancelled."""

    def __init__(self, client: Calls, jobs: JobTable, settling: SettleTasks) -> None:
        self._client = client
        self._jobs = jobs
        self._settling = settling
        self._detours: dict[Place, int] = {}
        #: A poll is sure to follow soon, so acks wait for it.
        self.waits_for_poll = False

    def stop_waiting(self) -> None:
        """Sends the queued acks, and further ones as they come."""
        self.waits_for_poll = False
        self.send_queued()

    def send_queued(self, but_of: str | None = None) -> None:
        if self._jobs.succeeded:
            self.send(self._jobs.take_succeeded(None if but_of is None else lambda delivery: delivery.topic != but_of))

    def is_sent_separately(self, delivery: Delivery) -> bool:
        return _place(delivery) in self._detours

    def send_separate(self) -> None:
        if self._detours and self._jobs.succeeded:
            self.send(self._jobs.take_succeeded(self.is_sent_separately))

    def send(self, deliveries: list[Delivery]) -> None:
        for place, batch in _by_partition(deliveries).items():
            if (left := self._detours.pop(place, 0) - len(batch)) > 0:
                self._detours[place] = left
            self._settling.add_batch(self._ack(place[0], batch), len(batch))

    async def _ack(self, topic: str, batch: list[Delivery]) -> None:
        await settle(batch, self._client._ack_at_owner(topic, batch))

    def give_back(self, deliveries: list[Delivery]) -> list[Task]:
        """No handler has seen these, so their deliveries do not count."""
        batches = _by_partition([delivery for delivery in deliveries if not delivery._lease_state.is_gone])
        return [self._settling.add_batch(self._nack(place[0], batch), len(batch)) for place, batch in batches.items()]

    async def _nack(self, topic: str, batch: list[Delivery]) -> None:
        await settle(batch, self._client.nack(topic, batch, unread=True))

    async def finish_poll(self, acks: list[Delivery], poll: Polled | Awaitable[Polled]) -> list[Delivery] | None:
        """Takes the answer of a poll with these acks, and returns its records. None if it has failed."""
        task = running_task()
        self._settling.start_clock(task, ends_by_itself=True)
        try:
            results, deliveries = poll if isinstance(poll, tuple) else await poll
        except asyncio.CancelledError:
            for delivery in acks:
                delivery._lease_state.mark_unsettled(NO_ANSWER)
            raise
        except RuntimeError:  # the client is closed, which the acks report
            results = []
            deliveries = None
        finally:
            self._settling.stop_clock(task)

        refused = acks[len(results) :]
        for delivery, error in zip(acks, results):
            if error is None:
                delivery._lease_state.mark_settled()
            elif error.code == "staleLease":
                delivery._lease_state.mark_unsettled(error)
            else:
                refused.append(delivery)

        if refused:
            self.send(refused)
            if refused[-1] is acks[-1]:  # the poll went to the node that seemed to own it
                self._detours[_place(acks[-1])] = _DETOURS
        return deliveries
