"""Lists the periods for which a node may lack the records of what left the organization."""

from __future__ import annotations

from collections.abc import Iterator

from comity.node.client.transfer_schemas import UnsearchedPeriod
from comity.node.core.control_records import iter_control_records
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.audit_mode_records import parse_audit_mode_records
from comity.node.derived_state.recipients import list_unknown_periods


def list_unrecorded_periods(first: CoalitionCore) -> list[UnsearchedPeriod]:
    """Return the periods of restores, lost records, audit mode, and pruning, in all of the node's coalitions."""
    periods = [
        UnsearchedPeriod(start=period.start, end=period.end, reason="restore")
        for period in list_unknown_periods(first)
    ]
    for core in first.coalitions:
        for period in (*_iter_lost_periods(core), *_iter_audit_mode_periods(core)):
            if period not in periods:
                periods.append(period)
    return sorted(periods, key=lambda period: period["start"])


def _iter_lost_periods(core: CoalitionCore) -> Iterator[UnsearchedPeriod]:
    if cutoff := core.store.read_prune_cutoff():
        yield UnsearchedPeriod(start=0, end=cutoff - 1, reason="pruned")

    # A restore explains why the log before it lacks records, and has its own period.
    restored_logs = set[object]()
    log: object = None
    for _, at, body in iter_control_records(core.store, "log_begins"):
        if body.parameters.get("restored"):
            restored_logs.add(log)
        elif body.parameters.get("cause") == "lost":
            yield UnsearchedPeriod(start=0, end=at, reason="records_lost")
        log = body.parameters.get("log")
    for _, at, body in iter_control_records(core.store, "records_lost"):
        if body.parameters.get("log") not in restored_logs:
            yield UnsearchedPeriod(start=0, end=at, reason="records_lost")


def _iter_audit_mode_periods(core: CoalitionCore) -> Iterator[UnsearchedPeriod]:
    controls = list(iter_control_records(core.store, "audit_mode"))
    modes = parse_audit_mode_records(body.parameters for _, _, body in controls)
    start: int | None = None
    changed_at = 0
    for (_, at, body), mode in zip(controls, modes, strict=True):
        changed_at = at
        if body.parameters.get("earlier"):
            yield UnsearchedPeriod(start=0, end=at, reason="audit_mode")
        if mode is None:
            continue
        if mode.patterns or mode.others:
            start = at if start is None else start
        elif start is not None:
            yield UnsearchedPeriod(start=start, end=at, reason="audit_mode")
            start = None

    # The node may not have signed the current setting yet.
    if start is None and core.read_audit_mode().patterns:
        start = changed_at
    if start is not None:
        yield UnsearchedPeriod(start=start, end=core.clock.now(), reason="audit_mode")
