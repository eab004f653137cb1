"""Whether a worker goes on, and what ends it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

#: How long a worker that stops waits for an ack or nack: well within the 10 s after which supervisors begin to kill.
STOP_GRACE_S = 3.0
#: The same for a cancelled worker: enough for a node that is there.
CANCEL_GRACE_S = 0.5


class StopState:
    def __init__(self, is_asked: Callable[[], bool]) -> None:
        #: Any thread may call it.
        self._is_asked = is_asked
        self.begun: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        #: The handlers were cancelled.
        self.is_cancelled = False
        #: What the worker raises at its end.
        self.error: BaseException | None = None

    def should_continue(self) -> bool:
        """Whether the worker goes on."""
        return not (self.begun.done() or self._is_asked())
