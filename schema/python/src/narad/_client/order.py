"""Keeps the order of each key's records on their way to an ordered topic.

A key is in only one call at a time, until that call has its final answer. Within a call the node
keeps the order: after it has failed to store a record, it stores no later one of the same key.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

from .._errors import UNKNOWN, NaradError
from .._records import Fields
from .batching import Attempt, expired_results

#: How long it is remembered whether a topic is ordered. Only a new topic of the same name can
#: differ.
_CACHE_S = 10.0
#: A record with such an error can never be stored, so the later ones of its key need not wait for
#: it.
_PERMANENT_ERRORS = frozenset({"invalid", "tooLarge"})


class Ticket:
    """The place of one `produce` call in the queue of each of its keys."""

    def __init__(self) -> None:
        self.queues: dict[bytes, deque[Ticket]] = {}
        #: The number of its queues in which another ticket is ahead of it.
        self.queues_behind = 0
        self._became_first: asyncio.Event | None = None
        self._is_expired = False
        #: The keys of which an earlier record has failed, each with the error for its later
        #: records.
        self._failed_keys: dict[bytes | None, NaradError] = {}

    async def wait_until_first(self, expires_at: float) -> None:
        """Waits until this ticket is the first in all its queues.

        The wait has no timeout. If it ends after `expires_at`, the ticket sends no record.
        """
        if self.queues_behind:
            self._became_first = asyncio.Event()
            await self._became_first.wait()
            self._is_expired = time.monotonic() >= expires_at

    def move_up(self) -> None:
        """Records that this ticket is first in one more queue, and wakes it if in all."""
        self.queues_behind -= 1
        if self._became_first and not self.queues_behind:
            self._became_first.set()

    async def send(self, store: Attempt, items: list[Fields]) -> list[Any]:
        """Stores the records that would not overtake a failed one of their key.

        Returns a result for each of `items`. An expired ticket stores none.
        """
        errors = [self._failed_keys.get(item.get("key")) for item in items]
        sendable = [item for item, error in zip(items, errors) if error is None]

        if sendable and not self._is_expired:
            sent_results = await store(sendable)
        else:
            sent_results = expired_results(sendable)

        remaining = iter(sent_results)
        results = [error or next(remaining) for error in errors]
        self.note_results(items, results)
        return results

    def note_results(self, items: list[Fields], results: list[Any]) -> None:
        """Marks the key of each failed record as failed, in this ticket and in those behind it.

        Their records of that key then fail unsent, so that the caller can produce them again in
        order. A record without a key marks nothing, nor does one that can never be stored.
        """
        for item, result in zip(items, results):
            if type(result) is not NaradError or result.code in _PERMANENT_ERRORS:
                continue

            key = item.get("key")
            if key not in self.queues or key in self._failed_keys:
                continue

            error = not_sent_error("an earlier record of its key has failed", result)
            queue = self.queues[key]
            for ticket in islice(queue, queue.index(self), None):
                ticket._failed_keys[key] = error


class KeyOrder:
    """Remembers which topics are ordered, and queues the `produce` calls that share a key."""

    def __init__(self) -> None:
        self._is_ordered: dict[str, bool] = {}
        self._cache_expires_at = 0.0
        #: The tickets for each topic and key. Callers wait for their results, which bounds the
        #: queues.
        self._queues: dict[tuple[str, bytes], deque[Ticket]] = {}

    def is_ordered(self, topic: str) -> bool | None:
        """Returns whether the topic is ordered, or None if a node has to be asked."""
        return self._is_ordered.get(topic) if time.monotonic() < self._cache_expires_at else None

    def remember(self, topic: str, is_ordered: bool) -> None:
        """Caches whether the topic is ordered. All entries of the cache expire together."""
        now = time.monotonic()
        if now >= self._cache_expires_at:
            self._is_ordered = {}
            self._cache_expires_at = now + _CACHE_S
        self._is_ordered[topic] = is_ordered

    @contextlib.contextmanager
    def ticket(self, topic: str, keys: set[bytes]) -> Iterator[Ticket]:
        """Puts a new ticket at the end of each key's queue, and removes it when the block ends.

        It joins all its queues at once, so that no two tickets can wait for each other.
        """
        ticket = Ticket()
        for key in keys:
            queue = self._queues.setdefault((topic, key), deque())
            ticket.queues[key] = queue
            if queue:
                ticket.queues_behind += 1
            queue.append(ticket)

        try:
            yield ticket
        finally:
            for key, queue in ticket.queues.items():
                was_first = queue[0] is ticket
                queue.remove(ticket)
                if not queue:
                    del self._queues[topic, key]
                elif was_first:
                    queue[0].move_up()


def not_sent_error(reason: str, cause: NaradError) -> NaradError:
    """Returns the error for a record that was not sent because of `cause`.

    The record has not left the client, so its outcome is known even if that of `cause` is not.
    """
    code = "unavailable" if cause.code in UNKNOWN else cause.code
    message = f"not sent, since {reason}: {cause.message}"
    return NaradError(code, message, cause.hint, cause.retry_after_ms, cause.detail)
