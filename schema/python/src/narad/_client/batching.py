"""Splits large batches to the size of a call, and joins small concurrent ones.

A *batch* is the records or leases of one caller. A *key* here is not that of a record: it is any
value that is equal for the batches that may share a call.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator
from functools import partial
from typing import Any

from .._connection.channel import Channel
from .._connection.waiting import spawn
from .._errors import LocalCause, NaradError, with_local_cause
from .._extras import extras_bytes
from .._records import Fields

#: A function that sends items once, and returns a result for each.
Attempt = Callable[[list[Fields]], Awaitable[list[Any]]]

#: The most items and bytes that a node takes in one call.
CALL_MAX_ITEMS = 10_000
CALL_MAX_BYTES = 4 << 20
#: A batch of this many items or bytes is sent by itself, since joining it would save little.
_LARGE_ITEMS = 64
_LARGE_BYTES = 256 << 10
#: After a node was too slow for a call, joined calls are kept this small for a while. A node writes
#: a call as a whole, so a large one on a slow disk can outlast its timeout, and holds up the
#: workers of that disk.
_SMALL_CALL_BYTES = 768 << 10
_SMALL_CALLS_S = 60.0
#: After this many calls in a row that nobody has joined, callers stop yielding to the event loop to
#: wait for others.
_LONE_CALLS = 8

EXPIRED = "not sent, since its time ran out behind earlier calls of this client"


def size_bytes(items: list[Fields]) -> int:
    """Returns how many bytes these records count towards the size of a call. Leases count as 0."""
    total_bytes = 0
    for item in items:
        if "value" not in item:  # it is no record
            continue

        total_bytes += len(item["value"])
        if len(item) > 1:
            total_bytes += len(item.get("key", b""))
            if "headers" in item:  # a record with a due time or a dedup id has this field too
                total_bytes += extras_bytes(item)
    return total_bytes


def split(items: list[Fields]) -> Iterator[list[Fields]]:
    """Yields the items in order, in parts that fit a call.

    An item that fits no call is a part by itself.
    """
    if not items:
        return

    fits = len(items) <= CALL_MAX_ITEMS and (len(items) == 1 or size_bytes(items) <= CALL_MAX_BYTES)
    if fits:
        yield items
        return

    middle = len(items) // 2
    yield from split(items[:middle])
    yield from split(items[middle:])


def expired_results(items: list[Fields]) -> list[Any]:
    """Returns an error for each item, which says that its time ran out before it was sent."""
    error = NaradError("unavailable", EXPIRED, "make fewer calls at once, or raise give_up_s")
    error.whole_call = True
    return [with_local_cause(error, LocalCause.EXPIRED)] * len(items)


def _shows_slow_node(result: object) -> bool:
    """Returns whether this result suggests that the node was too slow for the call."""
    return isinstance(result, NaradError) and (result.detail == "disk_overloaded" or result.code == "unknownOutcome")


#: A queued batch: its items, their size in bytes, when it expires, and the future for its caller's
#: answer. A named tuple would slow every call down.
_Batch = tuple[list[Fields], int, float, "asyncio.Future[list[Any]]"]


class _Queue(deque[_Batch]):
    """The batches that wait for the next call with one key."""

    __slots__ = ("attempt", "has_task")
    #: The first caller's function, which sends the batches of all.
    attempt: Attempt
    #: Whether a task sends the queue. Until then, the first caller is sending only its own batch.
    has_task: bool

    def fail_expired(self, now: float) -> None:
        """Fails the batches whose time has run out.

        It checks all of them, since a retry is queued behind batches that have more time left.
        """
        for items, _size, expires_at, answer in self:
            if expires_at <= now and not answer.done():
                answer.set_result(expired_results(items))


class Batcher:
    """Joins the batches of concurrent callers into shared calls.

    There is one call at a time for each key, and batches that come meanwhile go into the next.
    There is no timer. A lone caller sends its batch itself. A shared call runs in a task, so that
    no caller's cancellation ends it.

    Callers wait for their results, which bounds the queues. They also retry by themselves, which
    holds up nobody else. A batch that has expired in a queue fails when the next call is formed.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._queues: dict[Hashable, _Queue] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        #: The key and queue of the caller that is yielding to the event loop, to see whether others
        #: come.
        self._yielding: tuple[Hashable, _Queue] | None = None
        #: How many callers in a row have found no other batch under way.
        self._lone_call_count = 0
        #: Until when joined calls are limited to `_SMALL_CALL_BYTES`.
        self._small_calls_until = -math.inf

    def is_idle(self) -> bool:
        """Returns whether no batch is queued or being sent."""
        return not self._queues and all(task.done() for task in self._tasks)

    async def send(
        self, key: Hashable, attempt: Attempt, items: list[Fields], expires_at: float = math.inf
    ) -> list[Any]:
        """Sends `items`, joined with other batches of this key, and returns their results.

        A joined call uses the `attempt` of the key's first caller. A large batch is sent at once,
        by itself. One that is still queued at `expires_at` is not sent, and its results are errors.
        """
        if len(items) >= _LARGE_ITEMS:
            return await attempt(items)
        size = size_bytes(items)
        if size >= _LARGE_BYTES:
            return await attempt(items)

        if self._yielding:
            self._share_yielding_call()

        if self._queues:
            self._lone_call_count = 0
        else:
            self._lone_call_count += 1

        answer: asyncio.Future[list[Any]]
        if key in self._queues:
            answer = asyncio.Future()
            self._queues[key].append((items, size, expires_at, answer))
            return await answer

        # This is the first caller of its key. It yields once so that others can join it, and sends
        # by itself if nobody does. It does not yield after many lone calls in a row, nor on a
        # blocking caller's own thread ("detached"), where that would move it to the event loop.
        queue = self._add_queue(key, attempt)
        try:
            if self._lone_call_count <= _LONE_CALLS and not self._channel.is_detached:
                self._yielding = key, queue
                await asyncio.sleep(0)
            if not queue.has_task:
                self._yielding = None
                return await attempt(items)
        finally:
            if not queue.has_task:
                self._hand_over(key, queue)

        # Another caller has come, so a task sends the queue. This batch was there first.
        answer = asyncio.Future()
        queue.appendleft((items, size, expires_at, answer))
        return await answer

    def submit(
        self, key: Hashable, attempt: Attempt, items: list[Fields], expires_at: float
    ) -> asyncio.Future[list[Any]]:
        """Queues a batch at once, or starts a task for a large one. Returns its results' future.

        It is the form of `send` for a caller that has several batches.
        """
        if len(items) >= _LARGE_ITEMS:
            return spawn(self.send(key, attempt, items))
        size = size_bytes(items)
        if size >= _LARGE_BYTES:
            return spawn(self.send(key, attempt, items))

        self._share_yielding_call()

        answer: asyncio.Future[list[Any]] = asyncio.Future()
        if key not in self._queues:
            queue = self._add_queue(key, attempt)
            self._begin_drain(key, queue, answer.get_loop())
        self._queues[key].append((items, size, expires_at, answer))
        return answer

    def bypass_open_calls(self) -> None:
        """Lets queued and later batches be sent without waiting for the open calls.

        It is called when the client gives up on a silent or unhealthy node, where some of those
        calls are stuck. For the other keys it costs one more call.
        """
        for key, stuck in list(self._queues.items()):
            queue = self._add_queue(key, stuck.attempt)
            queue.extend(stuck)
            stuck.clear()
            self._hand_over(key, queue)

    def _add_queue(self, key: Hashable, attempt: Attempt) -> _Queue:
        """Creates an empty queue for `key`, in place of any former one."""
        queue = _Queue()
        self._queues[key] = queue
        queue.attempt = attempt
        queue.has_task = False
        return queue

    def _share_yielding_call(self) -> None:
        """Starts a task for the queue of the yielding caller, if any, as it is not alone."""
        if self._yielding:
            key, queue = self._yielding
            self._yielding = None
            self._begin_drain(key, queue, asyncio.get_running_loop())

    def _hand_over(self, key: Hashable, queue: _Queue) -> None:
        """Starts a task to send the queue if a caller still waits in it, or else removes it."""
        # A caller that still counts as yielding was cancelled before it could send.
        if self._yielding and self._yielding[1] is queue:
            self._yielding = None

        for _items, _size, _expires_at, answer in queue:
            if not answer.done():
                self._begin_drain(key, queue, answer.get_loop())
                return

        if self._queues.get(key) is queue:
            del self._queues[key]

    def _begin_drain(self, key: Hashable, queue: _Queue, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the task that sends the queue's batches."""
        queue.has_task = True
        task = spawn(self._drain(key, queue), loop)
        task.add_done_callback(partial(self._on_drain_done, key, queue))
        self._tasks.add(task)

    def _on_drain_done(self, key: Hashable, queue: _Queue, task: asyncio.Task[None]) -> None:
        """Cleans up after a queue's task.

        `_drain` ends its queue too, but not if the task is cancelled before it begins. The callers
        of that key would then wait for ever.
        """
        self._tasks.remove(task)
        self._end_drain(key, queue)

    async def _drain(self, key: Hashable, queue: _Queue) -> None:
        """Sends calls until the queue is empty."""
        try:
            while queue:
                await self._send_next(queue)
        finally:
            self._end_drain(key, queue)

    def _end_drain(self, key: Hashable, queue: _Queue) -> None:
        """Removes the queue, and cancels the callers that still wait in it."""
        if self._queues.get(key) is queue:  # the key may have a newer queue by now
            del self._queues[key]
        for _items, _size, _expires_at, answer in queue:
            answer.cancel()

    async def _send_next(self, queue: _Queue) -> None:
        """Joins batches from the front of the queue into one call, and gives each its results."""
        now = time.monotonic()
        queue.fail_expired(now)
        max_bytes = _SMALL_CALL_BYTES if now < self._small_calls_until else CALL_MAX_BYTES

        # No queued batch is large, so one more always fits while the call is within these bounds.
        shares = []  # each caller's future, with the slice of `joined` that holds its batch
        joined: list[Fields] = []
        joined_bytes = 0
        while queue and len(joined) <= CALL_MAX_ITEMS - _LARGE_ITEMS and joined_bytes <= max_bytes - _LARGE_BYTES:
            items, size, _expires_at, answer = queue.popleft()
            if not answer.done():  # else the batch has expired, or its caller was cancelled
                share = slice(len(joined), len(joined) + len(items))
                shares.append((answer, share))
                joined += items
                joined_bytes += size

        try:
            results = await queue.attempt(joined) if joined else []
            if results and _shows_slow_node(results[0]):
                self._small_calls_until = time.monotonic() + _SMALL_CALLS_S

            for answer, share in shares:
                if not answer.done():
                    answer.set_result(results[share])
        except Exception as error:
            for answer, _share in shares:
                if not answer.done():
                    answer.set_exception(error)
        finally:
            # If this task was cancelled, its callers must not go on waiting.
            for answer, _share in shares:
                answer.cancel()
