"""Sends records to their topic's owners, so that a cluster takes what its nodes take.

A record with a key or an id goes to its partition's owner. The others take turns, which begin at any owner, for
producers that send little. The client's own line takes the share of every owner that it cannot reach.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from dataclasses import dataclass, field

from .._connection.channel import Channel
from .._connection.waiting import switch_to_event_loop
from .._extras import random_id
from .._records import Fields
from .batching import size_bytes
from .owners import ChannelPool, TopicLayout, look_up_layout, partition_for_key
from .round_robin import RoundRobin, Turn

#: The owners are looked up again after this long, since no answer of an old owner tells of a new one.
_MAX_AGE_S = 1.0
#: The same within a turn and for records with a key, while there is no sign of trouble.
_STABLE_MAX_AGE_S = 30.0
#: To hash a longer key here takes more time than the detour does.
_KEY_MAX_BYTES = 256
#: Beyond so many topics the turns start anew, which forgets the deleted ones.
_TOPICS_MAX = 4_096
#: With a tenth of the partitions left, one id in a thousand still finds none of them.
_ID_DRAWS_MAX = 64


@dataclass
class TopicRoutes:
    """Where the records of one topic go."""

    layout: TopicLayout = field(default_factory=TopicLayout)
    #: Counts the changes of the layout.
    version: int = 0
    owner_ids: frozenset[str] = frozenset()
    #: The ids of the owners that live, by partition; none if there is only one.
    live_owners: list[str] = field(default_factory=list)
    #: Processes that seed `random` alike must still begin at different owners.
    round_robin: RoundRobin = field(default_factory=lambda: RoundRobin(random.SystemRandom().getrandbits(16)))
    looked_up_at: float | None = None
    #: A record with a key was not stored by the node that it was sent to.
    is_stale: bool = False
    #: Calls wait for the first lookup in their order.
    first_lookup: asyncio.Lock | None = None

    def adopt(self, layout: TopicLayout) -> None:
        self.layout = layout
        self.version += 1
        self.owner_ids = frozenset(owner.id for owner in layout.owners)

        # With one owner there is nothing to spread, and a change of route would let records
        # overtake others.
        living = [owner.id for owner in layout.owners if not owner.is_dead]
        self.live_owners = living if len(set(living)) > 1 else []

    def by_owner(self, items: list[Fields], avoided: frozenset[str]) -> dict[str, list[int]]:
        """The indexes of each owner's records, in order. Those under "" can go to any node."""
        owners = self.layout.owners
        groups = defaultdict(list)
        may_wait = self.layout.is_ordered or avoided

        for index, item in enumerate(items):
            key = item.get("key", item.get("dedupId"))
            if key is not None and (len(key) <= _KEY_MAX_BYTES or may_wait):
                groups[owners[partition_for_key(key, len(owners))].id].append(index)
            else:
                groups[""].append(index)
        return groups

    def redraw_id(self, item: Fields, avoided: frozenset[str]) -> None:
        """An id pins its record to a partition, so only one that was never sent may change."""
        owners = self.layout.owners
        for _ in range(_ID_DRAWS_MAX):
            if owners[partition_for_key(item["dedupId"], len(owners))].id not in avoided:
                return
            item["dedupId"] = random_id()


class ProduceRouter:
    def __init__(self, main: Channel, channels: ChannelPool) -> None:
        self._main = main
        self._channels = channels
        self._topics: dict[str, TopicRoutes] = {}

    def routes(self, topic: str) -> TopicRoutes:
        if len(self._topics) > _TOPICS_MAX:
            self._topics.clear()
        return self._topics.get(topic) or self._topics.setdefault(topic, TopicRoutes())

    def avoided(self, routes: TopicRoutes) -> frozenset[str]:
        """The owners that this client or its node steers around."""
        if not self._main.suspects.by_address:
            return routes.layout.avoided
        return routes.layout.avoided.union(filter(self._channels.is_suspect, routes.owner_ids))

    def skips_own_node(self, topic: str) -> bool:
        routes = self.routes(topic)
        return self._main.node_id in routes.round_robin.skipped(routes.live_owners, time.monotonic())

    async def choose_owner(self, topic: str, items: list[Fields]) -> tuple[Turn, Channel | None]:
        """For records without key and id. None stands for the client's own line."""
        routes = self.routes(topic)

        # A turn of rare records can last for days, and its partition may move meanwhile.
        is_calm = not routes.round_robin.current.is_over() and not routes.layout.avoided
        await self._refresh(topic, routes, _STABLE_MAX_AGE_S if is_calm else _MAX_AGE_S)

        # A single owner has turns too, since their ends bring the lookups that find a second one.
        turn = routes.round_robin.take(routes.live_owners or [""], size_bytes(items), time.monotonic())
        if not turn.owner or turn.owner in routes.layout.avoided:
            return turn, None
        return turn, await self._channels.channel_to(turn.owner)

    async def channel_to_owner(self, topic: str, routes: TopicRoutes, owner: str) -> Channel | None:
        """For records with a key or an id. It also keeps `routes` fresh."""
        await self._refresh(
            topic, routes, _MAX_AGE_S if routes.is_stale or routes.layout.avoided else _STABLE_MAX_AGE_S
        )
        if not owner:
            return None

        # The client's own node may be cut off, so an avoided owner is used if it answers.
        is_avoided = owner in routes.layout.avoided
        return await self._channels.channel_to(
            owner, waits=not is_avoided or routes.layout.is_ordered, verify=is_avoided
        )

    async def _refresh(self, topic: str, routes: TopicRoutes, max_age_s: float) -> None:
        if routes.looked_up_at is None:
            if self._main.is_detached:
                await switch_to_event_loop()
            routes.first_lookup = routes.first_lookup or asyncio.Lock()
            async with routes.first_lookup:
                if routes.looked_up_at is None:
                    await self._look_up(topic, routes)
        elif time.monotonic() - routes.looked_up_at >= max_age_s:
            routes.looked_up_at = time.monotonic()
            await self._look_up(topic, routes)

    async def _look_up(self, topic: str, routes: TopicRoutes) -> None:
        layout = await look_up_layout(self._main, topic)
        routes.looked_up_at = time.monotonic()
        routes.is_stale = layout is None
        if layout is not None and layout != routes.layout:
            routes.adopt(layout)
