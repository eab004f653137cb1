"""Ways to wait that all layers share."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")

NO_ANSWER = "no answer in time"


async def to_event_loop() -> None:
    """Comes before any use of the event loop by a call that may have begun on a borrower's thread."""
    await asyncio.sleep(0)


async def within(seconds: float, work: Awaitable[T]) -> T:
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
