"""Adds blocked and failed steps to the local list that `node/derived_state/stopped_steps.py` reads."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from comity.node.client import ExplainResponse
from comity.node.client.column_schemas import SUPERSEDED
from comity.node.client.launch_schemas import LaunchRequest, LaunchResponse
from comity.node.client.node_errors import OUTAGE_CODES
from comity.node.client.step_schemas import StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.stopped_steps import (
    RETAINED_DAYS,
    Stage,
    StopKind,
    StoppedStep,
    iter_stopped_steps,
)
from comity.node.store.rows import DAY_S
from comity.node.store.state_rows import StoppedStepRow
from comity.protocol.bodies.execution import Intent
from comity.protocol.bodies.stops import MODEL_SKIPPED, StopStatus
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.identifiers import Code, matches_type, sha256
from comity.protocol.serialization.verified import VerifiedRecord

KINDS_PER_DAY_MAX: Final = 200
"""The number of different stops that are listed per day. Any others are only counted."""
NAMES_MAX: Final = 16
"""The number of assets, of cause codes, and of runs in one entry."""
ASSET_CHARS_MAX: Final = 1_024
_FAULT_CODES: Final = frozenset({
    *OUTAGE_CODES, "answer_invalid", "answer_missing", "busy", "config_wrong", "data_unreadable", "device_failed",
    "file_missing", "file_unusable", "governance_missing", "node_error", "node_fault", "runner_failed",
    "store_set_back", "transfer_broken", "writer_offline",
})  # fmt: skip
"""The causes that mean that a store, node, or partner failed, rather than that a check rejected the step."""


def classify_stop(codes: Collection[str]) -> StopStatus:
    """Determine a stopped step's status from its cause codes. A failure in the step's own code has none."""
    if SUPERSEDED in codes or MODEL_SKIPPED in codes:
        return "discarded"
    return "failed" if _FAULT_CODES.issuperset(codes) else "blocked"


def note_stopped_step(
    core: CoalitionCore,
    stage: Stage,
    run: str,
    step: str,
    assets: Iterable[str],
    codes: Sequence[str],
    intent: VerifiedRecord[Intent] | None = None,
) -> None:
    """Add a stop to today's entries, unless its run has already reported it."""
    state = core.coalitions.node_state
    run = run[:NAME_BYTES_MAX]
    now = core.clock.now()
    names = sorted(set(assets))
    kind = StopKind(
        stage,
        classify_stop(codes) if codes or stage == "step" else "blocked",
        tuple(code for code in dict.fromkeys(codes) if matches_type(code, Code))[:NAMES_MAX],
        tuple(resolve_asset_id(core, name[:ASSET_CHARS_MAX]) for name in names[:NAMES_MAX]),
        len(names),
        intent.header.realm if intent is not None else "",
    )
    entries = {entry.kind: entry for entry in iter_stopped_steps(core, now // DAY_S)}
    if any(run in entry.runs and _is_same_stop(entry.kind, kind) for entry in entries.values()):
        return
    if kind not in entries and len(entries) >= KINDS_PER_DAY_MAX:
        kind = StopKind("unlisted", kind.status)
        intent = None
    before = entries.get(kind, StoppedStep(kind, now, 0))
    if run in before.runs:
        return
    runs = (run, *before.runs)[:NAMES_MAX]
    slot = now // DAY_S % RETAINED_DAYS
    entry = StoppedStep(
        kind,
        now,
        before.count + 1,
        runs,
        step[:NAME_BYTES_MAX],
        intent.id.hex() if intent is not None else "",
    )
    with state.open_batch():
        if not entries:
            state.delete(StoppedStepRow, slot)
        state.save(StoppedStepRow(slot, sha256(msgspec.json.encode(kind)), msgspec.json.encode(entry)))


def _is_same_stop(listed: StopKind, new: StopKind) -> bool:
    """Check whether a run's new report only repeats a listed stop, as the message for `comity why` does."""
    if (new.stage != "check" and listed.stage != "wait") or set(listed.codes).isdisjoint(new.codes):
        return False
    is_truncated = listed.stage == "step" and max(listed.asset_count, new.asset_count) > NAMES_MAX
    return is_truncated or not set(listed.assets).isdisjoint(new.assets)


def note_refused_outputs(core: CoalitionCore, response: StepResponse) -> None:
    """List the outputs that a vote refused although it permitted the step, because they have no refusal record."""
    if not response.permit or not response.left_out:
        return
    intent_id = bytes.fromhex(response.intent)
    waiting = {output.asset for output in response.left_waiting}
    intent = core.coalitions.find_core_with_record(intent_id, core).record_set.get(intent_id, Intent)
    if intent is None:
        return
    by_codes = defaultdict[tuple[str, ...], list[str]](list)
    for output in response.left_out:
        if output.asset not in waiting:
            by_codes[tuple(cause.code for cause in output.causes)].append(output.asset)
    for codes, assets in by_codes.items():
        note_stopped_step(core, "vote", intent.body.run.run, intent.body.run.step, assets, codes, intent)


def note_refused_steps(core: CoalitionCore, request: LaunchRequest, response: LaunchResponse) -> None:
    """List the steps and outputs that the launch gate excludes from a run without a refusal record."""
    if response.missing_quorums or any(step.outcome in ("defer", "held") for step in response.steps):
        return
    decisions: list[StepResponse | ExplainResponse] = [*response.steps, *response.later]
    for unit, step in zip((*request.steps, *request.later), decisions, strict=False):
        if isinstance(step, StepResponse) and step.intent:
            note_refused_outputs(core, step)
        elif step.outcome == "refuse":
            assets = (output.asset for output in unit.outputs)
            codes = [cause.code for cause in step.causes]
            note_stopped_step(core, "check", request.run, unit.step, assets, codes)
