"""What a worker's handler must be, and the ways in which it can end."""

from __future__ import annotations

import inspect
import signal
import subprocess
from concurrent.futures import BrokenExecutor
from operator import attrgetter
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from .._errors import Postpone, Reject, Retry, leaves
from .._process.signals import HANGUP

NO_GENERATOR = "the handler must not be a generator: its body would never run"


class WrongHandler(TypeError):
    """Ends the worker, since every record would fail."""


class NeverRan(WrongHandler):
    """The handler could not be called, or has only made a generator or a coroutine, so nothing has seen the record."""


class Unread(Exception):
    """The record goes back uncounted: no handler was called with it, or the stop may have cut its handler short."""


def check_handler(handler: object) -> None:
    """Refuses what is known to be wrong before a record is leased for it."""
    if not callable(handler):
        raise WrongHandler(f"the handler must be a function, not {type(handler).__name__}")
    if inspect.isasyncgenfunction(handler):
        raise WrongHandler(NO_GENERATOR)
    try:
        signature = inspect.signature(handler, follow_wrapped=False)
    except (TypeError, ValueError):  # a built-in function need not tell
        return
    try:
        signature.bind(None)
    except TypeError as error:
        raise WrongHandler(f"the handler must take one argument, the delivery: {error}") from None


def check_result(result: object, if_coroutine: str, error: type[WrongHandler] = WrongHandler) -> None:
    """Refuses the result of a handler whose work has not run."""
    if isinstance(result, CoroutineType):
        result.close()
        raise error(if_coroutine)
    if isinstance(result, (GeneratorType, AsyncGeneratorType)):
        raise error(NO_GENERATOR)


def unwrap_group(error: BaseException) -> BaseException:
    """A group of only `Postpone` or only `Retry` stands for the longest, and one of only `Reject` for the first.

    Any other group is an ordinary failure, which neither loses the job nor repeats it uncounted.
    """
    members = leaves(error)
    for kind in Postpone, Retry:
        wishes = [leaf for leaf in members if isinstance(leaf, kind)]
        if len(wishes) == len(members):
            return max(wishes, key=attrgetter("delay_ms"))

    return members[0] if all(isinstance(leaf, Reject) for leaf in members) else error


def asks_to_exit(error: BaseException) -> bool:
    return any(isinstance(leaf, (SystemExit, KeyboardInterrupt)) for leaf in leaves(error))


def is_from_killed_child(error: BaseException | None) -> bool:
    return error is not None and any(map(_tells_of_killed_child, leaves(error)))


def _tells_of_killed_child(error: BaseException) -> bool:
    if isinstance(error, subprocess.CalledProcessError):
        return any(error.returncode in (-number, 128 + number) for number in (signal.SIGINT, signal.SIGTERM, *HANGUP))
    return isinstance(error, BrokenExecutor)
