"""Takes the records of one `produce` through their owners' queues.

Concurrent calls wait in queues, and the `Batcher` sends the records of one queue as one request.
Each owner has its own queue, also behind a proxy, so an owner that is away delays only its own
records.

A record with a key or a dedup id belongs to one partition, and goes to that partition's owner.
Other records go to the owners in turn. The main channel's node can pass any record on, and so is
the fallback. An owner is *avoided* if it is dead, if that node routes around it, or if it is a
*suspect*: a node that this client has found silent or unhealthy.

The channel is chosen when a request leaves its queue. If the owners have changed by then, nothing
is sent, and the records are routed again. A random dedup id that the client has generated can then
be replaced, which moves its record away from an owner that is a suspect.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Hashable
from functools import partial
from typing import Any, NamedTuple, Protocol

from .._connection.channel import Channel
from .._connection.waiting import switch_to_event_loop
from .._errors import TRANSIENT, any_failed, errors_of
from .._records import Fields, Placed
from .batching import Attempt
from .produce_router import TopicRoutes
from .state import ClientState

#: The result of a record that a node has accepted and will pass on to its owner.
_PASSED_ON = Placed()


class SendRecords(Protocol):
    """A function that sends records on a channel, or with None on the main channel.

    With `may_repeat`, it sends them again at once if the channel gives up their node as a suspect.
    """

    def __call__(
        self, channel: Channel | None, items: list[Fields], *, may_repeat: bool = False
    ) -> Awaitable[list[Any]]: ...


class Route(NamedTuple):
    """How a request reaches an owner. Calls share a queue only if their routes are equal."""

    #: The owner's id. It is empty if any node will do.
    owner: str
    #: The version of the topic's layout by which the owner was chosen.
    version: int
    #: Whether the owner was already avoided when it was chosen. Routing again would then not help.
    was_avoided: bool
    #: Whether no attempt has failed yet.
    is_first: bool
    #: Whether the request goes to the owner itself, and not through the main channel's node.
    is_direct: bool


class ProduceCall:
    """Routes the attempts of one `produce`. The caller decides which records to retry, and when."""

    __slots__ = ("_method", "_partition", "_random_id_items", "_send", "_state", "_topic", "expires_at", "give_up_at")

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
        #: The partition that the caller has named, or -1.
        self._partition = partition
        #: Each method has its own queues, since the calls of one queue share `send`.
        self._method = method
        self._send = send
        #: The records whose dedup ids the client has generated.
        self._random_id_items = random_id_items

    def start_clock(self, give_up_s: float) -> None:
        """Sets when retries end, and when records expire that are still queued."""
        now = time.monotonic()
        self.give_up_at = now + give_up_s

        # `give_up_s=0` asks for a single attempt, which may have to wait for the call before it.
        self.expires_at = now + max(give_up_s, self._state.channel.call_s)

    def attempt(self, items: list[Fields], failures: int) -> Awaitable[list[Any]]:
        """Sends the records once, after `failures` failed attempts. Returns a result for each."""
        batcher = self._state.batcher
        if self._partition >= 0:
            is_first = failures == 0
            key = self._topic, self._method, self._partition, is_first
            return batcher.send(key, partial(self._send_to_partition, is_first), items, self.expires_at)

        for item in items:
            if "key" in item or "dedupId" in item:
                return self._send_by_owner(items, failures)

        # Every second attempt goes to the main channel's node, which may reach owners that this
        # client cannot, unless that node is itself being skipped as a slow or failing owner.
        if failures % 2 == 1 and not self._state.produce_router.skips_main_node(self._topic):
            return batcher.send((self._topic, self._method, "main"), self._send_on_main, items, self.expires_at)

        return batcher.send((self._topic, self._method), self._send_round_robin, items, self.expires_at)

    def _send_on_main(self, items: list[Fields]) -> Awaitable[list[Any]]:
        """Sends records to the main channel's node, which passes them on to an owner."""
        return self._send(channel=None, items=items)

    async def _send_round_robin(self, items: list[Fields]) -> list[Any]:
        """Sends records without key and id to the owner whose turn it is.

        The main channel takes them if that owner is avoided or not connected in time. It also does
        if fewer than two live owners are known, and `turn.owner` is then "".
        """
        produce_router = self._state.produce_router
        turn, channel = await produce_router.choose_owner(self._topic, items)

        began_at = time.monotonic()
        results = await self._send(channel, items)

        # An owner that is slow or fails is left out of later turns for a while.
        if turn.owner:
            round_robin = produce_router.routes(self._topic).round_robin
            round_robin.note(turn, began_at, time.monotonic(), has_failed=_has_failed(results))
        return results

    async def _send_to_partition(self, is_first: bool, items: list[Fields]) -> list[Any]:
        """Sends records for which the caller has named a partition, on the main channel.

        Only a first attempt (`is_first`) whose records all have dedup ids can be repeated while it
        is still open. So a first record without an id saves the lookup.
        """
        if not is_first or "dedupId" not in items[0]:
            return await self._send(channel=None, items=items)

        # No owner has to be found, but `_may_repeat` needs the topic's settings from the layout.
        router = self._state.produce_router
        routes = router.routes(self._topic)
        await router.refresh_layout(self._topic, routes, is_in_doubt=routes.is_stale)
        return await self._send(channel=None, items=items, may_repeat=self._may_repeat(routes, items))

    async def _send_by_owner(self, items: list[Fields], failures: int) -> list[Any]:
        """Sends each record through the queue of its owner, and returns the results in order.

        The owner "" stands for the main channel. It takes all records while no owner is known. With
        several owners it takes those without key and id, and some whose key is too long to hash.
        """
        state = self._state
        routes = state.produce_router.routes(self._topic)
        avoided = state.produce_router.probe_and_list_avoided(routes)

        # A failed attempt may have stored its records, and new ids would then store them twice.
        if self._random_id_items and failures == 0:
            has_bad_owners = avoided or routes.round_robin.slow
            if has_bad_owners and avoided != routes.owner_ids:  # no id helps if all are avoided
                self._replace_random_ids(routes, avoided, items)

        # With a single owner, no key has to be hashed.
        groups = routes.by_owner(items, avoided) if len(routes.owner_ids) > 1 else {}
        if len(groups) > 1:
            results = await self._send_to_several(routes, avoided, groups, items, failures)
        else:
            owners = groups or routes.owner_ids  # there is one at most
            owner = next(iter(owners), "")
            key, attempt = self._queue_for(routes, owner, avoided, failures)
            results = await state.batcher.send(key, attempt, items, self.expires_at)

        if None not in results:
            return results

        # None is the result of a record that was not sent, as its route had become outdated. It is
        # routed again. This ends, since each further round needs a new suspect or a new lookup, and
        # those are a second apart.
        unsent = [item for item, result in zip(items, results) if result is None]
        rerouted = iter(await self._send_by_owner(unsent, failures))
        return [next(rerouted) if result is None else result for result in results]

    async def _send_to_several(
        self,
        routes: TopicRoutes,
        avoided: frozenset[str],
        groups: dict[str, list[int]],
        items: list[Fields],
        failures: int,
    ) -> list[Any]:
        """Sends each group of records through its owner's queue, all at once.

        `groups` has the indexes into `items` for each owner. Returns the results in the order of
        `items`, with None for a record that was not sent and has to be routed again.
        """
        # A detached channel may be in use by a blocking caller's own thread, but concurrent
        # requests need the event loop.
        if self._state.channel.is_detached:
            await switch_to_event_loop()

        calls = []
        for owner, indexes in groups.items():
            key, attempt = self._queue_for(routes, owner, avoided, failures)
            group = [items[index] for index in indexes]
            calls.append(self._state.batcher.submit(key, attempt, group, self.expires_at))
        results_by_group = await asyncio.gather(*calls)

        results = [None] * len(items)
        for indexes, group_results in zip(groups.values(), results_by_group):
            for index, result in zip(indexes, group_results):
                results[index] = result
        return results

    def _replace_random_ids(self, routes: TopicRoutes, avoided: frozenset[str], items: list[Fields]) -> None:
        """Tries to replace the generated dedup ids that lead to an avoided or slow owner."""
        # Slow owners are avoided only if a good one remains. They are still better than one that is
        # away.
        good_owners = routes.owner_ids - avoided - routes.round_robin.slow
        if good_owners:
            avoided |= routes.round_robin.slow

        # The user's own ids must stay. A key decides the partition whatever the id is.
        replaceable = set(map(id, self._random_id_items))  # object identities, not dedup ids
        for item in items:
            if id(item) in replaceable and "key" not in item:
                routes.replace_random_id(item, avoided)

    def _queue_for(
        self, routes: TopicRoutes, owner: str, avoided: frozenset[str], failures: int
    ) -> tuple[Hashable, Attempt]:
        """Returns the key of a queue for `owner`, and the function that sends its requests.

        Only records with equal routes share a queue. `routes.version` and `was_avoided` let that
        function see whether the route has become outdated while the records were queued.
        """
        # Retries alternate between the owner and the main channel's node, since either may be
        # unreachable.
        route = Route(
            owner,
            routes.version,
            was_avoided=owner in avoided,
            is_first=failures == 0,
            is_direct=failures % 2 == 0,
        )
        key = self._topic, self._method, route
        return key, partial(self._send_to_owner, routes, route)

    async def _send_to_owner(self, routes: TopicRoutes, route: Route, items: list[Fields]) -> list[Any]:
        """Sends one request along `route`, and returns a result for each record.

        If the topic's layout has changed since the route was chosen, or the owner has become
        avoided, nothing is sent, and every result is None.
        """
        router = self._state.produce_router
        await router.refresh_layout(self._topic, routes, is_in_doubt=routes.is_stale)

        channel = None  # the main channel
        if route.is_direct and route.owner:
            channel = await router.channel_to_owner(routes, route.owner)

        is_newly_avoided = not route.was_avoided and route.owner in router.probe_and_list_avoided(routes)
        if routes.version != route.version or is_newly_avoided:
            return [None] * len(items)

        began_at = time.monotonic()
        may_repeat = route.is_first and self._may_repeat(routes, items)
        results = await self._send(channel, items, may_repeat=may_repeat)

        # The call's time shows whether later random ids should avoid this owner. `live_owners` is
        # empty if there is no other to choose.
        if self._random_id_items and route.is_first and routes.live_owners:
            owners = routes.owner_ids - router.probe_and_list_avoided(routes)
            routes.round_robin.note_random_id_call(
                route.owner, owners, began_at, time.monotonic(), has_failed=_has_failed(results)
            )

        # If the node has passed a record on, that record's partition may have moved.
        if _PASSED_ON in results:
            routes.is_stale = True
        return results

    def _may_repeat(self, routes: TopicRoutes, items: list[Fields]) -> bool:
        """Returns whether the records may be sent again while this request is still open.

        That needs a dedup id on each, and a `repeat_window_s` longer than the request's timeout.
        That is the topic's dedup window, but 0 for an ordered or `dedup_until_done` topic, and
        until a lookup of the topic has succeeded.
        """
        for item in items:
            if "dedupId" not in item:
                return False
        return routes.layout.repeat_window_s > self._state.channel.call_s


def _has_failed(results: list[Any]) -> bool:
    """Returns whether any record has a transient error.

    Errors other than `busy` count too, or an owner that fails at once would seem the quickest.
    """
    return any_failed(results) and bool(errors_of(results, TRANSIENT))
