"""What a worker's handler must be, and the ways in which it can end."""

from __future__ import annotations

import builtins
import inspect
import signal
import subprocess
from concurrent.futures import BrokenExecutor
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from .._errors import Postpone, Reject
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


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, getattr(builtins, "BaseExceptionGroup", ())):  # from Python 3.11 on
        return [leaf for one in error.exceptions for leaf in _leaves(one)]  # type: ignore[attr-defined]
    return [error]


def ungrouped(error: BaseException) -> BaseException:
    """An exception group of only `Postpone` stands for the longest, and one of only `Reject` for the first."""
    leaves = _leaves(error)
    postpones = [leaf for leaf in leaves if isinstance(leaf, Postpone)]
    if len(postpones) == len(leaves):
        return max(postpones, key=lambda one: one.delay_ms)
    return leaves[0] if all(isinstance(leaf, Reject) for leaf in leaves) else error


def asks_to_exit(error: BaseException) -> bool:
    if not isinstance(error, Exception) and hasattr(error, "subgroup"):  # BaseExceptionGroup, from Python 3.11 on
        return error.subgroup((SystemExit, KeyboardInterrupt)) is not None
    return isinstance(error, (SystemExit, KeyboardInterrupt))


def is_of_killed_child(error: BaseException | None) -> bool:
    if isinstance(error, subprocess.CalledProcessError):
        return any(error.returncode in (-one, 128 + one) for one in (signal.SIGINT, signal.SIGTERM, *HANGUP))
    return isinstance(error, BrokenExecutor)
