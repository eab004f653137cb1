"""Takes the records of one `produce` through their owners' queues.

Each owner has a queue of its own, also behind a proxy, so that one which is away holds up only its
own records. The line is chosen when a call leaves the queue. If the owners have changed by then,
nothing is sent, and the records are routed again. That is also when automatic ids leave an owner
that has become suspect while they waited.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Any, Optional

from .._connection.line import Line
from .._connection.waiting import to_event_loop
from .._errors import TRANSIENT, any_failed, errors_of
from .._records import Fields, Placed
from .batching import Attempt
from .spread import Routes
from .state import State

#: Sends records on a line, or on the client's own. The flag lets them be repeated early.
SendRecords = Callable[[Optional[Line], bool, list[Fields]], Awaitable[list[Any]]]

#: The result of a record that was sent to another node than its owner.
_ON_ITS_WAY = Placed()


class Producing:
    __slots__ = ("_drawn", "_method", "_partition", "_send", "_state", "_topic", "expires_s", "give_up_at_s")

    def __init__(
        self, state: State, topic: str, partition: int, method: str, send: SendRecords, drawn: list[Fields]
    ) -> None:
        self._state = state
        self._topic = topic
        self._partition = partition
        #: Each is joined apart, so that a node without `produceFull` fails no plain records.
        self._method = method
        self._send = send
        #: The records whose ids the client has drawn.
        self._drawn = drawn

    def start_clock(self, give_up_s: float) -> None:
        now_s = time.monotonic()
        self.give_up_at_s = now_s + give_up_s

        # `give_up_s=0` asks for a single attempt, which may have to wait for the call before it.
        self.expires_s = now_s + max(give_up_s, self._state.line.call_s)

    def attempt(self, items: list[Fields], failures: int) -> Awaitable[list[Any]]:
        """After a failure, the client's own node and the owner take turns."""
        joiner = self._state.joiner
        if self._partition >= 0:
            key = self._topic, self._method, self._partition, not failures
            return joiner.send(key, partial(self._to_partition, not failures), items, self.expires_s)

        for item in items:
            if "key" in item or "dedupId" in item:
                return self._by_owner(items, failures)

        if failures % 2 and not self._state.spread.skips_own_node(self._topic):
            return joiner.send(
                (self._topic, self._method, "own"), partial(self._send, None, False), items, self.expires_s
            )
        return joiner.send((self._topic, self._method), self._in_turn, items, self.expires_s)

    async def _in_turn(self, items: list[Fields]) -> list[Any]:
        spread = self._state.spread
        turn, line = await spread.owner_for(self._topic, items)

        began_s = time.monotonic()
        results = await self._send(line, False, items)

        if turn.owner:
            spread.routes(self._topic).turns.note(turn, began_s, time.monotonic(), _has_failed(results))
        return results

    async def _to_partition(self, is_first: bool, items: list[Fields]) -> list[Any]:
        if not is_first or "dedupId" not in items[0]:
            return await self._send(None, False, items)

        routes = self._state.spread.routes(self._topic)
        await self._state.spread.line_to(self._topic, routes, "")
        return await self._send(None, self._may_repeat(routes, items), items)

    async def _by_owner(self, items: list[Fields], failures: int) -> list[Any]:
        state = self._state
        routes = state.spread.routes(self._topic)
        avoided = state.spread.avoided(routes)
        if (avoided or routes.turns.slow) and self._drawn and not failures and avoided != routes.owner_ids:
            self._redraw_ids(routes, avoided, items)

        groups = routes.by_owner(items, avoided) if len(routes.owner_ids) > 1 else {}
        if len(groups) > 1:
            results = await self._to_several(routes, avoided, groups, items, failures)
        else:
            owner = next(iter(groups or routes.owner_ids), "")
            key, attempt = self._queue(routes, owner, avoided, failures)
            results = await state.joiner.send(key, attempt, items, self.expires_s)

        # Each further round needs a new suspect or a new lookup, and those are a second apart.
        if None in results:
            unsent = [item for item, result in zip(items, results) if result is None]
            rerouted = iter(await self._by_owner(unsent, failures))
            return [next(rerouted) if result is None else result for result in results]
        return results

    async def _to_several(
        self, routes: Routes, avoided: frozenset[str], groups: dict[str, list[int]], items: list[Fields], failures: int
    ) -> list[Any]:
        if self._state.line.is_lent:
            await to_event_loop()

        calls = []
        for owner, indexes in groups.items():
            key, attempt = self._queue(routes, owner, avoided, failures)
            calls.append(self._state.joiner.submit(key, attempt, [items[at] for at in indexes], self.expires_s))

        results = [None] * len(items)
        for indexes, answers in zip(groups.values(), await asyncio.gather(*calls)):
            for at, answer in zip(indexes, answers):
                results[at] = answer
        return results

    def _redraw_ids(self, routes: Routes, avoided: frozenset[str], items: list[Fields]) -> None:
        # A slow owner is still better than one that is away.
        if routes.owner_ids - avoided - routes.turns.slow:
            avoided |= routes.turns.slow

        drawn = set(map(id, self._drawn))
        for item in items:
            if id(item) in drawn and "key" not in item:
                routes.redraw_id(item, avoided)

    def _queue(self, routes: Routes, owner: str, avoided: frozenset[str], failures: int) -> tuple[Hashable, Attempt]:
        """Callers share a queue only if each would send its call in the same way."""
        way = owner, routes.version, owner in avoided, not failures, failures % 2 == 0
        return (self._topic, self._method, way), partial(self._to_owner, routes, *way)

    async def _to_owner(
        self,
        routes: Routes,
        owner: str,
        version: int,
        was_avoided: bool,
        is_first: bool,
        is_direct: bool,
        items: list[Fields],
    ) -> list[Any]:
        """The results are None if the records have to be routed again."""
        spread = self._state.spread
        line = await spread.line_to(self._topic, routes, owner if is_direct else "")
        if routes.version != version or (not was_avoided and owner in spread.avoided(routes)):
            return [None] * len(items)

        began_s = time.monotonic()
        results = await self._send(line, is_first and self._may_repeat(routes, items), items)

        if self._drawn and is_first and routes.takers:
            owners = routes.owner_ids - spread.avoided(routes)
            routes.turns.note_drawn(owner, owners, began_s, time.monotonic(), _has_failed(results))
        if _ON_ITS_WAY in results:
            routes.is_stale = True
        return results

    def _may_repeat(self, routes: Routes, items: list[Fields]) -> bool:
        for item in items:
            if "dedupId" not in item:
                return False
        return routes.layout.repeat_window_s > self._state.line.call_s


def _has_failed(results: list[Any]) -> bool:
    """Not only `busy` counts, or an owner that fails at once would seem the quickest."""
    return any_failed(results) and bool(errors_of(results, TRANSIENT))
