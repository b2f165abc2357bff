"""Tests that `comity node doctor` reports assets, written or copied earlier, that the active policy doesn't allow."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from api_calls import SOLO
from comity.node.client import NodeClient
from comity.node.client.governance_schemas import DecisionTrialResponse, OutdatedAsset
from comity.node.clock import SystemClock
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.maintenance import doctor_node
from comity.node.maintenance.doctor_findings import DoctorContext
from in_process_nodes import create_coalition
from memory_coalition import NORTH, SOUTH


def test_outdated_assets_are_reported_with_fix(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    response = DecisionTrialResponse(
        0, outdated=[OutdatedAsset(f"{NORTH}/visits", ["name"], [SOUTH], "dagster")]
    )
    node = SimpleNamespace(reevaluate_decisions=lambda _: response, with_coalition=lambda _: node)
    monkeypatch.setattr(NodeClient, "from_directory", lambda *_: node)
    home = create_coalition(temp_dir, SOLO)[NORTH]
    context = DoctorContext(
        home, SystemClock(), {}, file=read_coalition_file(home.coalition), responses={"status": {}}
    )
    assert doctor_node.check_assets_under_old_policy in doctor_node.CHECKS
    materialized_finding, copied_finding = doctor_node.check_assets_under_old_policy(context)
    assert "contains columns that the active policy withholds: name" in materialized_finding.sentence
    assert materialized_finding.command == "dagster asset materialize -f definitions.py --select visits"
    assert copied_finding.sentence.startswith(
        f"{SOUTH} can read a copy of this asset, which the active policy doesn't allow"
    )
