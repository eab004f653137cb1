"""usage: rust_api.py DOC_DIR LIST

Compares the pages that rustdoc has made of the Rust client with the list of its promised names.
With NARAD_RECORD_SURFACE=1 it adds what is new, unless that would promise too much.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

SEPARATOR = " | "
#: Programs may build such a struct with a literal, or match such an enum without a wildcard.
EXHAUSTIVE = "(exhaustive)"
RECORD = "NARAD_RECORD_SURFACE=1 scripts/lint.sh"

Names = dict[str, set[str]]


def own_part(page: str) -> str:
    """A page without the methods that come from traits of other crates."""
    ends = "trait-implementations|synthetic-implementations|deref-methods|implementors"
    return re.split(rf'id="(?:{ends})', page)[0]


def is_exhaustive(kind: str, page: str) -> bool:
    declaration = re.search(r'<pre class="rust item-decl">.*?</pre>', page, re.S)
    if kind not in ("struct", "enum") or declaration is None:
        return False
    return "non_exhaustive" not in declaration[0] and "private fields" not in declaration[0]


def members(kind: str, page: str) -> set[str]:
    kinds = "method|tymethod|structfield|variant|associatedconstant"
    names = set(re.findall(rf'id="((?:{kinds})\.[\w.]+)', own_part(page)))

    implemented = page.split('id="blanket-implementations')[0]
    for trait in re.findall(r'<section id="impl-(\w+)[^"]*-for-', implemented):
        if trait in ("Clone", "Copy", "Debug", "Default", "Error", "Send", "Sync"):
            names.add(f"impl {trait}")

    if is_exhaustive(kind, page):
        names.add(EXHAUSTIVE)
    return names | {kind}


def read_pages(directory: Path) -> tuple[Names, set[str]]:
    """The documented names, and the types in their signatures that the crate does not export."""
    names: Names = {}
    unnamed: set[str] = set()

    for path in directory.rglob("*.*.html"):
        kind, name, _ = path.name.split(".")
        page = path.read_text()
        if 'http-equiv="refresh"' in page:
            continue

        names["::".join([*path.relative_to(directory).parts[:-1], name])] = members(kind, page)
        # The crate exports all of narad_wire as `wire`, and that exports narad_core::record.
        for signature in re.findall(r'class="(?:code-header|rust item-decl)">.*?</(?:h\d|pre)>', own_part(page), re.S):
            unnamed.update(re.findall(r'href="[./]*(narad_(?:core(?!/record/)|schema)/[^"#]+)', signature))
    return names, unnamed


def read_list(path: Path) -> Names:
    lines = (line.split(SEPARATOR) for line in path.read_text().splitlines())
    return {owner: set(names) for owner, *names in lines}


def beyond(some: Names, others: Names) -> Names:
    extra = {owner: names - others.get(owner, set()) for owner, names in some.items()}
    return {owner: names for owner, names in extra.items() if names}


def text(names: Names) -> str:
    return "".join(SEPARATOR.join([owner, *sorted(names[owner])]) + "\n" for owner in sorted(names))


def closed_types(new: Names, listed: Names) -> Names:
    """New types that could never grow, and new parts of types that were promised not to."""
    found = {}
    for owner, names in new.items():
        parts = {name for name in names if name.startswith(("structfield.", "variant."))}
        if EXHAUSTIVE in names:
            found[owner] = {EXHAUSTIVE}
        elif parts and EXHAUSTIVE in listed.get(owner, ()):
            found[owner] = parts
    return found


def main(directory: Path, list_path: Path) -> None:
    today, unnamed = read_pages(directory)
    listed = read_list(list_path)
    new = beyond(today, listed)

    if gone := beyond(listed, today):
        sys.exit(f"users count on these, so bring them back:\n{text(gone)}")
    if closed := closed_types(new, listed):
        sys.exit(f"a new type must be #[non_exhaustive], and one that is not cannot grow:\n{text(closed)}")
    if unnamed:
        sys.exit("public signatures have these types, so export them:\n" + "\n".join(sorted(unnamed)))

    if new and "NARAD_RECORD_SURFACE" not in os.environ:
        sys.exit(f"{list_path} lacks:\n{text(new)}To promise what is new, run: {RECORD}")
    if new:
        list_path.write_text(text(today))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
