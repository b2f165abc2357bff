"""Tests that the Prometheus alert rules are valid, fire only when they should, and use metrics that a node exports."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.telemetry.metrics import Metrics
from doc_commands import extract_commands, find_invalid_commands
from in_process_nodes import create_coalition, create_short_temp_dir, run_connected_nodes
from memory_coalition import NORTH, SOUTH
from metrics_scraper import scrape_metrics
from system_tools import ROOT, require_tool, run_tool
from waiting import PollTimer

ALERTS = ROOT / "deploy/alerts.yaml"
CASES = Path(__file__).parent / "alerts_test.yaml"
PAGE = (ROOT / "docs/troubleshooting.md").read_text()
PROMETHEUS_OWN = {"up"}


@pytest.fixture
def place() -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        yield folder


def rules() -> dict[str, str]:
    """Each alert with the text of its rule."""
    _, *parts = re.split(r"^ +- alert: ", ALERTS.read_text(), flags=re.MULTILINE)
    return {part.partition("\n")[0]: part for part in parts}


def expression(rule: str) -> str:
    found = re.search(r"expr:(.*?)^ +for:", rule, re.MULTILINE | re.DOTALL)
    assert found is not None, rule
    return found[1]


def series_named() -> set[str]:
    names = {name for rule in rules().values() for name in re.findall(r"\bcomity_\w+", expression(rule))}
    return names | PROMETHEUS_OWN


def section_anchors() -> set[str]:
    """Return one anchor per section: the `<a id>` above its heading if there is one, or else the heading's."""
    headings = re.findall(r'^(?:<a id="([a-z-]+)"></a>\n)?## (.+)$', PAGE, re.MULTILINE)
    return {explicit or heading.lower().replace(" ", "-") for explicit, heading in headings}


def runbook(rule: str) -> str:
    found = re.search(r"^ +runbook: docs/troubleshooting\.md#([a-z-]+)$", rule, re.MULTILINE)
    assert found is not None, rule
    return found[1]


def promtool() -> str:
    return require_tool("promtool", "prometheus")


@pytest.mark.slow
def test_promtool_accepts_alert_rules() -> None:
    said = run_tool(promtool(), "check", "rules", ALERTS)
    assert f"{len(rules())} rules found" in said


@pytest.mark.slow
def test_each_alert_fires_only_when_expected(tmp_path: Path) -> None:
    cases = tmp_path / "cases.yaml"
    cases.write_text(CASES.read_text().replace("[ALERTS]", f"[{ALERTS}]"))
    assert "SUCCESS" in run_tool(promtool(), "test", "rules", cases)


def test_each_alert_has_firing_and_non_firing_test_case() -> None:
    text = CASES.read_text()
    silent = set(re.findall(r"alertname: (\w+), eval_time: \w+, exp_alerts: \[\]", text))
    firing = set(re.findall(r"alertname: (\w+)\n +eval_time: \w+\n +exp_alerts:\n +- exp_labels", text))
    assert silent == firing == set(rules())


def test_every_alert_has_severity_summary_and_runbook() -> None:
    assert len(rules()) >= 9
    for name, rule in rules().items():
        assert re.search(r"^ +severity: (page|ticket)$", rule, re.MULTILINE), name
        assert re.search(r"^ +summary: \"[^\"]+\.\"$", rule, re.MULTILINE), name
        assert re.search(rf"\| `{name}` \| \[[^]]+\]\(#{runbook(rule)}\) \|", PAGE), name
    assert {runbook(rule) for rule in rules().values()} == section_anchors()


def test_troubleshooting_docs_use_valid_commands() -> None:
    assert extract_commands(PAGE)[0].startswith("comity node doctor")
    assert find_invalid_commands(PAGE) == []


@pytest.mark.parametrize("alert", rules())
def test_runbook_has_valid_kubernetes_commands(alert: str) -> None:
    [heading] = re.findall(rf"\| `{alert}` \| \[([^]]+)\]", PAGE)
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    commands = re.findall(r"^kubectl .*", section, re.MULTILINE)
    assert commands
    for command in commands:
        assert " -n comity" in command
        assert (" -i " in command) == (" < " in command)
        in_pod = command.partition(" -- ")[2].partition(" < ")[0]
        assert find_invalid_commands(f"$ {in_pod}") == []


def test_alert_rules_reference_only_registered_metrics() -> None:
    there = {
        f"{family.name}_total" if family.type == "counter" else family.name
        for family in Metrics().registry.collect()
    }
    assert series_named() - there == PROMETHEUS_OWN


@pytest.mark.slow
async def test_node_exports_every_metric_used_by_alert_rules(place: Path) -> None:
    async with run_connected_nodes(create_coalition(place, (NORTH, SOUTH))) as houses:
        home: NodeDirectory = houses[NORTH].home
        wait = PollTimer(30)
        last_read = ("comity_member_read_timestamp_seconds", (("member", SOUTH),))
        while (said := await scrape_metrics(home)).get(last_read, 0) <= 0:
            await wait.pause_async()
        assert {name for name, _ in said} >= series_named() - PROMETHEUS_OWN
        assert ("comity_asks_declined_total", (("code", "clock"),)) in said
        now = said["comity_clock_timestamp_seconds", ()]
        assert 0 <= now - said[last_read] < 30
        assert 0 < said["comity_disk_free_bytes", ()] < said["comity_disk_bytes", ()]
        assert ("comity_member_read_timestamp_seconds", (("member", NORTH),)) not in said
