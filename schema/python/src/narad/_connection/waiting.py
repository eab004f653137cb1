"""Ways to wait that all layers share."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")

NO_ANSWER = "no answer in time"


async def switch_to_event_loop() -> None:
    """Comes before any use of the event loop by a call that may have begun on a borrower's thread."""
    await asyncio.sleep(0)


def spawn(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop | None = None) -> asyncio.Task[T]:
    """Makes a task that begins in a later turn, also on an event loop with eager tasks.

    Every task of the package is made here, since its maker notes it down before it may run.
    """
    loop = loop or asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        return loop.create_task(work)

    async def begin_later() -> T:
        if not is_made:
            await asyncio.sleep(0)
        return await work

    is_made = False
    task = loop.create_task(begin_later())
    is_made = True

    task.add_done_callback(lambda _: work.close())  # it may have been cancelled before it began
    return task


def set_result_threadsafe(future: asyncio.Future[T], result: T) -> None:
    """Sets a result from another thread, unless the future is cancelled or its event loop is closed."""

    def set_result() -> None:
        if not future.done():
            future.set_result(result)

    with contextlib.suppress(RuntimeError):
        future.get_loop().call_soon_threadsafe(set_result)


async def with_timeout(seconds: float, work: Awaitable[T]) -> T:
    """`asyncio.wait_for`, which before Python 3.12 can swallow a cancellation."""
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
        del task, work  # the task holds its exception, and that this frame
