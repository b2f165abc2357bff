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
REFERENCE = (ROOT / "docs/node-reference.md").read_text()
PROMETHEUS_BUILTIN_SERIES = {"up"}


@pytest.fixture
def directory() -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        yield folder


def read_rules() -> dict[str, str]:
    """Each alert with the text of its rule."""
    _, *parts = re.split(r"^ +- alert: ", ALERTS.read_text(), flags=re.MULTILINE)
    return {part.partition("\n")[0]: part for part in parts}


def parse_expression(rule: str) -> str:
    match = re.search(r"expr:(.*?)^ +for:", rule, re.MULTILINE | re.DOTALL)
    assert match is not None, rule
    return match[1]


def list_referenced_series() -> set[str]:
    names = {
        name for rule in read_rules().values() for name in re.findall(r"\bcomity_\w+", parse_expression(rule))
    }
    return names | PROMETHEUS_BUILTIN_SERIES


def list_section_anchors() -> set[str]:
    """Return the anchor of each section."""
    return {heading.lower().replace(" ", "-") for heading in re.findall(r"^## (.+)$", PAGE, re.MULTILINE)}


def parse_runbook_anchor(rule: str) -> str:
    match = re.search(r"^ +runbook: docs/troubleshooting\.md#([a-z-]+)$", rule, re.MULTILINE)
    assert match is not None, rule
    return match[1]


def require_promtool() -> str:
    return require_tool("promtool", "prometheus")


@pytest.mark.slow
def test_promtool_accepts_alert_rules() -> None:
    output = run_tool(require_promtool(), "check", "rules", ALERTS)
    assert f"{len(read_rules())} rules found" in output


@pytest.mark.slow
def test_each_alert_fires_only_when_expected(tmp_path: Path) -> None:
    cases = tmp_path / "cases.yaml"
    cases.write_text(CASES.read_text().replace("[ALERTS]", f"[{ALERTS}]"))
    assert "SUCCESS" in run_tool(require_promtool(), "test", "rules", cases)


def test_each_alert_has_firing_and_non_firing_test_case() -> None:
    text = CASES.read_text()
    silent_alerts = set(re.findall(r"alertname: (\w+), eval_time: \w+, exp_alerts: \[\]", text))
    firing_alerts = set(
        re.findall(r"alertname: (\w+)\n +eval_time: \w+\n +exp_alerts:\n +- exp_labels", text)
    )
    assert silent_alerts == firing_alerts == set(read_rules())


def test_every_alert_has_severity_summary_and_runbook() -> None:
    assert len(read_rules()) >= 9
    for name, rule in read_rules().items():
        assert re.search(r"^ +severity: (page|ticket)$", rule, re.MULTILINE), name
        assert re.search(r"^ +summary: \"[^\"]+\.\"$", rule, re.MULTILINE), name
        assert re.search(rf"\| `{name}` \| \[[^]]+\]\(#{parse_runbook_anchor(rule)}\) \|", PAGE), name
    assert {parse_runbook_anchor(rule) for rule in read_rules().values()} == list_section_anchors()


def test_troubleshooting_docs_use_valid_commands() -> None:
    assert extract_commands(PAGE)[0].startswith("comity node doctor")
    assert find_invalid_commands(PAGE) == []


@pytest.mark.parametrize("alert", read_rules())
def test_runbook_has_valid_kubernetes_commands(alert: str) -> None:
    script = REFERENCE.partition("### Runbooks on Kubernetes\n")[2].split("```")[1]
    [group] = (group for group in script.split("\n\n") if alert in group)
    commands = re.findall(r"^kubectl .*", group, re.MULTILINE)
    assert commands
    for command in commands:
        assert " -n comity" in command
        assert (" -i " in command) == (" < " in command)
        pod_command = command.partition(" -- ")[2].partition(" < ")[0]
        assert find_invalid_commands(f"$ {pod_command}") == []


def test_alert_rules_reference_only_registered_metrics() -> None:
    exported_series = {
        f"{family.name}_total" if family.type == "counter" else family.name
        for family in Metrics().registry.collect()
    }
    assert list_referenced_series() - exported_series == PROMETHEUS_BUILTIN_SERIES


@pytest.mark.slow
async def test_node_exports_every_metric_used_by_alert_rules(directory: Path) -> None:
    async with run_connected_nodes(create_coalition(directory, (NORTH, SOUTH))) as nodes:
        home: NodeDirectory = nodes[NORTH].home
        wait = PollTimer(30)
        last_read = ("comity_member_read_timestamp_seconds", (("member", SOUTH),))
        while (metrics := await scrape_metrics(home)).get(last_read, 0) <= 0:
            await wait.pause_async()
        assert {name for name, _ in metrics} >= list_referenced_series() - PROMETHEUS_BUILTIN_SERIES
        assert ("comity_asks_declined_total", (("code", "clock"),)) in metrics
        now = metrics["comity_clock_timestamp_seconds", ()]
        assert 0 <= now - metrics[last_read] < 30
        assert 0 < metrics["comity_disk_free_bytes", ()] < metrics["comity_disk_bytes", ()]
        assert ("comity_member_read_timestamp_seconds", (("member", NORTH),)) not in metrics
