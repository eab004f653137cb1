"""What a client keeps between its calls.

Sockets, tasks and futures belong to one event loop of one process. So each event loop that uses a
client gets a state of its own, and so does a forked child.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os

from .._connection.line import Line
from .._process.green import native_thread_id
from .batching import Joiner
from .floor import Floor
from .follow import Follower
from .order import Order
from .owners import OwnerLines
from .spread import Spread


class State:
    """A client's connections, and the calls that wait for one another."""

    def __init__(self, line: Line, floor: Floor | None = None) -> None:
        self.line = line
        self.owner_lines = OwnerLines(line, math.inf)
        self.spread = Spread(line, self.owner_lines)
        self.follower = Follower(line, self.owner_lines)
        self.joiner = Joiner(line)
        self.order = Order()
        self.floor = floor or Floor()

        line.on_abandon = self.joiner.bypass_open_calls
        line.has_workers = lambda: bool(self.floor.workers)

    def _lines(self) -> list[Line]:
        return [self.line, *self.line.sides]

    def close(self) -> None:
        for line in self._lines():
            with contextlib.suppress(RuntimeError):  # the event loop is closed, and wakes no call
                line.close()

    def is_at_rest(self) -> bool:
        """No call is under way, and nothing is left of a cancelled one."""
        return self.joiner.is_at_rest() and all(line.is_at_rest() for line in self._lines())

    def lend(self) -> None:
        for line in self._lines():
            line.lend()

    def take_back(self) -> None:
        for line in self._lines():
            line.take_back()


class LoopStates:
    """The states of a client for asyncio. Any thread may use it."""

    def __init__(self, line: Line) -> None:
        #: Each with the thread that its event loop ran on.
        self.by_loop: dict[asyncio.AbstractEventLoop, tuple[State, int]] = {}
        #: A new state begins at the server that this line has come to.
        self._latest = line
        self._is_closed = line.is_closed
        self._pid = os.getpid()

    def add(self, loop: asyncio.AbstractEventLoop) -> State:
        """Also ends the states of former event loops, which would pile up at one for each request."""
        for other, (state, thread) in self.by_loop.copy().items():
            if other.is_closed() or (_rests_here(other, thread) and state.is_at_rest()):
                self._end(other)

        state = State(self._latest.again())
        self._latest = state.line
        self.by_loop[loop] = state, native_thread_id()
        state.line.is_closed = self._is_closed  # after the entry, which a close on another thread may have missed
        return state

    def close(self) -> None:
        self._is_closed = True
        if self._pid == os.getpid():  # else the sockets are the parent's
            for loop in self.by_loop.copy():
                self._end(loop)

    def _end(self, loop: asyncio.AbstractEventLoop) -> None:
        if not (found := self.by_loop.pop(loop, None)):
            return
        state, thread = found

        if not _rests_here(loop, thread):
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(state.close)
                return
        state.close()


def _rests_here(loop: asyncio.AbstractEventLoop, thread: int) -> bool:
    """It cannot run while this thread touches its objects."""
    return thread == native_thread_id() and not loop.is_running()
