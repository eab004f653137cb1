"""What a client keeps between its calls.

Sockets, tasks and futures belong to one event loop of one process. So each event loop that uses a
client gets a state of its own, and so does a forked child.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os

from .._connection.channel import Channel
from .._process.green import native_thread_id
from .batching import Batcher
from .isolation import IsolationLock
from .order import KeyOrder
from .owners import ChannelPool
from .poll_router import PollRouter
from .produce_router import ProduceRouter


class ClientState:
    """A client's connections, and the calls that wait for one another."""

    def __init__(self, channel: Channel, isolation: IsolationLock | None = None) -> None:
        self.channel = channel
        self.channel_pool = ChannelPool(channel, math.inf)
        self.produce_router = ProduceRouter(channel, self.channel_pool)
        self.poll_router = PollRouter(channel, self.channel_pool)
        self.batcher = Batcher(channel)
        self.order = KeyOrder()
        self.isolation = isolation or IsolationLock()

        channel.on_abandon = self.batcher.bypass_open_calls
        channel.has_workers = lambda: bool(self.isolation.workers)

    def _channels(self) -> list[Channel]:
        return [self.channel, *self.channel.node_channels]

    def close(self) -> None:
        for channel in self._channels():
            with contextlib.suppress(RuntimeError):  # the event loop is closed, and wakes no call
                channel.close()

    def is_idle(self) -> bool:
        """No call is under way, and nothing is left of a cancelled one."""
        return self.batcher.is_idle() and all(channel.is_idle() for channel in self._channels())

    def detach(self) -> None:
        for channel in self._channels():
            channel.detach()

    def attach(self) -> None:
        for channel in self._channels():
            channel.attach()


class LoopStates:
    """The states of a client for asyncio. Any thread may use it."""

    def __init__(self, channel: Channel) -> None:
        #: Each with the thread that its event loop ran on.
        self.by_loop: dict[asyncio.AbstractEventLoop, tuple[ClientState, int]] = {}
        #: A new state begins at the server that this line has come to.
        self._latest = channel
        self._is_closed = channel.is_closed
        self._pid = os.getpid()

    def add(self, loop: asyncio.AbstractEventLoop) -> ClientState:
        """Also ends the states of former event loops, which would pile up at one for each request."""
        for other, (state, thread) in self.by_loop.copy().items():
            if other.is_closed() or (_rests_here(other, thread) and state.is_idle()):
                self._end(other)

        state = ClientState(self._latest.clone())
        self._latest = state.channel
        self.by_loop[loop] = state, native_thread_id()
        state.channel.is_closed = self._is_closed  # after the entry, which a close on another thread may have missed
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
