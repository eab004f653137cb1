"""Makes a forked child leave the parent's connections and handlers to the parent."""

from __future__ import annotations

import _socket
import contextlib
import os
import socket
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from typing import Any, NoReturn

#: The parent's objects, which a child must never free. Tasks would complain, and pycapnp aborts if
#: its objects are freed on another thread.
inherited: list[object] = []
#: The thread or greenlet that has forked this process.
forked_by: int | None = None

_pid = os.getpid()
_resets: list[Callable[[], None]] = []
#: The sockets given to `withhold`. The inode shows whether a descriptor is still that socket.
_inodes: weakref.WeakKeyDictionary[socket.socket, int] = weakref.WeakKeyDictionary()


def in_child(reset: Callable[[], None]) -> Callable[[], None]:
    """Registers a function that runs once in each forked child."""
    _resets.append(reset)
    return reset


def notice() -> None:
    """Runs the registered resets if this process has been forked since the last call.

    The clients call this too, since a server written in C may fork without Python's hooks.
    """
    global _pid, forked_by
    if _pid != os.getpid():
        forked_by = threading.get_ident()
        _pid = os.getpid()
        for reset in _resets:
            reset()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=notice)


def comes_without_hooks() -> bool:
    """Returns whether this process will fork without Python's hooks, as uWSGI's master does.

    A child then hangs for good if another thread wanted the interpreter's lock at that moment.
    """
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0 and uwsgi.mule_id() == 0


def withhold(sock: socket.socket) -> None:
    """Registers a socket that forked children have to let go of.

    A child could otherwise disturb it, or hold it open after the parent has ended.
    """
    # Windows has no forks, and its `fstat` refuses a socket, which is no file descriptor there.
    if hasattr(os, "fork"):
        _inodes[sock] = os.fstat(sock.fileno()).st_ino


@in_child
def _disconnect_inherited_sockets() -> None:
    """Replaces each socket given to `withhold` with an unconnected one, in a forked child."""
    # The descriptors are replaced, not closed: the inherited objects still know their numbers.
    for sock, inode in list(_inodes.items()):
        with contextlib.suppress(OSError):  # the socket is closed already
            if os.fstat(sock.fileno()).st_ino == inode:  # else the number is another file's by now
                with contextlib.closing(_socket.socket()) as unconnected:  # no library patches it
                    os.dup2(unconnected.fileno(), sock.fileno(), inheritable=False)
    _inodes.clear()


def exit_child(error: BaseException | None) -> NoReturn:
    """Ends a child that has returned from the handler which forked it.

    The exit code is the one that a program would have after `error`.
    """
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            traceback.print_exception(type(error), error, error.__traceback__)
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            print(error.code, file=sys.stderr)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)  # the callers' cleanup and the exit functions are the parent's
