"""Sends a worker's acks.

An ack normally goes out with the worker's next poll, so that a job takes one call and not two. Acks
that no poll carries are sent in batches. After a poll has failed to ack in a partition, that
partition's next acks are *separate*: they get calls of their own, and no poll should carry them.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable

from .._client.calls import Calls, Polled
from .._records import Delivery
from .jobs import JobTable
from .settling import NO_ANSWER, SettleTasks, Task, running_task, settle

#: How long an ack waits for a poll to carry it, so that it is sent within 10 ms.
ACK_WAIT_S = 0.008
#: After a poll has failed to settle an ack, this many acks of that partition are sent in calls of
#: their own. Then polls carry them again, which finds a partition that has moved.
_SEPARATE_ACKS = 100

TopicPartition = tuple[str, int]


def _partition_of(delivery: Delivery) -> TopicPartition:
    """Returns the topic and the partition of a delivery."""
    return delivery.topic, delivery.lease[0]  # `lease.partition`


def _by_partition(deliveries: list[Delivery]) -> dict[TopicPartition, list[Delivery]]:
    """Groups deliveries by their topic and partition.

    Each group gets a call of its own, since an owner that is away must not hold up other leases.
    """
    batches = defaultdict(list)
    for delivery in deliveries:
        batches[_partition_of(delivery)].append(delivery)
    return batches


class AckSender:
    """Acks the jobs that have succeeded, and gives back records that no handler has seen.

    Its client must retry a call until that is cancelled.
    """

    def __init__(self, client: Calls, jobs: JobTable, settling: SettleTasks) -> None:
        self._client = client
        self._jobs = jobs
        self._settling = settling
        #: For each partition whose acks no poll may carry, for how many more acks that holds.
        self._separate_acks_left: dict[TopicPartition, int] = {}
        #: Whether a poll is sure to follow soon, so that acks should wait for it.
        self.waits_for_poll = False

    def stop_waiting(self) -> None:
        """Sends the queued acks, and has further ones sent without waiting for a poll."""
        self.waits_for_poll = False
        self.send_queued()

    def send_queued(self, except_topic: str | None = None) -> None:
        """Sends the queued acks in calls of their own, apart from those of `except_topic`."""
        if not self._jobs.succeeded:
            return

        if except_topic is None:
            deliveries = self._jobs.take_succeeded()
        else:
            deliveries = self._jobs.take_succeeded(lambda delivery: delivery.topic != except_topic)
        self.send(deliveries)

    def is_sent_separately(self, delivery: Delivery) -> bool:
        """Returns whether the acks of this delivery's partition need calls of their own."""
        return _partition_of(delivery) in self._separate_acks_left

    def send_separate(self) -> None:
        """Sends the queued acks that no poll may carry."""
        if self._separate_acks_left and self._jobs.succeeded:
            self.send(self._jobs.take_succeeded(self.is_sent_separately))

    def send(self, deliveries: list[Delivery]) -> None:
        """Starts to ack these deliveries, in a task for each partition.

        If a partition's acks are separate, these count towards the number after which that ends.
        """
        for (topic, partition), batch in _by_partition(deliveries).items():
            left = self._separate_acks_left.pop((topic, partition), 0) - len(batch)
            if left > 0:
                self._separate_acks_left[topic, partition] = left

            self._settling.add_batch(self._ack(topic, batch), len(batch))

    async def _ack(self, topic: str, batch: list[Delivery]) -> None:
        """Acks deliveries of one partition, and logs those that stay unsettled."""
        await settle(batch, self._client._ack_at_owner(topic, batch))

    def give_back(self, deliveries: list[Delivery]) -> list[Task]:
        """Starts to give back records that no handler has seen, and returns the tasks that do it.

        These deliveries do not count towards `max_deliveries`. Lost leases are skipped.
        """
        leased = [delivery for delivery in deliveries if not delivery._lease_state.is_gone]

        tasks = []
        for (topic, _), batch in _by_partition(leased).items():
            task = self._settling.add_batch(self._nack(topic, batch), len(batch))
            tasks.append(task)
        return tasks

    async def _nack(self, topic: str, batch: list[Delivery]) -> None:
        """Gives back deliveries of one partition as unread, and logs those that stay unsettled."""
        await settle(batch, self._client.nack(topic, batch, unread=True))

    async def finish_poll(self, acks: list[Delivery], poll: Polled | Awaitable[Polled]) -> list[Delivery] | None:
        """Handles the answer of a poll with `acks`. Returns its records, or None if it failed.

        `poll` is the answer, or an awaitable for it. The acks that the poll has not settled are
        sent again in calls of their own, unless the lease has ended or this task is cancelled.
        """
        # The clock makes a stopping worker wait for this task, and cancel it after a grace period.
        task = running_task()
        self._settling.start_clock(task, ends_by_itself=True)
        try:
            if not isinstance(poll, tuple):
                poll = await poll
            results, deliveries = poll
        except asyncio.CancelledError:
            for delivery in acks:
                delivery._lease_state.mark_unsettled(NO_ANSWER)
            raise
        except RuntimeError:  # the client is closed, which is logged when the acks are sent again
            results = []
            deliveries = None
        finally:
            self._settling.stop_clock(task)

        unsettled = acks[len(results) :]  # those without a result
        for delivery, error in zip(acks, results):
            if error is None:
                delivery._lease_state.mark_settled()
            elif error.code == "staleLease":
                delivery._lease_state.mark_unsettled(error)
            else:
                unsettled.append(delivery)

        if unsettled:
            self.send(unsettled)

            # The poll went to the node that seemed to own the last ack. If that ack has failed, the
            # next poll would probably fail for its partition too, so its acks become separate.
            if unsettled[-1] is acks[-1]:
                self._separate_acks_left[_partition_of(acks[-1])] = _SEPARATE_ACKS
        return deliveries
