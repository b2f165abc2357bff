"""`comity verification list`: the reports for and against a version, and which count. A function of the core."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from comity.attestation.evaluation.adverse import OUT_OF_DATE, says_out_of_date
from comity.attestation.evaluation.reporting_rights import is_report
from comity.attestation.state_machines.evaluation_context import adverse_to
from comity.attestation.state_machines.invalidation import taken_back
from comity.node.client.json_values import plain
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.versions import held_version, report_counts, revoked_by

if TYPE_CHECKING:
    from comity.node.client.version_responses import VersionReport, VersionReports
SAID_MAX: Final = 200
"""The number of reports on one version in a list. For each member at most `ADVERSE_PER_SUBJECT_MAX` are read."""


def reports_on(core: CoalitionCore, target: bytes) -> VersionReports:
    """The reports for and against a version that this node holds, and whether each counts."""
    version = held_version(core, target)
    against, _ = adverse_to({version.id}, core.holdings)
    favourable = [
        r for r in core.holdings.about(version.id) if r.header.kind in ("verification", "observation")
    ]
    back = core.holdings.adverse_about({record.id for record in favourable})
    withdrawn = revoked_by((*against.values(), *back))
    rows: list[VersionReport] = []
    for report in (*favourable, *(r for r in against.values() if is_report(r))):
        body = plain(report.body)
        rows.append(
            {
                "record": report.id.hex(),
                "kind": report.header.kind,
                "member": report.member,
                "outcome": report.header.outcome,
                "at": report.header.at,
                "claim": body.get("claim", ""),
                "check": str(body.get("parameters", {}).get("check", "")),
                "checks": body.get("checks", []),
                "cause": OUT_OF_DATE if says_out_of_date(report.body) else "",
                "counts": is_report(report)
                and report.id not in withdrawn
                and report_counts(core, report, version),
                "withdrawn": report.id in withdrawn,
            }
        )
    states = taken_back(core.holdings, version)
    # Many reports with late dates must not displace those that count.
    rows.sort(key=lambda row: (row["counts"], row["at"], row["record"]))
    listed = sorted(rows[-SAID_MAX:], key=lambda row: (row["at"], row["record"]))
    return {
        "actuation": version.id.hex(),
        "asset": version.body.asset,
        "partition": version.body.partition,
        "generation": version.body.generation,
        "state": min(states, default=version.header.outcome or ""),
        "said": listed,
    }
