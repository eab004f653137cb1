"""What a worker knows of its topics' settings, which can change while it runs.

The backoff and `max_deliveries` matter when a job fails, and a rate or a pause when a topic is
empty. The settings are looked up again at those times, so jobs that succeed cost no lookup.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time

from .._client.calls import Calls
from .._client.settings import WorkerSettings
from .._connection.waiting import spawn
from .._errors import NaradError
from .._process.green import log

#: How often the settings of a topic are looked up while its polls are empty.
_MAX_AGE_S = 5.0


class SettingsCache:
    """Holds the latest settings of each topic of a worker."""

    def __init__(self, client: Calls) -> None:
        self._client = client
        self._asked_at: dict[str, float] = {}
        #: The worker looks up every topic before its first poll, so no job finds its topic missing.
        self.known: dict[str, WorkerSettings] = {}
        #: The latest background lookup of each topic, which may have ended.
        self.lookups: dict[str, asyncio.Task[None]] = {}

    async def look_up(self, topic: str) -> None:
        """Fetches and stores the topic's settings, and warns if the topic has become paused."""
        self._asked_at[topic] = time.monotonic()
        settings = await self._client._fetch_worker_settings(topic)

        was_paused = topic in self.known and self.known[topic].is_paused
        if settings.is_paused and not was_paused:
            log(logging.WARNING, "%s is paused; nothing comes until narad topic resume", topic)
        self.known[topic] = settings

    def refresh(self, topic: str) -> asyncio.Task[None]:
        """Starts a lookup in the background unless one is running, and returns its task."""
        if topic not in self.lookups or self.lookups[topic].done():
            self.lookups[topic] = spawn(self._look_up_quietly(topic))
        return self.lookups[topic]

    async def _look_up_quietly(self, topic: str) -> None:
        """Looks the settings up, and keeps the former ones if that fails.

        The error is dropped, since a poll or nack will report one that lasts.
        """
        with contextlib.suppress(NaradError, RuntimeError):
            await self.look_up(topic)

    def note_empty(self, topic: str) -> None:
        """Refreshes the settings after an empty poll, if they are old."""
        if time.monotonic() - self._asked_at[topic] >= _MAX_AGE_S:
            self.refresh(topic)
