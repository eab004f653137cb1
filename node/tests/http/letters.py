"""Makes dead letters, and looks where they are."""

from typing import Any

from contract import lines
from nodes import Node, ndjson


def jobs(node: Node, topic: str, state: str = "waiting") -> list[Any]:
    found: list[Any] = node.get(f"{topic}/jobs", state=state, max=1_000)["jobs"]
    return found


def kill(node: Node, topic: str, dead: str, count: int, reason: str = "no luck") -> None:
    """Fails so many records of a topic that allows one delivery, and waits for their dead letters."""
    before, left = node.stored(dead), count
    while left:
        leased = lines(node.http.post(f"{topic}/leases", params={"max": left, "wait": "30s"}))
        node.http.post(f"{topic}/nacks", params={"reason": reason}, content=ndjson(leased)).raise_for_status()
        left -= len(leased)
    node.wait_settled(topic)
    assert node.stored(dead) == before + count


def whole(node: Node, path: str, **query: Any) -> Any:
    """An answer to which every owner has given its part."""
    answer = node.get(path, **query)
    assert answer["unreached"] == []
    return answer


def walk(node: Node, topic: str, **query: Any) -> list[Any]:
    """All pages of a list."""
    pages = [whole(node, f"{topic}/jobs", **query)]
    while token := pages[-1]["next_page_token"]:
        assert len(pages) < 1_000, "the pages do not end"
        pages.append(whole(node, f"{topic}/jobs", page_token=token, **query))
    return pages


def reject(node: Node, topic: str, dead: str, count: int, **failure: str) -> None:
    """Rejects so many records, each with these fields in its line, and waits for their dead letters."""
    before, left = node.stored(dead), count
    while left:
        leased = lines(node.http.post(f"{topic}/leases", params={"max": min(left, 1_000), "wait": "30s"}))
        body = ndjson({"receipt_handle": job["receipt_handle"], **failure} for job in leased)
        assert lines(node.http.post(f"{topic}/rejects", content=body)) == [{"ok": True}] * len(leased)
        left -= len(leased)
    node.wait_settled(topic)
    assert node.stored(dead) == before + count


def source(node: Node, name: str, dead: str, partitions: int = 1, **settings: Any) -> str:
    return node.create(name, partitions, max_deliveries=1, dead_letter=dead.rsplit("/")[-1], **settings)
