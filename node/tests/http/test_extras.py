"""Headers, delays and the reasons of nacks."""

import time

from contract import lines, refusal
from nodes import Node, ndjson


def test_headers_in_the_query_and_in_lines(node: Node, topic: str) -> None:
    assert node.http.post(f"{topic}/produce?header=a=1=2&header=%C3%A9=%FF&header=e=", content="x").status_code == 202
    assert node.stored(topic) == 1
    own = {"a": "own", "n": 5, "unset": None, "raw": {"base64": "AP8="}}
    node.fill(topic, [{"payload": "y", "headers": own}, {"payload": "z"}], header=["a=all", "b=all"])
    expected = [
        {"a": "1=2", "é": {"base64": "/w=="}, "e": ""},
        {"a": "own", "b": "all", "n": "5", "raw": {"base64": "AP8="}},
        {"a": "all", "b": "all"},
    ]
    leased = lines(node.http.post(f"{topic}/leases?wait=30s"))
    assert [one["headers"] for one in leased] == expected
    node.fill(topic, leased)
    assert [one["headers"] for one in node.read(topic)] == 2 * expected
    assert lines(node.http.post(f"{topic}/acks", content=ndjson(leased))) == 3 * [{"ok": True}]


def test_a_bound_refuses_one_record(node: Node, topic: str) -> None:
    bad = [
        {"headers": {f"h{n}": "" for n in range(300)}},
        {"headers": {"big": "x" * 65_536}},
        {"headers": {"narad.topic": "mine"}},
        {"headers": {"": "nameless"}},
        {"delay": "366d"},
        {"delay": "1s", "at": "2030-01-01T00:00:00Z"},
    ]
    body = ndjson({"payload": "x", **one} for one in [*bad, {}]) + '{"payload":"x","headers":{"a":"1","a":"2"}}'
    answer = node.http.post(f"{topic}/records", content=body)
    codes = [one.get("error", {}).get("code") for one in lines(answer)]
    assert (answer.status_code, codes) == (207, 2 * ["tooLarge"] + 4 * ["invalid"] + [None, "invalid"])
    for query in "header=a", "delay=10", "at=tomorrow", "at=2030-01-01T00:00:00", "header=a=1&header=a=2":
        assert refusal(node.http.post(f"{topic}/produce?{query}", content="x")) == (400, "invalid")
    assert node.stored(topic) == 1


def test_records_come_by_their_times(node: Node, topic: str) -> None:
    began_ms = time.time() * 1000
    hour = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(began_ms / 1000 + 7_200))
    node.http.post(f"{topic}/produce?at={hour}+01:00", content="in an hour").raise_for_status()
    assert node.stored(topic) == 1
    node.fill(topic, [{"payload": "a day", "delay": "1d"}, {"payload": "soon"}], delay="700ms")
    soon = node.get(f"{topic}/consume", wait="30s")
    assert soon["payload"] == "soon" and began_ms + 700 <= soon["at_ms"] <= time.time() * 1000
    assert node.read(topic)[0]["at_ms"] == (int(began_ms / 1000) + 3_600) * 1000
    assert node.get(topic)["partitions"][0].items() >= {"delayed": 2, "scheduled": 2}.items()
    assert node.http.get(f"{topic}/consume").status_code == 204


def test_reasons_of_nacks(node: Node, name: str) -> None:
    dead = node.create(f"{name}-dead")
    topic = node.create(name, max_deliveries=1, dead_letter=f"{name}-dead")
    node.fill(topic, [{"payload": str(n)} for n in range(4)])
    one, two, *rest = lines(node.http.post(f"{topic}/leases?wait=30s"))
    handle = {"receipt_handle": one["receipt_handle"]}
    assert refusal(node.http.post(f"{topic}/ack", params={**handle, "reason": "no"})) == (400, "invalid")
    node.http.post(f"{topic}/nack", params={**handle, "reason": "é" * 300}).raise_for_status()
    node.http.post(f"{topic}/nacks?reason=all", content=ndjson([{**two, "reason": "own"}, *rest])).raise_for_status()
    node.wait_settled(topic)
    assert node.stored(dead) == 4
    reasons = {letter["payload"]: letter["headers"]["narad.reason"] for letter in node.read(dead)}
    assert reasons == {"0": "é" * 256, "1": "own", "2": "all", "3": "all"}


def test_dedup_ids_in_the_query_and_in_lines(pair: tuple[Node, Node], topic: str) -> None:
    node = pair[pair[0].get(topic)["partitions"][0]["owner"] == "n2"]
    node.fill(topic, [{"payload": "first", "dedup_id": "a"}])
    repeat = node.http.post(f"{topic}/produce?dedup_id=a", content="again")
    assert (repeat.status_code, repeat.headers.get("Narad-Duplicate")) == (202, "true")
    body = ndjson({"payload": "x", "dedup_id": name} for name in ["a", 7, "7", "x" * 129])
    *stored, long = lines(node.http.post(f"{topic}/records", content=body))
    assert [(one["offset"], "duplicate" in one) for one in stored] == [(0, True), (1, False), (1, True)]
    assert long["error"]["code"] == "invalid"
    assert refusal(node.http.post(f"{topic}/produce?dedup_id=", content="x")) == (400, "invalid")
    two = ndjson(2 * [{"payload": "x"}])
    assert refusal(node.http.post(f"{topic}/records?dedup_id=b", content=two)) == (400, "invalid")
    node.fill(topic, node.read(topic))
    assert [one.get("dedup_id") for one in node.read(topic)] == ["a", "7", None, None]


def test_an_ordered_topic_is_made_and_needs_keys(node: Node, topic: str) -> None:
    topic += "-ordered"
    settings = {"ordered": True, "dedup_window_ms": 60_000}
    created = node.http.post("/v1/topics", json={"name": topic.split("/")[-1], "partitions": 1, **settings}).json()
    assert settings.items() <= created["settings"].items()
    assert refusal(node.http.post(f"{topic}/produce", content="x")) == (400, "invalid")
