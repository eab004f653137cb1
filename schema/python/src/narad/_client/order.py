"""Keeps each key's order on the way to an ordered topic.

A key is in one call at a time, until that is answered for good. Within a call the node keeps the order, and after it
has failed to store a record, it stores no later one of its key.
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
from .batching import Attempt, expired

#: How long it is believed that a topic is ordered, or is not. Only a new topic of the same name can differ.
_CACHE_S = 10.0
#: Such a record can never be stored, so the later ones of its key need not wait for it.
_HOPELESS = frozenset({"invalid", "tooLarge"})


class Ticket:
    """One `produce`, in the queue of each of its keys."""

    def __init__(self) -> None:
        self.queues: dict[bytes, deque[Ticket]] = {}
        #: Those of its queues in which it is not the first.
        self.waits_in = 0
        self._first: asyncio.Event | None = None
        self._is_expired = False
        #: The keys of which an earlier record has failed, with the result for the later ones.
        self._held: dict[bytes | None, NaradError] = {}

    async def wait_until_first(self, expires_s: float) -> None:
        """If that takes too long, nothing of it is sent."""
        if self.waits_in:
            self._first = asyncio.Event()
            await self._first.wait()
            self._is_expired = time.monotonic() >= expires_s

    def move_up(self) -> None:
        """It has become the first in one more queue."""
        self.waits_in -= 1
        if self._first and not self.waits_in:
            self._first.set()

    async def send(self, store: Attempt, items: list[Fields]) -> list[Any]:
        """Stores those that would not overtake a record which has failed."""
        held = [self._held.get(item.get("key")) for item in items]
        free = [item for item, error in zip(items, held) if error is None]
        stored = iter(await store(free) if free and not self._is_expired else expired(free))
        results = [error or next(stored) for error in held]
        self.note_results(items, results)
        return results

    def note_results(self, items: list[Fields], results: list[Any]) -> None:
        """Fails what waits behind a failure, so that it can be produced again in order, and waits no longer."""
        for item, result in zip(items, results):
            if type(result) is NaradError and result.code not in _HOPELESS:
                if (key := item.get("key")) in self.queues and key not in self._held:
                    error = not_sent_error("an earlier record of its key has failed", result)
                    queue = self.queues[key]
                    for ticket in islice(queue, queue.index(self), None):
                        ticket._held[key] = error


class KeyOrder:
    """What a client knows about the order of its topics and keys."""

    def __init__(self) -> None:
        self._known: dict[str, bool] = {}
        self._known_until = 0.0
        #: Callers wait for their results, which bounds these.
        self._queues: dict[tuple[str, bytes], deque[Ticket]] = {}

    def is_ordered(self, topic: str) -> bool | None:
        """None: a node has to be asked."""
        return self._known.get(topic) if time.monotonic() < self._known_until else None

    def remember(self, topic: str, is_ordered: bool) -> None:
        if (now := time.monotonic()) >= self._known_until:
            self._known = {}
            self._known_until = now + _CACHE_S
        self._known[topic] = is_ordered

    @contextlib.contextmanager
    def ticket(self, topic: str, keys: set[bytes]) -> Iterator[Ticket]:
        """Joins all queues at once, so that no two turns can wait for each other."""
        ticket = Ticket()
        for key in keys:
            queue = ticket.queues[key] = self._queues.setdefault((topic, key), deque())
            ticket.waits_in += bool(queue)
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


def not_sent_error(why: str, cause: NaradError) -> NaradError:
    """The result of a record that has not left the client, so that its outcome is known."""
    code = "unavailable" if cause.code in UNKNOWN else cause.code
    return NaradError(code, f"not sent, since {why}: {cause.message}", cause.hint, cause.retry_after_ms, cause.detail)
