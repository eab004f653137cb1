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
    """The handler cannot be used. This ends the worker, since every record would fail."""


class NeverRan(WrongHandler):
    """The handler's body has not run, so nothing has seen the record.

    The handler could not be called, or has only made a generator or a coroutine.
    """


class Unread(Exception):
    """Has a record given back without counting its delivery.

    Either no handler was called with it, or the worker's stop may have cut its handler short.
    """


def check_handler(handler: object) -> None:
    """Raises `WrongHandler` for a visibly unusable handler, before any record is leased."""
    if not callable(handler):
        raise WrongHandler(f"the handler must be a function, not {type(handler).__name__}")
    if inspect.isasyncgenfunction(handler):
        raise WrongHandler(NO_GENERATOR)

    try:
        # A decorator's wrapper is what gets called, and may take other arguments than it passes on.
        signature = inspect.signature(handler, follow_wrapped=False)
    except (TypeError, ValueError):  # a built-in function may have no signature
        return

    try:
        signature.bind(None)
    except TypeError as error:
        raise WrongHandler(f"the handler must take one argument, the delivery: {error}") from None


def check_result(result: object, coroutine_message: str, error: type[WrongHandler] = WrongHandler) -> None:
    """Raises `error` if a handler has returned a coroutine or generator that has not run."""
    if isinstance(result, CoroutineType):
        result.close()  # or Python would warn that it was never awaited
        raise error(coroutine_message)
    if isinstance(result, (GeneratorType, AsyncGeneratorType)):
        raise error(NO_GENERATOR)


def unwrap_group(error: BaseException) -> BaseException:
    """Returns the one exception that an exception group stands for, or else `error` itself.

    A group of only `Postpone` or only `Retry` stands for the one with the longest delay, and a
    group of only `Reject` for the first. Any other group is returned whole and so counts as a
    failure, which neither loses the job nor repeats it uncounted.
    """
    members = leaves(error)
    for kind in Postpone, Retry:
        of_kind = [leaf for leaf in members if isinstance(leaf, kind)]
        if len(of_kind) == len(members):
            return max(of_kind, key=attrgetter("delay_ms"))

    if all(isinstance(leaf, Reject) for leaf in members):
        return members[0]
    return error


def asks_to_exit(error: BaseException) -> bool:
    """Returns whether the error is, or contains, a `SystemExit` or a `KeyboardInterrupt`."""
    return any(isinstance(leaf, (SystemExit, KeyboardInterrupt)) for leaf in leaves(error))


def is_from_killed_child(error: BaseException | None) -> bool:
    """Returns whether the error, or one in its group, suggests that a child was killed."""
    return error is not None and any(map(_tells_of_killed_child, leaves(error)))


def _tells_of_killed_child(error: BaseException) -> bool:
    """Returns whether this exception reports a child ended by a stop signal, or a broken pool."""
    if not isinstance(error, subprocess.CalledProcessError):
        return isinstance(error, BrokenExecutor)

    # Python reports a signal as its negative number, and a shell as 128 plus its number.
    stop_signals = (signal.SIGINT, signal.SIGTERM, *HANGUP)
    return any(error.returncode in (-number, 128 + number) for number in stop_signals)
