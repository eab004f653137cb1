"""Schedules, held against the OpenAPI document, and on the web page."""

import pytest
from playwright.sync_api import Browser, expect

from contract import refusal
from nodes import Node
from pages import MARKUP, cell, look, tab


@pytest.fixture
def node(alone: Node) -> Node:
    return alone


def test_a_schedule_is_set_paused_listed_and_deleted(node: Node, name: str) -> None:
    topic = node.create(name)
    path = f"{topic}/schedules/yearly"
    job = {"payload": "/w==", "payload_encoding": "base64", "key": "k", "headers": {"a": "1"}}

    made = node.http.put(path, json={"cron": "0 0 1 1 *", "zone": "Asia/Tokyo", **job}).json()
    assert (made["job"], made["zone"], len(made["next_runs_ms"])) == (job, "Asia/Tokyo", 3)

    paused = node.http.post(f"{path}/pause").json()
    assert paused["paused"] and node.get(f"{topic}/schedules") == {"schedules": [paused]}
    assert node.http.delete(f"{path}/pause").json() == made

    assert node.http.delete(path).json() == made
    assert refusal(node.http.delete(path)) == (404, "unknownSchedule")


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"cron": "* * * * *", "every_ms": 1_000},
        {"cron": "* * * * *", "every_ms": 0},
        {"cron": "* * * * *", "max_late_ms": 0},
        {"cron": "* * * * *", "timezone": "UTC"},
        {"every_ms": 1_000, "zone": "UTC"},
        {"every_ms": 1_000, "delay": "1s"},
    ],
)
def test_a_wrong_body_stores_nothing(node: Node, name: str, body: dict[str, object]) -> None:
    topic = node.create(name)

    assert refusal(node.http.put(f"{topic}/schedules/wrong", json=body)) == (400, "invalid")
    assert node.get(f"{topic}/schedules") == {"schedules": []}


def test_the_page_shows_runs_pauses_and_refusals(browser: Browser, node: Node, name: str) -> None:
    topic = node.create(name, dedup_until_done=True)
    for schedule, body in {
        "often": {"every_ms": 1_000, "payload": MARKUP},
        "nightly": {"cron": "30 2 * * *", "zone": "Europe/Berlin", "payload": "sales"},
        "resting": {"every_ms": 900_000},
        "refused": {"every_ms": 1_000, "dedup_id": "a"},
    }.items():
        node.http.put(f"{topic}/schedules/{schedule}", json=body).raise_for_status()
    node.http.post(f"{topic}/schedules/resting/pause").raise_for_status()
    node.http.patch(topic, json={"dedup_until_done": False}).raise_for_status()

    with tab(browser, node) as page:
        page.goto(f"/#/{name}")
        expect(cell(page, "schedules", "often", "Runs")).not_to_have_text("0")
        expect(cell(page, "schedules", "often", "Value")).to_have_text(MARKUP)
        expect(cell(page, "schedules", "nightly", "Next run")).to_contain_text(":00")
        expect(page.locator("#schedules tr", has_text="resting")).to_contain_text("paused")
        expect(page.locator("#schedules tr", has_text="refused")).to_contain_text("dedup_until_done")
        look(page, "schedules")

    node.http.delete(topic).raise_for_status()
