"""Shows a run's decision in Dagster, as tags while the run is held and as tables in its log once it is decided.

For a queued run, Dagster shows only the tags and not the log, so the tags say what the run is waiting for. The log has
the full details: each member's vote on each step, and each cause with advice.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from itertools import zip_longest
from typing import Any, Final, TypeAlias

import dagster as dg

from comity.dagster_bridge.gate.failures import (
    CAUSES,
    INTENT,
    NEEDS,
    OUTCOME,
    VOTES,
    Metadata,
    serialize_reasons,
)
from comity.dagster_bridge.launch.decision import RunDecision, StepDecision
from comity.node.client import ExplainResponse, StepResponse
from comity.steps.lifecycle.permit_requests import UNDECIDED_OUTCOMES

HOLD_TAG: Final = "comity/hold"
"""Run tag. `held` while the run is paused and waiting for a decision, and `released` afterward."""
HELD: Final = "held"
RELEASED: Final = "released"
"""Dagster can overwrite a tag but can't remove it, so a run that is no longer waiting is tagged as released."""
HELD_SINCE_TAG: Final = "comity/held_since"
"""Tag on a paused run. The time at which the run was first paused, in UTC."""
ASKED_AT_TAG: Final = "comity/asked_at"
"""Internal run tag. The last time that a decision on the run was requested from the node."""
CODE_SERVER_RETRIES_TAG: Final = "comity/code_server_retries"
"""Internal run tag. The run's ID, and how often the run was held because its code server was unreachable."""
PERMITTED: Final = "permitted"
NO_NEEDS: Final = "nothing any more"
NOT_HELD: Final = "not held any more"
REASON_TAG: Final = "comity/reason"
"""Run tag. The cause codes that explain why the run is paused, restricted, or refused."""
LAUNCH_TAG: Final = "comity/launch"
"""Internal run tag. Tracks the progress of the launch, so that an interrupted launch can be resumed."""
NARROWED_TAG: Final = "comity/narrowed_to"
"""Tag on a partially refused run. The first 24 runs that replace it."""

EQUAL_RUN_TAG: Final = "comity/equal_run"
"""Run tag. The ID of an identical run that will start before this run."""

_Row: TypeAlias = tuple[str, ...]
CLOCK_SKEW_S: Final = 60
"""The maximum clock difference to tolerate between two machines, such as those of a daemon and a webserver."""
_TIME_FORMAT: Final = "%Y-%m-%dT%H:%M:%SZ"
_DIGITS_MAX: Final = 12

TAG_BYTES_MAX: Final = 1_024
"""The maximum length of a tag's value. This is more than the run list can display, and below PostgreSQL's limit."""
RUNS_LISTED_MAX: Final = 24
"""The maximum number of runs to list in a tag or message. This many IDs fit in one tag."""
ROWS_MAX: Final = 512
"""The maximum number of rows in a logged table. If there are more, the last row says how many were omitted."""


def format_tag_time(seconds: int) -> str:
    """Format a Unix timestamp for a run tag, as RFC 3339 in UTC."""
    return datetime.fromtimestamp(seconds, UTC).strftime(_TIME_FORMAT)


def parse_time_tag(tags: Mapping[str, str], tag: str, now: float, default: int) -> int:
    """Parse a time from a run tag, and return it as a Unix timestamp.

    Runs held by earlier Comity versions have a raw timestamp in the tag, which is also accepted. Anyone can write a
    tag, so `default` is returned if the time is invalid or in the future.
    """
    text = tags.get(tag, "")
    if text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX:
        seconds = int(text)
    else:
        try:
            seconds = int(datetime.strptime(text, _TIME_FORMAT).replace(tzinfo=UTC).timestamp())
        except ValueError:
            return default
    return seconds if 0 <= seconds <= now + CLOCK_SKEW_S else default


def build_hold_tags(decision: RunDecision, held_since: int) -> dict[str, str]:
    """Build the tags that show what a held run is waiting for. `held_since` is a Unix timestamp."""
    needs = [
        *_describe_declined_approvals(decision),
        *(reason.describe() for reason in decision.list_needs()),
    ]
    causes = decision.list_causes()
    intents = sorted({step.intent for step in decision.steps if _has_pending_intent(step)})
    return {
        HOLD_TAG: HELD,
        HELD_SINCE_TAG: format_tag_time(held_since),
        OUTCOME: "defer",
        REASON_TAG: _truncate_tag_value(
            ", ".join(dict.fromkeys(reason.code for reason in causes)) or "undecided"
        ),
        NEEDS: _truncate_tag_value("; ".join(needs) or "; ".join(reason.describe() for reason in causes)),
        INTENT: _truncate_tag_value(", ".join(intents)),
    }


def _describe_declined_approvals(decision: RunDecision) -> list[str]:
    """Describe the declined approvals that a run is waiting for, each with its reason and advice.

    The descriptions go in a tag, because Dagster shows no log for a queued run.
    """
    messages = [
        f"{cause.describe().removesuffix('.')} (change the request, or withdraw it with `comity intent"
        f" withdraw {step.intent}`)"
        for step in decision.steps
        if isinstance(step.response, StepResponse) and _has_pending_intent(step)
        for cause in step.response.declined_approvals
    ]
    return list(dict.fromkeys(messages))


def build_released_tags() -> dict[str, str]:
    """Build the tags for a paused run that is being released to launch again.

    The time of the first pause isn't reset. If the run is paused again, its total waiting time is therefore still
    measured from then.
    """
    return {HOLD_TAG: RELEASED, NEEDS: NO_NEEDS}


def build_hold_ended_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Build the tags for a run whose hold has ended permanently, or return an empty dict if it was never held."""
    return build_released_tags() | {HELD_SINCE_TAG: NOT_HELD} if HOLD_TAG in tags else {}


def build_duplicate_run_tags(other: str, message: str) -> dict[str, str]:
    """Build the tags that mark a run as a duplicate of another run that is requesting the same decision."""
    return {
        OUTCOME: "defer",
        REASON_TAG: "equal_run",
        NEEDS: _truncate_tag_value(message),
        EQUAL_RUN_TAG: other,
    }


def format_run_ids(runs: Sequence[str]) -> str:
    """Join run IDs into one comma-separated line, listing at most `RUNS_LISTED_MAX` of them."""
    more = [f"and {len(runs) - RUNS_LISTED_MAX} more"] if len(runs) > RUNS_LISTED_MAX else []
    return ", ".join([*runs[:RUNS_LISTED_MAX], *more])


def build_decision_tags(decision: RunDecision) -> dict[str, str]:
    """Build the tags that show a decided run's outcome and, unless it is fully permitted, the cause codes."""
    tags: dict[str, str] = {OUTCOME: decision.outcome}
    causes = decision.list_causes()
    if causes and decision.outcome != "execute":
        tags[REASON_TAG] = _truncate_tag_value(", ".join(dict.fromkeys(reason.code for reason in causes)))
    return tags


def describe_run_decision(decision: RunDecision) -> str:
    """Summarize the decision on a run in a short message for the run's log."""
    causes = "; ".join(
        dict.fromkeys(reason.describe().removesuffix(".") for reason in decision.list_causes()[:8])
    )
    needs = "; ".join(reason.describe().removesuffix(".") for reason in decision.list_needs()[:8])
    match decision.action:
        case "proceed":
            return "Comity: The run is permitted."
        case "narrow":
            return f"Comity: Only part of the run is permitted: {causes}."
        case "hold":
            reasons = "; ".join([needs or causes, *_describe_declined_approvals(decision)[:8]])
            return f"Comity: The run is on hold. Waiting for: {reasons}."
        case "refuse":
            return f"Comity: The run was refused: {causes}."


def build_run_decision_metadata(decision: RunDecision) -> Metadata:
    """Build the log metadata that gives the full details of the decision on a run.

    Votes, execution modes, and causes are shown as tables for people to read. For programs, the causes and unmet
    requirements are also included as JSON.
    """
    metadata: Metadata = {
        OUTCOME: dg.MetadataValue.text(decision.outcome),
        CAUSES: dg.MetadataValue.json(serialize_reasons(decision.list_causes())),
        NEEDS: dg.MetadataValue.json(serialize_reasons(decision.list_needs())),
        INTENT: dg.MetadataValue.json({step.unit: step.intent for step in decision.steps if step.intent}),
    }
    for key, columns, rows in (
        (VOTES, ("step", "member", "vote"), list(_iter_vote_rows(decision.steps))),
        (
            "comity/ways",
            ("step", "way", "taken", "foreseen", "because"),
            list(_iter_execution_mode_rows(decision.steps)),
        ),
        ("comity/table", ("step", "outcome", "code", "rule", "meaning"), list(_iter_cause_rows(decision))),
    ):
        if rows:
            metadata[key] = _build_table_metadata(columns, rows)
    return metadata


def _iter_vote_rows(replies: Iterable[StepDecision]) -> Iterable[_Row]:
    for reply in replies:
        if not isinstance(reply.response, ExplainResponse):
            yield from ((reply.unit, member, vote) for member, vote in sorted(reply.response.votes.items()))


def _iter_execution_mode_rows(replies: Iterable[StepDecision]) -> Iterable[_Row]:
    """Yield a row for each execution mode considered for each step, with the reason it was or wasn't chosen."""
    for reply in replies:
        for mode in reply.response.ways:
            explanation = (
                reply.response.way_reason
                if mode.chosen
                else "; ".join(reason.describe() for reason in mode.causes)
            )
            yield reply.unit, mode.way, "yes" if mode.chosen else "", mode.outcome, explanation


def _iter_cause_rows(decision: RunDecision) -> Iterable[_Row]:
    for reason in decision.causes:
        yield "", decision.outcome, reason.code, reason.rule, reason.describe()
    for reply in decision.steps:
        outcome = f"{reply.response.outcome} (foreseen)" if reply.is_predicted else reply.response.outcome
        reasons = [
            *reply.response.causes,
            *(t for t in reply.response.needs if t not in reply.response.causes),
        ]
        for reason in reasons:
            yield reply.unit, outcome, reason.code, reason.rule, reason.describe()
        if not reasons:
            yield reply.unit, outcome


def _build_table_metadata(columns: _Row, rows: list[_Row]) -> dg.MetadataValue[Any]:
    """Build a Dagster table metadata value for the log, padding short rows with empty cells."""
    more: list[_Row] = [(f"and {len(rows) - ROWS_MAX} more",)] if len(rows) > ROWS_MAX else []
    records = [
        dg.TableRecord(dict(zip_longest(columns, row, fillvalue=""))) for row in rows[:ROWS_MAX] + more
    ]
    schema = dg.TableSchema([dg.TableColumn(name, "string") for name in columns])
    return dg.MetadataValue.table(records, schema)


def _has_pending_intent(reply: StepDecision) -> bool:
    return bool(reply.intent) and reply.response.outcome in UNDECIDED_OUTCOMES


def _truncate_tag_value(text: str) -> str:
    data = text.encode(errors="replace")
    return text if len(data) <= TAG_BYTES_MAX else f"{data[: TAG_BYTES_MAX - 3].decode(errors='ignore')}..."
