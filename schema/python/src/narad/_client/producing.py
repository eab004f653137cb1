"""Takes the records of one `produce` through their owners' queues.

Concurrent calls wait in queues, and the *joiner* sends the records of one queue as one request.
Each owner has its own queue, also behind a proxy, so an owner that is away delays only its records.

A record with a key or a dedup id belongs to one partition, and goes to that partition's owner.
Other records go to the owners in turn. The client's *own node*, to which it is connected anyway,
can pass any record on, and so is the fallback.

The *line*, a connection to one node, is chosen when a request leaves its queue. If the owners have
changed by then, nothing is sent, and the records are routed again. A dedup id that the client has
*drawn* at random can then be drawn anew, which steers its record away from a suspect owner.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Any, NamedTuple, Optional

from .._connection.channel import Channel
from .._connection.waiting import switch_to_event_loop
from .._errors import TRANSIENT, any_failed, errors_of
from .._records import Fields, Placed
from .batching import Attempt
from .produce_router import TopicRoutes
from .state import ClientState

#: Sends records on a line, or on the client's own. The flag lets them be repeated early.
SendRecords = Callable[[Optional[Channel], bool, list[Fields]], Awaitable[list[Any]]]

#: The result of a record that was sent to another node than its owner.
_ON_ITS_WAY = Placed()


class Route(NamedTuple):
    """How a request reaches an owner. Calls share a queue only if their routes are equal."""

    #: Empty if any node will do.
    owner: str
    #: The version of the topic's layout by which the owner was chosen.
    version: int
    #: The owner was avoided even then, so routing the records again would not help.
    was_avoided: bool
    #: No attempt has failed yet.
    is_first: bool
    #: The request goes to the owner itself, and not through our own node.
    is_direct: bool


class ProduceCall:
    """Routes the attempts of one `produce`. The caller decides which records to retry, and when."""

    __slots__ = ("_drawn", "_method", "_partition", "_send", "_state", "_topic", "expires_s", "give_up_at_s")

    def __init__(
        self,
        state: ClientState,
        topic: str,
        partition: int,
        method: str,
        send: SendRecords,
        random_id_items: list[Fields],
    ) -> None:
        self._state = state
        self._topic = topic
        self._partition = partition
        #: Each method has its own queues, so a node without `produceFull` fails no plain records.
        self._method = method
        self._send = send
        #: The records whose ids the client has drawn.
        self._drawn = random_id_items

    def start_clock(self, give_up_s: float) -> None:
        now_s = time.monotonic()
        self.give_up_at_s = now_s + give_up_s

        # `give_up_s=0` asks for a single attempt, which may have to wait for the call before it.
        self.expires_s = now_s + max(give_up_s, self._state.channel.call_s)

    def attempt(self, items: list[Fields], failures: int) -> Awaitable[list[Any]]:
        """Sends the records once, after `failures` failed attempts. Returns a result for each."""
        batcher = self._state.batcher
        if self._partition >= 0:
            is_first = failures == 0
            key = self._topic, self._method, self._partition, is_first
            return batcher.send(key, partial(self._to_partition, is_first), items, self.expires_s)

        for item in items:
            if "key" in item or "dedupId" in item:
                return self._by_owner(items, failures)

        # Every second attempt goes to our own node, which may reach owners that we cannot.
        if failures % 2 and not self._state.produce_router.skips_own_node(self._topic):
            return batcher.send(
                (self._topic, self._method, "own"), partial(self._send, None, False), items, self.expires_s
            )
        return batcher.send((self._topic, self._method), self._in_turn, items, self.expires_s)

    async def _in_turn(self, items: list[Fields]) -> list[Any]:
        produce_router = self._state.produce_router
        turn, channel = await produce_router.choose_owner(self._topic, items)

        began_s = time.monotonic()
        results = await self._send(channel, False, items)

        # An owner that is slow or fails is left out of later turns for a while.
        if turn.owner:
            produce_router.routes(self._topic).round_robin.note(turn, began_s, time.monotonic(), _has_failed(results))
        return results

    async def _to_partition(self, is_first: bool, items: list[Fields]) -> list[Any]:
        if not is_first or "dedupId" not in items[0]:
            return await self._send(None, False, items)

        # The line is not needed. Asking for it refreshes the layout, which `_may_repeat` reads.
        routes = self._state.produce_router.routes(self._topic)
        await self._state.produce_router.channel_to_owner(self._topic, routes, "")
        return await self._send(None, self._may_repeat(routes, items), items)

    async def _by_owner(self, items: list[Fields], failures: int) -> list[Any]:
        state = self._state
        routes = state.produce_router.routes(self._topic)
        avoided = state.produce_router.avoided(routes)

        # A failed attempt may have stored its records, and new ids would then store them twice.
        may_redraw = self._drawn and failures == 0
        if may_redraw and (avoided or routes.round_robin.slow) and avoided != routes.owner_ids:
            self._redraw_ids(routes, avoided, items)

        # With a single owner, no key has to be hashed.
        groups = routes.by_owner(items, avoided) if len(routes.owner_ids) > 1 else {}
        if len(groups) > 1:
            results = await self._to_several(routes, avoided, groups, items, failures)
        else:
            owner = next(iter(groups or routes.owner_ids), "")
            key, attempt = self._queue(routes, owner, avoided, failures)
            results = await state.batcher.send(key, attempt, items, self.expires_s)

        # Each further round needs a new suspect or a new lookup, and those are a second apart.
        if None in results:
            unsent = [item for item, result in zip(items, results) if result is None]
            rerouted = iter(await self._by_owner(unsent, failures))
            return [next(rerouted) if result is None else result for result in results]
        return results

    async def _to_several(
        self,
        routes: TopicRoutes,
        avoided: frozenset[str],
        groups: dict[str, list[int]],
        items: list[Fields],
        failures: int,
    ) -> list[Any]:
        # A blocking client may be running this on its caller's thread, but concurrent requests need
        # the event loop.
        if self._state.channel.is_detached:
            await switch_to_event_loop()

        calls = []
        for owner, indexes in groups.items():
            key, attempt = self._queue(routes, owner, avoided, failures)
            calls.append(self._state.batcher.submit(key, attempt, [items[at] for at in indexes], self.expires_s))

        results = [None] * len(items)
        for indexes, answers in zip(groups.values(), await asyncio.gather(*calls)):
            for at, answer in zip(indexes, answers):
                results[at] = answer
        return results

    def _redraw_ids(self, routes: TopicRoutes, avoided: frozenset[str], items: list[Fields]) -> None:
        # A slow owner is still better than one that is away.
        if routes.owner_ids - avoided - routes.round_robin.slow:
            avoided |= routes.round_robin.slow

        # The user's own ids must stay. A key decides the partition whatever the id is.
        random_id_items = set(map(id, self._drawn))
        for item in items:
            if id(item) in random_id_items and "key" not in item:
                routes.redraw_id(item, avoided)

    def _queue(
        self, routes: TopicRoutes, owner: str, avoided: frozenset[str], failures: int
    ) -> tuple[Hashable, Attempt]:
        """Returns the key of the owner's queue, and the function that sends its requests."""
        # Retries alternate between the owner and our own node, since either may be unreachable.
        route = Route(
            owner, routes.version, was_avoided=owner in avoided, is_first=failures == 0, is_direct=failures % 2 == 0
        )
        return (self._topic, self._method, route), partial(self._to_owner, routes, route)

    async def _to_owner(self, routes: TopicRoutes, route: Route, items: list[Fields]) -> list[Any]:
        """The results are None if the records have to be routed again."""
        produce_router = self._state.produce_router
        channel = await produce_router.channel_to_owner(self._topic, routes, route.owner if route.is_direct else "")

        is_newly_avoided = not route.was_avoided and route.owner in produce_router.avoided(routes)
        if routes.version != route.version or is_newly_avoided:
            return [None] * len(items)

        began_s = time.monotonic()
        results = await self._send(channel, route.is_first and self._may_repeat(routes, items), items)

        if self._drawn and route.is_first and routes.live_owners:
            owners = routes.owner_ids - produce_router.avoided(routes)
            routes.round_robin.note_random_id_call(route.owner, owners, began_s, time.monotonic(), _has_failed(results))

        # The node has passed a record on, so its partition may have moved.
        if _ON_ITS_WAY in results:
            routes.is_stale = True
        return results

    def _may_repeat(self, routes: TopicRoutes, items: list[Fields]) -> bool:
        """Whether the owner would recognise a repeat that is sent before this request times out."""
        for item in items:
            if "dedupId" not in item:
                return False
        return routes.layout.repeat_window_s > self._state.channel.call_s


def _has_failed(results: list[Any]) -> bool:
    """Not only `busy` counts, or an owner that fails at once would seem the quickest."""
    return any_failed(results) and bool(errors_of(results, TRANSIENT))
