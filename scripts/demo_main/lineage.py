"""Reads the lineage in a bundle: its materialization records, and their inputs, decisions, and approvals.

The demo's lineage diagram and summary are built from this data, so they reflect exactly the bytes that a third party
verifies.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comity.node.messages.reason_text import format_obligation
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, VoteRequest
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.exchange.bundle import decode_bundle
from comity.protocol.serialization.body_decoding import decode_body


@dataclass(frozen=True, slots=True)
class LineageVersion:
    """One asset version in a lineage, with details from its materialization record and its permit."""

    id: str
    asset: str
    rows: int
    columns: tuple[str, ...]
    mode: str
    inputs: tuple[str, ...]
    owners: tuple[str, ...]
    intent: str
    permit: str
    requester: str
    voters: tuple[str, ...]
    obligations: tuple[str, ...]
    approvals: tuple[str, ...]
    transitions: tuple[str, ...]

    @property
    def member(self) -> str:
        return self.asset.partition("/")[0]

    @property
    def name(self) -> str:
        return self.asset.partition("/")[2]


@dataclass(frozen=True, slots=True)
class Lineage:
    """A summary of a bundle: its counts of records, epochs, and record kinds, and its asset versions.

    `made` lists the versions in dependency order, starting with those that have no inputs.
    """

    records: int
    epochs: int
    kinds: dict[str, int]
    made: tuple[LineageVersion, ...]


def read_lineage(bundle: Path) -> Lineage:
    """Read the lineage from a bundle file without verifying it. Use `comity verify` for verification."""
    decoded = decode_bundle(bundle.read_bytes())
    records = {record.id: record for record in (*decoded.epochs, *decoded.records)}
    bodies: dict[bytes, Any] = {record_id: decode_body(record) for record_id, record in records.items()}
    versions: dict[bytes, LineageVersion] = {}
    for record_id, body in bodies.items():
        if not isinstance(body, MaterializationRecord):
            continue
        permit, intent = bodies[body.permit], bodies[body.intent]
        assert isinstance(permit, Permit)
        assert isinstance(intent, Intent)
        vote_request = bodies[permit.ask]
        assert isinstance(vote_request, VoteRequest)
        claim = next(c for c in permit.claims if intent.classes[c.index].asset == body.asset)
        dependencies = {i: records[i].header for i in vote_request.relied if i in records}
        state = records[record_id].header.governance
        versions[record_id] = LineageVersion(
            id=record_id.hex(),
            asset=body.asset,
            rows=body.content.rows,
            columns=body.content.columns,
            mode="execute" if claim.mode is OutcomeKind.EXECUTE else "restrict",
            inputs=tuple(i.hex() for i in body.inputs),
            owners=state.owners if state is not None else (),
            intent=body.intent.hex(),
            permit=body.permit.hex(),
            requester=intent.requester,
            voters=tuple(sorted(records[vote].header.member for vote in permit.votes)),
            obligations=tuple(_format_obligation(obligation) for obligation in claim.obligations),
            approvals=_list_signing_members(dependencies, "observation", "approved", body.intent),
            transitions=tuple(sorted(h.member for h in dependencies.values() if h.kind == "transition")),
        )
    kinds = Counter(record.header.kind for record in decoded.records)
    return Lineage(
        len(decoded.records), len(decoded.epochs), dict(sorted(kinds.items())), _sort_topologically(versions)
    )


def _list_signing_members(
    relied: dict[bytes, Any], kind: str, outcome: str, subject: bytes
) -> tuple[str, ...]:
    return tuple(
        sorted(
            h.member
            for h in relied.values()
            if h.kind == kind and h.outcome == outcome and subject in h.subject
        )
    )


def _format_obligation(term: Any) -> str:
    """Describe an obligation in English, or fall back to its code and parameters if it has no description."""
    parameters = ", ".join(f"{name}={value}" for name, value in sorted(term.parameters.items()))
    return format_obligation(term.code, term.parameters) or (
        f"{term.code}({parameters})" if parameters else term.code
    )


def _sort_topologically(versions: dict[bytes, LineageVersion]) -> tuple[LineageVersion, ...]:
    """Sort versions so that inputs precede the versions derived from them, and otherwise by asset name."""
    remaining = sorted(versions.values(), key=lambda version: version.asset)
    ordered: list[LineageVersion] = []
    ordered_ids: set[str] = set()
    while remaining:
        ready = [version for version in remaining if all(i in ordered_ids for i in version.inputs)]
        ordered += ready
        ordered_ids.update(version.id for version in ready)
        remaining = [version for version in remaining if version.id not in ordered_ids]
        if not ready:
            raise ValueError("the lineage contains a cycle")
    return tuple(ordered)
