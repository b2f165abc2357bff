"""Describes each kind of gap that `record_gaps.py` finds, and how to close it."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

from comity.node.client.stored_data_schemas import GapKind, RecordGap
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.audit_mode_outcomes import decode_audit_mode_outcome
from comity.node.derived_state.unfinished_starts import was_rewrite_blocked
from comity.node.derived_state.versions import Version, is_adopted, is_sent_by_export
from comity.node.messages.escaping import quote_for_shell

GapReason: TypeAlias = GapKind | Literal["unrecorded_write", "failed_inspection"]
"""Released clients reject unknown kinds of gap, so the last two are reported as `lost_write` and `hash_mismatch`."""

EXPORT_AGAIN_ADVICE: Final = (
    "To send a new version, run `comity export` again. Comity can't recall a file that was sent."
)
_OVERWRITE_PHRASES: Final[dict[GapReason, str]] = {
    "audit_mode": "may have been overwritten in audit mode since its latest record",
    "lost_write": "was materialized after the node's backup, and the restored node has no record of that version",
    "unrecorded_write": "was overwritten by a step whose result could not be recorded",
    "hash_mismatch": "differs from its latest record, which predates a node restore or an unfinished build",
    "failed_inspection": "was unreadable, or differed from its record or the policy, when it was last inspected",
    "view_source": "has changed since the view was recorded, or has no record",
}


def format_version_label(core: CoalitionCore, version: Version) -> str:
    name = format_local_asset_name(core, version.body.asset)
    return f"{name} (partition {version.body.partition})" if version.body.partition else name


def describe_view_gap(core: CoalitionCore, view: Version, source: str, change: GapReason) -> RecordGap:
    name = format_local_asset_name(core, view.body.asset)
    other = format_local_asset_name(core, source)
    message = (
        f"{format_version_label(core, view)} is a view, and its source {other} {_OVERWRITE_PHRASES[change]}."
    )
    first = f"If {other} has no record, materialize or adopt it first."
    if change != "view_source":
        first = f"Materialize {other} first, or adopt it if it is external."
    advice = f"Materialize {name} again, and select any intermediate views in the same run. {first}"
    return RecordGap("view_source", source, message, advice)


def _explain_unfinished_start(core: CoalitionCore, version: Version, label: str) -> tuple[str, str]:
    """Return the gap's message and advice."""
    if was_rewrite_blocked(core, version):
        message = f"A later attempt to write {label} was stopped, so it has no record."
        return message, f"Resolve the cause in that run's log, and materialize {label} again."
    message = f"A step started to write {label} after its latest record, and has recorded no result."
    return message, f"If that step is no longer running, materialize {label} again."


def describe_gap(core: CoalitionCore, version: Version, kind: GapReason) -> RecordGap:
    asset = version.body.asset
    label = format_version_label(core, version)
    name = format_local_asset_name(core, asset)
    rebuild = f"Materialize {label} again, or if it is an external asset, run `comity adopt {quote_for_shell(name)}`."
    if kind == "unrecorded_write":
        message = f"{label} {_OVERWRITE_PHRASES[kind]}."
        return RecordGap(
            "lost_write", asset, message, f"Materialize {label} again, and then any views of it."
        )
    if kind == "audit_mode":
        # An asset that a step derived from other assets isn't external, and adopting it may be refused.
        if any(decode_audit_mode_outcome(row).read for row in core.store.list_observations(asset)):
            rebuild = f"Materialize {label} again."
        message = f"{label} {_OVERWRITE_PHRASES[kind]}."
        advice = (
            f"{rebuild} Include any upstream assets that were in audit mode. In Dagster, you can do so"
            f" by selecting {'*' + name!r}. In dbt, put + before the model's name."
        )
        if is_adopted(core, version.body):
            advice += " To adopt all of a project's external assets again, run `comity adopt '*'`."
        if core.read_audit_mode().covers(asset):
            advice = f"First run `comity audit-mode end {quote_for_shell(name)}`. {advice}"
    elif kind == "lost_write":
        message = f"{label} {_OVERWRITE_PHRASES[kind]}."
        advice = (
            f"Materialize {label} again, and then any views of it. Its upstream assets may be affected too. To"
            f" include them in Dagster, select {'*' + name!r}. In dbt, put + before the model's name."
        )
        if is_adopted(core, version.body):
            advice += f" If it is an external asset, run `comity adopt {quote_for_shell(name)}` instead."
    elif kind == "hash_mismatch":
        message = f"{label} {_OVERWRITE_PHRASES[kind]}."
        advice = (
            f"Materialize {label} again. If another run has already started it, wait for that run instead."
        )
    elif kind == "failed_inspection":
        message = f"{label} {_OVERWRITE_PHRASES[kind]}."
        advice = f"Materialize {label} again. If the stored data is right, run `comity adopt {quote_for_shell(name)}`."
        kind = "hash_mismatch"
    elif kind == "unfinished_start":
        message, advice = _explain_unfinished_start(core, version, label)
    else:
        message = (
            f"The node was restored after the latest record of {label}, so it may have lost a later one."
        )
        advice = rebuild
    if is_sent_by_export(core, version.body) and not core.read_audit_mode().covers(asset):
        advice = EXPORT_AGAIN_ADVICE
    return RecordGap(kind, asset, message, advice)
