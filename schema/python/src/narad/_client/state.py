"""What a client keeps between its calls.

Sockets, tasks and futures belong to one event loop of one process. So each event loop that uses a
client gets a state of its own, and so does a forked child.
"""

from __future__ import annotations

import asyncio
import contextlib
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
    """A client's channels and routers, and the queues in which its calls wait for one another."""

    def __init__(self, channel: Channel, isolation: IsolationLock | None = None) -> None:
        self.channel = channel
        self.channel_pool = ChannelPool(channel)
        self.produce_router = ProduceRouter(channel, self.channel_pool)
        self.poll_router = PollRouter(channel, self.channel_pool)
        self.batcher = Batcher(channel)
        self.order = KeyOrder()
        self.isolation = isolation or IsolationLock()

        channel.on_abandon = self.batcher.bypass_open_calls
        channel.has_workers = lambda: bool(self.isolation.workers)

    def _all_channels(self) -> list[Channel]:
        """Returns the main channel and its node channels."""
        return [self.channel, *self.channel.node_channels]

    def close(self) -> None:
        """Closes all channels."""
        for channel in self._all_channels():
            with contextlib.suppress(RuntimeError):  # the event loop is closed, and wakes no call
                channel.close()

    def is_idle(self) -> bool:
        """Returns whether no call is under way, and nothing is left of a cancelled one."""
        return self.batcher.is_idle() and all(channel.is_idle() for channel in self._all_channels())

    def detach(self) -> None:
        """Takes all channels off the event loop, for use on a blocking caller's own thread."""
        for channel in self._all_channels():
            channel.detach()

    def attach(self) -> None:
        """Gives all channels back to the event loop."""
        for channel in self._all_channels():
            channel.attach()


class LoopStates:
    """The states of an asyncio client, one for each event loop. Any thread may use it."""

    def __init__(self, channel: Channel) -> None:
        #: The state of each event loop, with the id of the thread that the loop ran on.
        self.by_loop: dict[asyncio.AbstractEventLoop, tuple[ClientState, int]] = {}
        #: The newest main channel. A new state begins at the server that this one is using.
        self._latest = channel
        self._is_closed = channel.is_closed
        self._pid = os.getpid()

    def add(self, loop: asyncio.AbstractEventLoop) -> ClientState:
        """Creates the state for a new event loop, and returns it.

        It also closes the states of former event loops. They would pile up in a server that makes
        an event loop for each request.
        """
        for other_loop, (state, thread_id) in self.by_loop.copy().items():
            if other_loop.is_closed():
                self._close_state(other_loop)
            elif _is_stopped_on_this_thread(other_loop, thread_id) and state.is_idle():
                self._close_state(other_loop)

        state = ClientState(self._latest.clone())
        self._latest = state.channel
        self.by_loop[loop] = state, native_thread_id()

        # `_is_closed` is read after the entry is added, since a `close` on another thread may have
        # missed that entry.
        state.channel.is_closed = self._is_closed
        return state

    def close(self) -> None:
        """Closes the states of all event loops, and any that are added later."""
        self._is_closed = True
        if self._pid == os.getpid():  # else the sockets are the parent's
            for loop in self.by_loop.copy():
                self._close_state(loop)

    def _close_state(self, loop: asyncio.AbstractEventLoop) -> None:
        """Removes an event loop's state, unless another thread has done so, and closes it.

        If the loop may be running, it is asked to close the state, which then happens later.
        """
        entry = self.by_loop.pop(loop, None)
        if entry is None:
            return
        state, thread_id = entry

        if not _is_stopped_on_this_thread(loop, thread_id):
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(state.close)
                return
        state.close()


def _is_stopped_on_this_thread(loop: asyncio.AbstractEventLoop, thread_id: int) -> bool:
    """Returns whether the event loop belongs to this thread and is not running.

    It then cannot run while this thread touches its objects.
    """
    return thread_id == native_thread_id() and not loop.is_running()
