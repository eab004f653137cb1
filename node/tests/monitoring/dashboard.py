"""Runs the dashboard's queries, and works out its tiles' colours as Grafana does."""

import json
import re
from functools import partial
from typing import Any

from rig import ROOT, Prometheus, wait_for

TEXT = (ROOT / "node/package/dashboard.json").read_text()
DASHBOARD = json.loads(TEXT)
TILES = {
    panel["title"]: panel for panel in DASHBOARD["panels"] if panel["type"] == "stat"
}
HEALTH_TILES = [
    title
    for title, tile in TILES.items()
    if tile["options"]["colorMode"] == "background"
]


def colour(tile: Any, value: float | None) -> str:
    """Without a value or a mapping for that case, a tile has its first step's colour."""
    config = tile["fieldConfig"]["defaults"]
    first, *steps = config["thresholds"]["steps"]
    if value is None:
        mappings = [mapping["options"] for mapping in config["mappings"]]
        reached = [each["result"] for each in mappings if each["match"] == "null"]
    else:
        reached = [step for step in steps if value >= step["value"]]
    return str([first, *reached][-1]["color"])


def shows(prometheus: Prometheus, job: str, wanted: str, *titles: str) -> None:
    """Waits until each of these tiles has the wanted colour for this cluster."""

    def has_colour(title: str) -> bool:
        [target] = TILES[title]["targets"]
        rows = prometheus.query(target["expr"].replace("$job", job))
        assert len(rows) <= 1, f"{title} has several values: {rows}"
        return colour(TILES[title], float(rows[0]["value"][1]) if rows else None) == wanted

    for title in titles:
        wait_for(f"{title} of {job} is {wanted}", partial(has_colour, title))


def offers_cluster(prometheus: Prometheus, job: str) -> None:
    """Also if the time range holds no answer from any of its nodes."""
    [variable] = [v for v in DASHBOARD["templating"]["list"] if v["name"] == "job"]
    [expr] = re.findall(r"^query_result\((.*)\)$", variable["query"])
    rows = prometheus.query(expr.replace("$__range", "1ms"))
    assert job in [row["metric"]["job"] for row in rows], rows


def queries_have_data(prometheus: Prometheus) -> None:
    queries = [
        target["expr"]
        for panel in DASHBOARD["panels"]
        for target in panel.get("targets", [])
    ]
    for expr in queries:
        expr = expr.replace("$topic", "orders|poison").replace(
            "$__rate_interval", "20s"
        )
        either = " or ".join(
            f"count(last_over_time(({expr.replace('$job', job)})[15m:1s]))"
            for job in ("narad", "narad-tls")
        )
        assert prometheus.query(either), f"empty: {expr}"
    print(f"the dashboard's {len(queries)} queries have data")
