"""Cuts large batches to the size of a call, and joins small ones that are sent at the same time."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator
from typing import Any

from .._connection.channel import Channel
from .._connection.waiting import spawn
from .._errors import LocalCause, NaradError, with_local_cause
from .._extras import extras_bytes
from .._records import Fields

#: Sends items once, and returns a result for each.
Attempt = Callable[[list[Fields]], Awaitable[list[Any]]]

#: What a node takes in one call.
CALL_MAX_ITEMS = 10_000
CALL_MAX_BYTES = 4 << 20
#: From either size on, a call's own cost hardly counts, and a batch does not wait for company.
_LARGE_ITEMS = 64
_LARGE_BYTES = 256 << 10
#: After a node was too slow for a call, joined calls are smaller for a while. A node writes a call
#: whole, so a large one on a slow disk can outlast its timeout, and holds up that disk's workers.
_CAUTIOUS_CALL_BYTES = 768 << 10
_CAUTIOUS_S = 60.0
#: After so many calls in a row without company, a caller no longer waits a turn of the event loop for it.
_LONE_CALLS = 8

EXPIRED = "not sent, since its time ran out behind earlier calls of this client"


def size_bytes(items: list[Fields]) -> int:
    total_bytes = 0
    for item in items:
        if "value" in item:
            total_bytes += len(item["value"])
            if len(item) > 1:
                total_bytes += len(item.get("key", b"")) + (extras_bytes(item) if "headers" in item else 0)
    return total_bytes


def split(items: list[Fields]) -> Iterator[list[Fields]]:
    """Parts that fit a call, in order. An item that is too large for any is alone."""
    if len(items) > CALL_MAX_ITEMS or (len(items) > 1 and size_bytes(items) > CALL_MAX_BYTES):
        yield from split(items[: len(items) // 2])
        yield from split(items[len(items) // 2 :])
    elif items:
        yield items


def expired(items: list[Fields]) -> list[Any]:
    error = NaradError("unavailable", EXPIRED, "make fewer calls at once, or raise give_up_s")
    error.whole_call = True
    return [with_local_cause(error, LocalCause.EXPIRED)] * len(items)


def _shows_slow_node(result: object) -> bool:
    return isinstance(result, NaradError) and (result.detail == "disk_overloaded" or result.code == "unknownOutcome")


class _Queue(deque[tuple[list[Fields], int, float, "asyncio.Future[list[Any]]"]]):
    """The batches that wait behind one call, with their bytes, expiry and callers' futures."""

    __slots__ = ("attempt", "has_task")
    attempt: Attempt
    has_task: bool

    def fail_expired(self, now_s: float) -> None:
        """Looks at all, since a retry stands behind batches that have more time left."""
        for items, _, expires_s, answer in self:
            if expires_s <= now_s and not answer.done():
                answer.set_result(expired(items))


class Batcher:
    """One call at a time for each key; what comes meanwhile goes into the next. There is no timer.

    A lone caller sends by itself. A shared call has a task, so that no caller's cancellation ends it.
    Callers wait for their results, which bounds the queues, and retry by themselves, which holds up nobody else.
    A batch that has expired in a queue fails when the next call is formed.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._queues: dict[Hashable, _Queue] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        #: The caller that waits a turn of the event loop, to see whether it is alone.
        self._first: tuple[Hashable, _Queue] | None = None
        self._lone_calls = 0
        self._cautious_until_s = -math.inf

    def is_idle(self) -> bool:
        return not self._queues and all(task.done() for task in self._tasks)

    async def send(
        self, key: Hashable, attempt: Attempt, items: list[Fields], expires_s: float = math.inf
    ) -> list[Any]:
        if len(items) >= _LARGE_ITEMS or (size := size_bytes(items)) >= _LARGE_BYTES:
            return await attempt(items)
        if self._first:
            self._join_first()

        answer: asyncio.Future[list[Any]]
        self._lone_calls = 0 if self._queues else self._lone_calls + 1
        if key in self._queues:
            self._queues[key].append((items, size, expires_s, answer := asyncio.Future()))
            return await answer

        queue = self._add_queue(key, attempt)
        try:
            if self._lone_calls <= _LONE_CALLS and not self._channel.is_detached:
                self._first = key, queue
                await asyncio.sleep(0)
            if not queue.has_task:
                self._first = None
                return await attempt(items)
        finally:
            if not queue.has_task:
                self._pass_on(key, queue)

        queue.appendleft((items, size, expires_s, answer := asyncio.Future()))
        return await answer

    def submit(
        self, key: Hashable, attempt: Attempt, items: list[Fields], expires_s: float
    ) -> asyncio.Future[list[Any]]:
        """As `send`, for a caller with several batches. Each is queued at once."""
        if len(items) >= _LARGE_ITEMS or (size := size_bytes(items)) >= _LARGE_BYTES:
            return spawn(self.send(key, attempt, items))
        self._join_first()

        answer: asyncio.Future[list[Any]] = asyncio.Future()
        if key not in self._queues:
            self._begin_drain(key, self._add_queue(key, attempt), answer.get_loop())
        self._queues[key].append((items, size, expires_s, answer))
        return answer

    def bypass_open_calls(self) -> None:
        """Lets what is queued, and what comes later, go on beside the calls that are open now.

        Some of those are stuck at a suspect. For the others it costs one call more.
        """
        for key, stuck in list(self._queues.items()):
            queue = self._add_queue(key, stuck.attempt)
            queue.extend(stuck)
            stuck.clear()
            self._pass_on(key, queue)

    def _add_queue(self, key: Hashable, attempt: Attempt) -> _Queue:
        queue = self._queues[key] = _Queue()
        queue.attempt = attempt
        queue.has_task = False
        return queue

    def _join_first(self) -> None:
        if first := self._first:
            self._first = None
            self._begin_drain(*first, asyncio.get_running_loop())

    def _pass_on(self, key: Hashable, queue: _Queue) -> None:
        """Ends a lone caller's turn."""
        if self._first and self._first[1] is queue:  # it was cancelled before it could send
            self._first = None
        for _, _, _, answer in queue:
            if not answer.done():
                self._begin_drain(key, queue, answer.get_loop())
                return

        if self._queues.get(key) is queue:
            del self._queues[key]

    def _begin_drain(self, key: Hashable, queue: _Queue, loop: asyncio.AbstractEventLoop) -> None:
        # A task that is cancelled before it begins runs no `finally`, and later calls would wait
        # for it.
        def on_done(task: asyncio.Task[None]) -> None:
            self._tasks.remove(task)
            self._end_drain(key, queue)

        queue.has_task = True
        task = spawn(self._drain(key, queue), loop)
        task.add_done_callback(on_done)
        self._tasks.add(task)

    async def _drain(self, key: Hashable, queue: _Queue) -> None:
        try:
            while queue:
                await self._send_next(queue)
        finally:
            self._end_drain(key, queue)

    def _end_drain(self, key: Hashable, queue: _Queue) -> None:
        if self._queues.get(key) is queue:
            del self._queues[key]
        for _, _, _, answer in queue:
            answer.cancel()

    async def _send_next(self, queue: _Queue) -> None:
        now_s = time.monotonic()
        queue.fail_expired(now_s)
        max_bytes = _CAUTIOUS_CALL_BYTES if now_s < self._cautious_until_s else CALL_MAX_BYTES

        shares = []
        joined_bytes = 0
        joined: list[Fields] = []
        while queue and len(joined) <= CALL_MAX_ITEMS - _LARGE_ITEMS and joined_bytes <= max_bytes - _LARGE_BYTES:
            items, size, _, answer = queue.popleft()
            if not answer.done():
                shares.append((answer, slice(len(joined), len(joined) + len(items))))
                joined += items
                joined_bytes += size
        try:
            results = await queue.attempt(joined) if joined else []
            if results and _shows_slow_node(results[0]):
                self._cautious_until_s = time.monotonic() + _CAUTIOUS_S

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
