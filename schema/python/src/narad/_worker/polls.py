"""Leases records for a worker.

With one topic, the worker has one poll in flight. With several, it asks them in order with *short
polls*, which do not wait for records. When all are empty, it opens long polls for one record each,
and takes the first record that comes. The other long polls are left to end, and their records are
given back uncounted.

A handler that keeps the interpreter's lock, or blocks the event loop, would keep those records from
being given back. So every long poll reserves a slot. With fewer free slots than topics, the later
topics get short polls at short intervals. A topic with a rate saves up deliveries for less than
such an interval, so while the jobs come from it, it gets the first long poll.

Queued acks *wait* for a poll of their topic to *carry* them, which saves a call. A long poll
carries none, so the acks stop waiting before it. `ahead` is how many records a poll prefetches.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Protocol

from .._client.calls import Calls
from .._client.poll_router import BRIEF_WAIT_MS
from .._connection.waiting import spawn
from .._errors import TRANSIENT, NaradError
from .._process.green import log
from .._records import Delivery
from .acks import AckSender
from .jobs import JobTable
from .settings_cache import SettingsCache
from .settling import Task
from .topics import TopicPicker
from .window import PrefetchWindow

#: The wait of a long poll, and so how long it keeps its slot from other topics.
_POLL_MS = 1_000
#: The wait with one topic. No other topic needs the slot, and idle workers should cost their node
#: little.
_SINGLE_TOPIC_POLL_MS = 10_000
#: How often the topics without a long poll are asked. The interval grows with the number of topics,
#: so that there are about 50 calls a second at most.
_SHORT_POLL_INTERVAL_MS = 200
_SHORT_POLL_INTERVAL_PER_TOPIC_MS = 20
#: The error code that a node gives instead of an empty answer while a partition cannot be read.
_UNREADABLE = "closed"
#: A short poll that takes this long has waited for a silent owner.
_SLOW_POLL_S = 1.0
#: How long short polls then pass over slow owners, so that such waits take a tenth of the time.
_SKIP_SLOW_OWNERS_S = 10.0
#: How long short polls wait for a record that is being given back. It is enough for a healthy
#: owner.
_RETURN_S = 1.0
#: The pause after a long poll that has ended at once, so that its node is not asked in a tight
#: loop.
_PAUSE_S = 0.05


class Receiver(Protocol):
    """The methods of the worker that its `Poller` calls."""

    def may_poll(self) -> bool:
        """Returns whether the worker may lease more records."""

    def admit(self, topic: str, deliveries: list[Delivery], free_slots: int) -> None:
        """Takes the records of a poll as jobs. The first `free_slots` have a slot."""

    def refuse(self, topic: str, deliveries: list[Delivery]) -> list[Task]:
        """Gives the records of a poll back, and returns the tasks that do it."""

    def advance(self) -> None:
        """Reacts to a change, such as the end of a long poll."""


class Poller:
    """Polls a worker's topics, and passes the records to the worker."""

    def __init__(
        self,
        client: Calls,
        topic_picker: TopicPicker,
        visibility_ms: int,
        worker: Receiver,
        jobs: JobTable,
        acks: AckSender,
        window: PrefetchWindow,
        settings_cache: SettingsCache,
    ) -> None:
        self._client = client
        self._topic_picker = topic_picker
        self._visibility_ms = visibility_ms
        self._worker = worker
        self._jobs = jobs
        self._acks = acks
        self._window = window
        self._settings_cache = settings_cache

        #: Of several topics, the one that the latest jobs came from.
        self._latest_topic = ""
        #: The topics whose outage has been logged.
        self._unavailable_topics: set[str] = set()
        #: For each topic, until when its short polls do not wait for an owner that is silent.
        self._skip_slow_owners_until = dict.fromkeys(topic_picker.names, 0.0)
        #: The tasks that give back the records of long polls which came too late.
        self._returning: list[Task] = []
        #: Whether the next record that a long poll brings is taken, and not given back.
        self._wants_record = False
        #: The open long polls, by topic. A task's result is False after an error, or after an empty
        #: answer that came at once.
        self.long_polls: dict[str, asyncio.Task[bool]] = {}

    def report_outage(self, topic: str, error: NaradError) -> None:
        """Warns that a topic cannot be consumed, once for each outage."""
        if topic not in self._unavailable_topics:
            self._unavailable_topics.add(topic)
            log(logging.WARNING, "cannot consume %s, still trying: %s", topic, error)

    def _report_recovery(self, topic: str) -> None:
        """Logs that a topic can be consumed again, if it has had an outage."""
        if topic in self._unavailable_topics:
            self._unavailable_topics.remove(topic)
            log(logging.WARNING, "%s can be consumed again", topic)

    def send_uncarried_acks(self) -> None:
        """Sends two kinds of queued acks in calls of their own, before the next poll.

        One is the acks of partitions in which a poll has lately failed to ack. The other, only
        while nothing is prefetched, is the acks of all topics but the one that is polled next. Acks
        under way then keep their slots, so the next job waits for their answer unless that is slow.
        """
        self._acks.send_separate()

        has_several_topics = len(self._topic_picker.names) > 1
        if has_several_topics and not self._window.size():
            next_topic, _ = self._topic_picker.plan(free_slots=1)[0]  # only the order matters here
            self._acks.send_queued(except_topic=next_topic)

    async def fetch(self, free_slots: int) -> None:
        """Takes one step towards leasing records for `free_slots` and for the prefetch window.

        `free_slots` leaves out the slots that open long polls reserve. The first steps only look up
        the settings of one topic each.
        """
        topics = self._topic_picker.names

        # All lookups come before the first poll, since a busy topic would hide a misspelt later
        # one.
        known_count = len(self._settings_cache.known)
        if known_count < len(topics):
            await self._settings_cache.look_up(topics[known_count])
            return

        if len(topics) == 1:
            await self._poll_single_topic(topics[0], free_slots)
            return

        may_have_records = await self._poll_each_topic(free_slots)
        if not may_have_records:
            self._acks.stop_waiting()
            await self._wait_for_record(free_slots + len(self.long_polls))

    async def _poll_single_topic(self, topic: str, free_slots: int) -> None:
        """Polls the only topic once: briefly if there are acks to carry, else with a long poll."""
        ahead = self._window.size()
        acks = self._jobs.take_succeeded()
        if acks:
            self._acks.waits_for_poll = True  # this poll is brief, so another follows soon
            poll = self._client._ack_and_consume(topic, acks, free_slots, ahead, BRIEF_WAIT_MS, self._visibility_ms)
            deliveries = await self._acks.finish_poll(acks, poll)
        else:
            self._acks.stop_waiting()
            deliveries = await self._client._poll_for_worker(
                topic, free_slots, _SINGLE_TOPIC_POLL_MS, self._visibility_ms, TRANSIENT, ahead=ahead
            )
            self._report_recovery(topic)

        if deliveries:
            self._worker.admit(topic, deliveries, free_slots)
        else:
            self._settings_cache.note_empty(topic)  # old settings are refreshed, to notice a pause

    async def _poll_each_topic(self, free_slots: int) -> bool:
        """Makes a short poll at each topic in order, until one has records.

        Returns False if all are empty, and True if one had records or the round was cut short.
        """
        self._acks.waits_for_poll = True
        for topic, max_records in self._topic_picker.plan(free_slots):
            if self._returning:
                # A poll would miss the records that are being given back, so the round starts over.
                returning = self._returning
                self._returning = []
                await asyncio.wait(returning, timeout=_RETURN_S)
                return True
            if not self._worker.may_poll():
                return True

            ahead = self._topic_picker.share_of(topic, self._window.size())
            deliveries = await self._short_poll(topic, max_records, ahead)
            if deliveries:
                self._topic_picker.charge(topic, len(deliveries))  # for the order by weights
                self._latest_topic = topic
                self._acks.send_queued()  # the round ends, so no poll carries the remaining acks
                self._worker.admit(topic, deliveries, free_slots)
                return True

            self._settings_cache.note_empty(topic)
        return False

    async def _short_poll(self, topic: str, max_records: int, ahead: int) -> list[Delivery]:
        """Polls a topic without waiting for new records, and carries its queued acks.

        The error for a partition that cannot be read counts as an empty answer, so that it does not
        stop the other topics. Other errors are raised, transient ones only after retries.
        """
        # The polled node asks the partitions' owners. It waits a second for a silent one, but only
        # briefly in a poll that has a wait. So the polls that follow a slow one get a tiny wait.
        began_at = time.monotonic()
        wait_ms = BRIEF_WAIT_MS if began_at < self._skip_slow_owners_until[topic] else 0

        deliveries = None
        acks = self._jobs.take_succeeded(lambda delivery: delivery.topic == topic)
        if acks:
            poll = self._client._ack_and_consume(topic, acks, max_records, ahead, wait_ms, self._visibility_ms)
            deliveries = await self._acks.finish_poll(acks, poll)

        try:
            if deliveries is None:  # there were no acks, or their poll has failed
                retry_codes = TRANSIENT - {_UNREADABLE}
                deliveries = await self._client._poll_for_worker(
                    topic, max_records, wait_ms, self._visibility_ms, retry_codes, ahead=ahead
                )
            self._report_recovery(topic)
        except NaradError as error:
            if error.code != _UNREADABLE:
                raise
            self.report_outage(topic, error)
            deliveries = []

        if time.monotonic() - began_at >= _SLOW_POLL_S:
            self._skip_slow_owners_until[topic] = began_at + _SKIP_SLOW_OWNERS_S
        return deliveries

    async def _wait_for_record(self, slots: int) -> None:
        """Keeps up to `slots` long polls open, at most one for each topic.

        It returns when a record has come, a poll has failed or was empty at once, or the worker may
        not poll any more. With fewer slots than topics it returns when any poll ends, since the
        other topics are then due for a short poll. The remaining polls stay open.
        """
        topics = [topic for topic, _ in self._topic_picker.plan(slots)]
        latest = self._latest_topic
        if latest in topics and self._settings_cache.known[latest].has_rate:
            topics.remove(latest)
            topics.insert(0, latest)

        covers_all_topics = slots >= len(topics)
        if covers_all_topics:
            wait_ms = _POLL_MS
        else:
            wait_ms = max(_SHORT_POLL_INTERVAL_MS, _SHORT_POLL_INTERVAL_PER_TOPIC_MS * len(topics))

        self._wants_record = True
        try:
            while self._wants_record and self._worker.may_poll():
                for topic in topics:
                    if topic not in self.long_polls and len(self.long_polls) < slots:
                        self.long_polls[topic] = spawn(self._long_poll(topic, wait_ms))

                ended, _ = await asyncio.wait(self.long_polls.values(), return_when=asyncio.FIRST_COMPLETED)
                have_all_gone_well = all(poll.result() for poll in ended)
                if not have_all_gone_well:
                    self._wants_record = False
                    await asyncio.sleep(_PAUSE_S)  # or the node would be asked in a tight loop
                if not covers_all_topics:
                    return
        finally:
            self._wants_record = False

    async def _long_poll(self, topic: str, wait_ms: int) -> bool:
        """Waits for one record and passes it to the worker, or gives it back if none is wanted.

        Returns False after an error, or an empty answer that came at once. Errors are left to the
        next short polls, since after an outage the first topic to answer need not be the most
        urgent.
        """
        began_at = time.monotonic()
        max_records = 1
        try:
            deliveries = await self._client._poll_for_worker(
                topic, max_records, wait_ms, self._visibility_ms, retry_codes=frozenset()
            )
        except (NaradError, RuntimeError):  # RuntimeError: the client is closed
            return False
        finally:
            # This frees the reserved slot. No other poll can take it before `admit` below, as long
            # as nothing is awaited in between.
            del self.long_polls[topic]
            self._worker.advance()

        if not deliveries:
            self._settings_cache.note_empty(topic)
            return time.monotonic() - began_at >= _PAUSE_S

        if self._wants_record:
            self._latest_topic = topic
            self._wants_record = False
            self._worker.admit(topic, deliveries, free_slots=1)
        else:
            self._returning += self._worker.refuse(topic, deliveries)
        return True
