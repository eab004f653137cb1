"""Whether a worker goes on, and what ends it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

#: How long a stopping worker waits for an ack or nack. It is well within the 10 s after which
#: supervisors begin to kill.
STOP_GRACE_S = 3.0
#: How long a cancelled worker waits. It is enough for a healthy node.
CANCEL_GRACE_S = 0.5


class StopState:
    """How far a worker has come in stopping."""

    def __init__(self, is_requested: Callable[[], bool]) -> None:
        #: Returns whether the program or a signal has asked for a stop. Any thread may call it.
        self._is_requested = is_requested
        #: A future that is done once the worker has begun to stop.
        self.begun: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        #: Whether the handlers have been cancelled.
        self.is_cancelled = False
        #: What the worker raises at its end, if anything.
        self.error: BaseException | None = None

    def should_continue(self) -> bool:
        """Returns True until a stop has been requested or has begun."""
        return not (self.begun.done() or self._is_requested())
