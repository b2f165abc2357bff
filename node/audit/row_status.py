"""Derives what happened to the output in an audit report row: its status, its stops, and the runs that wrote it.

Spec: docs/spec/report.md section 4.1.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.rows import SERVED_STATUS, STOP_STATUSES, ReportRow, Strings, format_truncated_list
from comity.node.audit.wording import Wording
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.execution import PartitionGroup, Start
from comity.protocol.bodies.stops import MODEL_SKIPPED, Stop
from comity.protocol.decision_inputs.extracts import get_extract_source

LISTED_PARTITIONS_MAX: Final = 12
"""The maximum number of unwritten partitions listed in a row's text."""


@dataclass(frozen=True, slots=True)
class PermitUse:
    """What the records show about one output after a decision.

    Attributes:
        permitted: the partitions that the decision permits. Empty if it doesn't permit the output.
        written: the partitions that have a version under any of the intent's permits.
        stops: the step's reports that it stopped, by record ID.
        discard: the ID of the record of a result that was staged under the permit and then discarded, if any.
        served_rows: the number of rows in the extract that an agent received under the permit, if it received one.
        is_replaced: whether the intent has a later decision, and belongs to the reporting organization. For a partner's
            intent, a missing version doesn't suggest that the permit went unused.
    """

    permitted: frozenset[str]
    written: frozenset[str]
    stops: Mapping[bytes, Stop]
    discard: bytes | None
    is_adoption: bool
    is_replaced: bool
    served_rows: int | None = None


def set_decision_status(row: ReportRow, use: PermitUse, wording: Wording) -> list[str]:
    """Fill in a decision row's `status`, `stop_causes`, and `stops`, and return the sentences to add to its text."""
    row.stops = tuple(sorted(record.hex() for record in use.stops))
    row.stop_causes = tuple(sorted({cause for stop in use.stops.values() for cause in stop.causes}))
    if use.stops:
        row.own_word = f"{row.own_word} {wording('stop.source', member=row.member)}".lstrip()
    row.status, reason = _choose_status(row, use, wording)
    return [reason, *_describe_stops(use, wording)]


def _choose_status(row: ReportRow, use: PermitUse, wording: Wording) -> tuple[str, str]:
    """Return a decision row's status, and a sentence that explains it if the rest of the row doesn't."""
    if row.versions:
        count = len(use.permitted & use.written)
        total = len(use.permitted)
        status = "adopted" if use.is_adoption else "written" if count == total else "partly written"
        return status, wording("use.partitions", count=count, total=total) if count < total else ""
    if not use.permitted:
        return "blocked", ""
    if use.served_rows is not None:
        return SERVED_STATUS, wording("read.served", member=row.member, count=use.served_rows)
    if use.stops:
        return min((stop.status for stop in use.stops.values()), key=STOP_STATUSES.index), ""
    if get_extract_source(row.asset):
        return "", ""
    if use.is_replaced or row.realm == "preview/dry_run":
        return "discarded", wording("use.replaced" if use.is_replaced else "use.dry_run")
    if use.discard is not None:
        return "discarded", wording("use.staged")
    return "never reported", wording("use.unknown")


def _describe_stops(use: PermitUse, wording: Wording) -> Iterator[str]:
    for event in (*STOP_STATUSES, "skipped"):
        if stops := [stop for stop in use.stops.values() if _get_stop_event(stop) == event]:
            codes = tuple(sorted({cause for stop in stops for cause in stop.causes}))
            causes = wording("stop.causes", codes=format_truncated_list(codes, wording)) if codes else ""
            yield wording("stop.attempt", event=wording(f"stop_event.{event}"), causes=causes)


def _get_stop_event(stop: Stop) -> str:
    return "skipped" if stop.status == "discarded" and MODEL_SKIPPED in stop.causes else stop.status


def describe_unwritten_partitions(
    group: PartitionGroup, versions: Sequence[StoredRecord], history: GovernanceHistory
) -> str:
    """List the requested partitions that have no version. Keys can identify people, so this requires `--names`."""
    if not history.names or get_extract_source(group.asset):
        return ""
    keys = {item.partition for item in group.items} - {"", *(version.body.partition for version in versions)}
    listed = format_truncated_list(tuple(sorted(keys)), history.wording, LISTED_PARTITIONS_MAX)
    return history.wording("use.unwritten", keys=listed) if keys else ""


def get_undecided_status(outcome: str, *, has_objection: bool) -> str:
    """Return the status of a row whose request has no decision.

    Args:
        has_objection: whether a vote defers or refuses the output. If none does, a permit may have been lost.
    """
    if outcome == "withdrawn":
        return "discarded"
    return "blocked" if has_objection and outcome != "voted" else "never reported"


def list_writing_runs(versions: Sequence[StoredRecord], history: GovernanceHistory) -> Strings:
    """Return the IDs of the runs that wrote the versions. No known run wrote an adopted version."""
    runs = set[str]()
    for start in map(history.find, {version.body.start for version in versions}):
        if start is None or not isinstance(start.body, Start):
            runs.add(history.wording("use.missing_run"))
        elif not start.body.run.is_adoption:
            runs.add(start.body.run.run)
    return tuple(sorted(runs))
