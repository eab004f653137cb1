"""Cuts large batches to the size of a call, and joins small ones that are sent at the same time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator
from typing import Any

from ._extras import extras_bytes
from ._records import Fields

#: Sends items once, and returns a result for each.
Attempt = Callable[[list[Fields]], Awaitable[list[Any]]]

#: What a node takes in one call.
CALL_MAX_ITEMS = 10_000
CALL_MAX_BYTES = 4 << 20
#: From either size on, a call's own cost hardly counts, and a batch does not wait for company.
_LARGE_ITEMS = 64
_LARGE_BYTES = 256 << 10


def size_bytes(items: list[Fields]) -> int:
    sizes = [
        len(item["value"])
        + (len(item["key"]) if "key" in item else 0)
        + (extras_bytes(item) if "headers" in item else 0)
        for item in items
        if "value" in item
    ]
    return sum(sizes)


def split(items: list[Fields]) -> Iterator[list[Fields]]:
    """Parts that fit a call, in order. An item that is too large for any is alone."""
    if len(items) > CALL_MAX_ITEMS or (len(items) > 1 and size_bytes(items) > CALL_MAX_BYTES):
        yield from split(items[: len(items) // 2])
        yield from split(items[len(items) // 2 :])
    elif items:
        yield items


class Joiner:
    """One call at a time for each key; what comes meanwhile goes into the next. There is no timer.

    Callers wait for their results, which bounds the queues, and retry by themselves, which holds up nobody else.
    """

    def __init__(self) -> None:
        self._queues: dict[Hashable, deque[tuple[list[Fields], int, asyncio.Future[list[Any]]]]] = {}
        self._senders: dict[Hashable, asyncio.Task[None]] = {}

    async def send(self, key: Hashable, attempt: Attempt, items: list[Fields]) -> list[Any]:
        if len(items) >= _LARGE_ITEMS or (size := size_bytes(items)) >= _LARGE_BYTES:
            return await attempt(items)
        if key not in self._queues:
            self._queues[key] = deque()
            self._senders[key] = asyncio.create_task(self._drain(key, attempt))
        answer: asyncio.Future[list[Any]] = asyncio.Future()
        self._queues[key].append((items, size, answer))
        return await answer

    async def _drain(self, key: Hashable, attempt: Attempt) -> None:
        try:
            while self._queues[key]:
                await self._send_next(key, attempt)
        finally:
            del self._senders[key]
            for _, _, answer in self._queues.pop(key):
                answer.cancel()

    async def _send_next(self, key: Hashable, attempt: Attempt) -> None:
        queue, shares, joined_bytes = self._queues[key], [], 0
        joined: list[Fields] = []
        while queue and len(joined) <= CALL_MAX_ITEMS - _LARGE_ITEMS and joined_bytes <= CALL_MAX_BYTES - _LARGE_BYTES:
            items, size, answer = queue.popleft()
            if not answer.cancelled():
                shares.append((answer, slice(len(joined), len(joined) + len(items))))
                joined += items
                joined_bytes += size
        try:
            results = await attempt(joined) if joined else []
            for answer, share in shares:
                if not answer.done():
                    answer.set_result(results[share])
        except Exception as error:
            for answer, _ in shares:
                if not answer.done():
                    answer.set_exception(error)
        finally:
            for answer, _ in shares:
                answer.cancel()
