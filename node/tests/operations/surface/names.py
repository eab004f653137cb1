"""usage: names.py DIR. Prints the public names of the package narad in DIR: an owner, a tab and a name in each line."""

import inspect
import re
import sys
from unittest.mock import MagicMock

# No name comes from pycapnp, so it need not be installed.
sys.modules["capnp"] = MagicMock()
sys.path.insert(0, sys.argv[1])
import narad


def parameters(owner, function):
    for place, one in enumerate(inspect.signature(function).parameters.values()):
        if one.kind == one.VAR_KEYWORD:
            options = narad._extras.Options.__annotations__ if "Options" in str(one.annotation) else ["**"]
            for option in options:
                print(f"{owner}()\t{option}")
        elif one.kind == one.KEYWORD_ONLY:
            print(f"{owner}()\t{one.name}")
        elif place:
            print(f"{owner}()\t{place} {one.name}")


def members(owner, kind):
    for name in [*vars(kind), *getattr(kind, "__annotations__", ())]:
        if not name.startswith("_"):
            print(f"{owner}\t{name}")
            if inspect.isroutine(member := getattr(kind, name, None)):
                parameters(f"{owner}.{name}", getattr(member, "__func__", member))
    for name in {"__init__", "__new__"} & vars(kind).keys():
        parameters(owner, getattr(kind, name))
    if issubclass(kind, Exception):
        for name in re.findall(r"self\.([a-z]\w*) =", inspect.getsource(kind)):
            print(f"{owner}\t{name}")


for public in narad.__all__:
    print(f"narad\t{public}")
    for base in getattr(getattr(narad, public), "__mro__", ()):
        if base.__module__.startswith("narad."):
            members(public, base)
