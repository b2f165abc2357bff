"""A clinic that publishes a sealed table to an exchange, and an agent at the institute that queries it."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import msgspec

from agents import CredentialHolder, create_agent, create_query_member
from audit_scenario import read_decision_rows, resign_report, tamper_and_resign_report
from comity.node.node_dir.node_directory import NodeDirectory
from node_barrier import settle
from sealed_study import MARKER, RELEASED, SEALED_POLICY, SealedStudy
from study_coalitions import INSTITUTE, NORTH, StudyHarness, StudyMember

QUERY = f'SELECT name FROM "{RELEASED}"'


def create_partner_agent(
    harness: StudyHarness, policy: str = SEALED_POLICY
) -> tuple[SealedStudy, CredentialHolder]:
    institute = create_query_member(
        harness, INSTITUTE, agents_data=("data", str(harness.directory / "shared"))
    )
    study = SealedStudy(harness, harness.member(NORTH), institute)
    harness.create_coalition("study", [study.north, institute], policy)
    study.north.comity("node", "backup", study.backup)
    study.release()
    return study, create_agent(institute, "--read", "*/**", "--purpose", "study")


def run_partner_query(
    harness: StudyHarness, policy: str = SEALED_POLICY
) -> tuple[SealedStudy, CredentialHolder]:
    study, agent = create_partner_agent(harness, policy)
    assert (MARKER,) in agent.query_rows(QUERY)
    settle()
    return study, agent


def remove_key_row(report: Path, member: StudyMember) -> Path:
    """Return a copy of a report, signed again, in which no file has the row for the delivery of keys."""
    node = SimpleNamespace(home=NodeDirectory(member.home))
    (row,) = (row for row in read_decision_rows(report) if row["outcome"] == "key_sent")
    line = msgspec.json.encode(row).decode() + "\n"
    return resign_report(
        tamper_and_resign_report(report, node, "decisions.jsonl", line, ""), node, with_page=True
    )
