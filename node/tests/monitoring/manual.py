"""Compares the manual's metrics, alerts and queries with those of real nodes."""

import re

from rig import ROOT, RULES, Prometheus

REFERENCE = ROOT / "node/docs/reference"
PAGE = (REFERENCE / "metrics.md").read_text()
# Labels that Prometheus adds, and the bound of a histogram's bucket.
IMPLICIT_LABELS = {"__name__", "job", "instance", "le"}


def lists_every_alert() -> None:
    defined = set()
    for rule in RULES.split("- alert: ")[1:]:
        fields = dict(re.findall(r"\b(severity|for): (\w+)", rule))
        defined.add((rule.split()[0], fields["severity"], fields.get("for", "0m")))

    listed = set(re.findall(r"^\| (Narad\w+) \| (\w+) \| (\w+) \|", PAGE, re.M))
    assert listed == defined, f"metrics.md and alerts.yml differ in {listed ^ defined}"


def metrics_of_public_surface() -> set[str]:
    """The metrics in surface.txt, which another test compares with the program."""
    surface = (ROOT / "node/tests/operations/surface.txt").read_text()
    metrics = set()
    for kind, names in re.findall(r"^metrics (\w+) \| (.*)", surface, re.M):
        suffix = "_total" if kind == "counter" else ""
        metrics |= {name + suffix for name in names.split(" | ")}
    return metrics


def lists_every_metric(prometheus: Prometheus) -> None:
    rows = re.findall(r"^\| `(narad_\w+)` \|(.*?)\|", PAGE, re.M)
    listed = {name: set(re.findall(r"\w+", labels)) for name, labels in rows}

    scraped = {}
    for series in prometheus.get("series", **{"match[]": '{__name__=~"narad_.+"}'}):
        name = re.sub(r"_(bucket|count|sum)$", "", series["__name__"])
        scraped[name] = set(series) - IMPLICIT_LABELS

    # A metric with labels appears only after its first event, and this run does not
    # cause every event. For example, it makes no SQS call.
    differing = set(listed) ^ (set(scraped) | metrics_of_public_surface())
    assert not differing, f"metrics.md and the nodes differ in {differing}"
    for name, labels in scraped.items():
        assert listed[name] == labels, f"metrics.md must give {name} {labels}"
    print(f"the manual lists {len(listed)} metrics, and {len(scraped)} were scraped")


def queries_have_data(prometheus: Prometheus) -> None:
    page = (REFERENCE / "monitoring.md").read_text()
    queries = re.findall(r"`((?:sum|max) by .*?)`", page)
    assert queries, "monitoring.md has no queries"
    for expr in queries:
        assert prometheus.query(f"last_over_time(({expr})[15m:1s])"), f"empty: {expr}"
