"""Helpers for tasks, futures and timeouts that all layers share."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")

NO_ANSWER = "no answer in time"


async def switch_to_event_loop() -> None:
    """Moves a call from its caller's thread to the event loop, by suspending it once.

    A blocking client runs a call *inline*, on the caller's thread, until it first suspends. A call
    that may have begun so must await this before it uses the event loop in any way.
    """
    await asyncio.sleep(0)


def spawn(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop | None = None) -> asyncio.Task[T]:
    """Creates a task that begins later, even on an event loop with eager tasks.

    It replaces `create_task`, so that the caller can record the task before any of `work` runs.
    """
    loop = loop or asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        return loop.create_task(work)

    async def begin_later() -> T:
        """Awaits `work`, but first yields once if the task was started eagerly."""
        if not is_created:
            await asyncio.sleep(0)
        return await work

    is_created = False
    task = loop.create_task(begin_later())
    is_created = True

    task.add_done_callback(lambda _: work.close())  # it may have been cancelled before it began
    return task


def set_result_threadsafe(future: asyncio.Future[T], result: T) -> None:
    """Sets a future's result from any thread, unless it is cancelled or its loop is closed."""

    def set_result() -> None:
        if not future.done():
            future.set_result(result)

    with contextlib.suppress(RuntimeError):
        future.get_loop().call_soon_threadsafe(set_result)


async def with_timeout(seconds: float, work: Awaitable[T]) -> T:
    """Awaits `work`, and raises `asyncio.TimeoutError` if that takes longer than `seconds`.

    It replaces `asyncio.wait_for`, which before Python 3.12 can swallow a cancellation.
    """
    if sys.version_info >= (3, 11, 3):
        async with asyncio.timeout(seconds):  # saves a task for each call
            return await work

    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task], timeout=seconds)
        if not task.done():
            raise asyncio.TimeoutError
        return task.result()
    finally:
        task.cancel()
        # This breaks a cycle: the task holds its exception, whose traceback holds this frame.
        del task, work


def is_running(task: asyncio.Task[Any] | None) -> bool:
    """Returns whether there is a task, and it has not ended."""
    return task is not None and not task.done()
