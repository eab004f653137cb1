"""The redrive that the cluster runs."""

from pathlib import Path
from typing import Any

import pytest

from contract import lines, refusal
from letters import jobs, kill, source
from nodes import PASSWORD, Node, until


def latest(node: Node, dead: str) -> Any:
    return node.get(f"{dead}/redrive")["redrive"]


def start(node: Node, dead: str, **query: Any) -> None:
    answer = node.http.post(f"{dead}/redrive", params=query)
    assert answer.status_code == 202, answer.text


def ended(node: Node, dead: str, status: str = "completed") -> Any:
    until(lambda: latest(node, dead)["status"] not in ("running", "cancelling"))
    redrive = latest(node, dead)
    assert redrive["status"] == status, redrive
    return redrive


def with_letters(node: Node, name: str, count: int) -> tuple[str, str]:
    dead = node.create(f"{name}-dead")
    topic = source(node, name, dead)
    node.fill(topic, [{"payload": str(n)} for n in range(count)])
    kill(node, topic, dead, count)
    return topic, dead


def payloads(node: Node, topic: str, state: str = "waiting") -> list[str]:
    return [job["payload"] for job in jobs(node, topic, state)]


def test_what_cannot_be_done_is_answered(node: Node, name: str) -> None:
    def refused(method: str, url: str, status: int, words: str) -> None:
        answer = node.http.request(method, url)
        assert answer.status_code == status and words in answer.text, answer.text

    topic, dead = with_letters(node, name, 500)
    path = f"{dead}/redrive"
    refused("POST", f"{topic}/redrive", 409, "no topic sends")
    refused("DELETE", path, 409, "no redrive")
    for option in "to=other", "key=a", "dry_run=true", "only=some", "records_per_s=0", "rate=1":
        refused("POST", f"{path}?{option}", 400, option.partition("=")[0])
    assert latest(node, dead) is None
    start(node, dead, records_per_s=1)
    refused("POST", path, 409, "runs already")
    assert node.http.delete(path).json()["redrive"]["status"] == "cancelling"
    ended(node, dead, "cancelled")
    start(node, dead, records_per_s=1)
    node.http.post(f"{dead}/pause").raise_for_status()
    assert "is paused" in ended(node, dead, "failed")["failure"]
    refused("POST", path, 409, "is paused")
    node.http.delete(f"{dead}/pause").raise_for_status()
    start(node, dead, records_per_s=1)
    for gone in topic, dead:
        node.http.delete(gone).raise_for_status()
    for method in "POST", "GET", "DELETE":
        refused(method, path, 404, f"{name}-dead")
    assert latest(node, node.create(f"{name}-dead")) is None


def test_one_record_goes_back_once(node: Node, name: str) -> None:
    topic, dead = with_letters(node, name, 2)
    first, second = until(lambda: len(found := payloads(node, dead)) == 2 and found)
    path = f"{dead}/redrive-one?partition=0&offset=1"
    assert node.http.post(path).json() == {"to": name, "children": 0}
    assert node.http.post(path).status_code == 409
    until(lambda: (payloads(node, dead), payloads(node, topic)) == ([first], [second]))


def test_a_record_that_dies_again_does_not_circle(alone: Node, name: str) -> None:
    topic, dead = with_letters(alone, name, 4)
    lines(alone.http.post(f"{dead}/leases?max=1&visibility=1h&wait=30s"))
    start(alone, dead, records_per_s=1)
    kill(alone, topic, dead, 3)
    redrive = ended(alone, dead)
    [(why, count)] = redrive["stayed"].items()
    assert (redrive["moved_by_topic"], count) == ({name: 3}, 1) and "1 in flight" in why
    assert [job["offset"] for job in jobs(alone, dead)] == [4, 5, 6]


def test_records_that_a_filtered_command_puts_back_are_reported(alone: Node, name: str) -> None:
    _, dead = with_letters(alone, name, 200)
    start(alone, dead, records_per_s=1)
    until(lambda: latest(alone, dead)["moved"])
    alone.narad("topic", "redrive", f"{name}-dead", "--contains", "199")
    assert sum(ended(alone, dead)["stayed"].values()) == len(jobs(alone, dead)) > 0


def test_records_of_many_sizes_stay_for_one_reason(alone: Node, name: str) -> None:
    topic, dead = with_letters(alone, name, 101)
    alone.http.patch(topic, json={"max_record_bytes": 1}).raise_for_status()
    start(alone, dead)
    assert list(ended(alone, dead)["stayed"].values()) == [91]


def test_a_delay_child_and_a_second_death(alone: Node, name: str) -> None:
    dead = alone.create(f"{name}-dead")
    middle = source(alone, f"{name}-middle", dead)
    first = source(alone, name, middle)
    late = source(alone, f"{name}-late", dead, parent=name, fanout_delay_ms=1_000)
    alone.fill(first, [{"payload": "a"}])
    for origin, letters in (first, middle), (middle, dead), (late, dead):
        kill(alone, origin, letters, 1)
    start(alone, dead)
    assert ended(alone, dead)["moved_by_topic"] == {f"{name}-middle": 1, f"{name}-late": 1}
    assert until(lambda: jobs(alone, middle))[0]["headers"]["narad.topic"] == name
    assert until(lambda: payloads(alone, late)) == ["a"]


def tag_through_sqs(node: Node, topic: str) -> None:
    """Makes a topic a queue of SQS."""
    call = {"Action": "TagQueue", "Tag.1.Key": "a", "Tag.1.Value": "b"}
    with node.client(event_hooks={}) as plain:
        plain.post(f"/000000000000/{topic.rsplit('/')[-1]}", data=call).raise_for_status()


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_a_record_that_stays_holds_back_its_key(alone: Node, name: str, suffix: str) -> None:
    dead = alone.create(f"{name}-dead{suffix}", ordered=True, max_leases=1)
    topic = source(alone, name + suffix, dead, ordered=True)
    for queue in (dead, topic) if suffix else ():
        tag_through_sqs(alone, queue)
    for text in "a1", "b1", "a2 is too large", "b2", "a3", "b3":
        alone.fill(topic, [{"key": text[0], "payload": text, "headers": {"h": text}, "dedup_id": text}])
        kill(alone, topic, dead, 1)
    alone.http.patch(topic, json={"max_record_bytes": 8}).raise_for_status()
    start(alone, dead)
    assert "1 held back by earlier records" in " ".join(ended(alone, dead)["stayed"])
    back = sorted(alone.read(topic)[6:], key=lambda one: one["key"])
    assert [(one["key"], one["payload"], one["headers"]) for one in back] == [
        (text[0], text, {"h": text}) for text in ("a1", "b1", "b2", "b3")
    ]
    assert [(job["payload"], job["deliveries"]) for job in jobs(alone, dead)] == [("a2 is too large", 0), ("a3", 0)]


def test_a_redrive_makes_no_queue_of_sqs(alone: Node, name: str) -> None:
    """A queue does not count a key towards a record's size, and a FIFO queue has one delay for all."""
    dead = alone.create(f"{name}-dead", ordered=True, max_record_bytes=4)
    source(alone, name, dead)
    alone.fill(dead, [{"key": "a", "payload": "1", "delay": "1h"}, {"key": "b", "payload": "2"}])
    start(alone, dead)
    assert ended(alone, dead)["moved"] == 1 and payloads(alone, dead, "delayed") == ["1"]
    assert alone.http.post(f"{dead}/produce?key=long", content="1").status_code == 413
    tag_through_sqs(alone, dead)
    assert alone.http.post(f"{dead}/produce?key=long", content="1").is_success


def test_records_move_with_the_grants_of_the_user(secure: Node, name: str) -> None:
    def grant(**patterns: str) -> None:
        grants = [{"action": action, "patterns": [pattern]} for action, pattern in patterns.items()]
        secure.http.put(f"/v1/users/{name}/grants", json={"grants": grants}).raise_for_status()

    closed, dead = with_letters(secure, name, 300)
    own = source(secure, f"{name}-own", dead)
    secure.fill(own, [{"payload": "own"}])
    kill(secure, own, dead, 1)
    secure.add_user(name, "produce", f"{name}*")
    with secure.client(auth=(name, PASSWORD)) as user:
        for method in "POST", "GET", "DELETE":
            assert refusal(user.request(method, f"{dead}/redrive")) == (403, "missingGrant")
        grant(consume=f"{name}-dead", produce=f"{name}-own")
        user.post(f"{dead}/redrive").raise_for_status()
        redrive = ended(secure, dead)
        [(why, count)] = redrive["stayed"].items()
        assert (redrive["moved_by_topic"], count) == ({f"{name}-own": 1}, 300) and "produce" in why
        assert (secure.stored(closed), len(jobs(secure, dead))) == (300, 300)
        grant(consume=f"{name}-dead", produce=name)
        user.post(f"{dead}/redrive?records_per_s=1").raise_for_status()
        grant(produce=name)
        assert "consume" in ended(secure, dead, "failed")["failure"]


def goes_on(node: Node, dead: str) -> None:
    before = latest(node, dead)["moved"]
    until(lambda: latest(node, dead)["moved"] > before + 2)


def test_a_redrive_goes_on_after_a_move(node: Node, name: str) -> None:
    topic, dead = with_letters(node, name, 900)
    start(node, dead, records_per_s=2)
    goes_on(node, dead)
    target = "n2" if node.get(dead)["partitions"][0]["owner"] == "n1" else "n1"
    node.narad("cluster", "move", f"{name}-dead/0", "--to", target)
    node.wait_settled(dead)
    assert node.get(dead)["partitions"][0]["owner"] == target
    goes_on(node, dead)
    node.http.delete(f"{dead}/redrive").raise_for_status()
    ended(node, dead, "cancelled")
    until(lambda: sorted(map(int, payloads(node, topic) + payloads(node, dead))) == list(range(900)))
    until(lambda: latest(node, dead)["moved_by_topic"] == {name: len(jobs(node, topic))})


def test_a_redrive_goes_on_after_a_crash_and_waits_for_the_leases_from_before(tmp_path: Path, name: str) -> None:
    node = Node(tmp_path)
    with node.running():
        topic, dead = with_letters(node, name, 16)
        # This stands for a batch that the runner holds at the crash.
        lines(node.http.post(f"{dead}/leases?max=1&visibility=15s&wait=30s"))
        start(node, dead, records_per_s=2)
        until(lambda: latest(node, dead)["moved"])
    with node.running():
        assert ended(node, dead)["stayed"] == {}
        until(lambda: set(map(int, payloads(node, topic))) == set(range(16)))
        assert jobs(node, dead) == []
