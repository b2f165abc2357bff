"""Describes, for an approver, who wrote and reviewed a request's code, and what changed since the last approval."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from comity.attestation.evaluation.evaluation_context import Governance
from comity.node.client.code_schemas import AssetCode
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import (
    find_invalid_approval_reason,
    list_intent_approvals,
    summarize_record_author,
)
from comity.node.derived_state.code_reviews import (
    diff_source_versions,
    list_missing_reviews,
    summarize_intent_code,
)
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.intent_status import get_governance_at_time
from comity.node.views import fact_formatting as words
from comity.node.views.request_data import DataSummary, summarize_inputs
from comity.protocol.bodies.execution import Intent, Observation
from comity.protocol.decision_inputs.code_reviews import REVIEWED
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord

EARLIER_REQUESTS_MAX: Final = 100
"""How many earlier requests for an asset are searched for the last approval. This covers three months of a nightly job.
"""


def describe_code_authorship(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> list[str]:
    """Return lines that describe who wrote and who reviewed the code for each of an intent's outputs."""
    codes = summarize_intent_code(core, intent)
    is_about_code = any(code["statements"] for code in codes) or list_missing_reviews(core, intent)
    if find_route(core, intent.id) is not None and not is_about_code:
        return ["The job reports that it runs Comity's own export command, and no code of your organization."]
    return words.merge_asset_lines([(code["asset"], _iter_authorship_lines(code)) for code in codes])


def _iter_authorship_lines(code: AssetCode) -> Iterator[str]:
    authors = words.join_items(map(words.format_subject, code["authors"]))
    by_agent = " The rules treat this code as written by an AI agent." if code["by_agent"] else ""
    yield (f"Written by {authors}." if authors else "Your node has no record of the author.") + by_agent
    reviews = [row for row in code["statements"] if (row["claim"], row["state"]) == (REVIEWED, "counts")]
    for review in reviews:
        who = words.format_subject(review["by"])
        day = _format_day(review["at"])
        by_ci = (
            f"On {day}, the pipeline {who} reported that a review was recorded on its Git hosting service."
        )
        yield f"Reviewed by {who} on {day}." if review["kind"] == "person" else by_ci
    if not reviews:
        yield "Your node has no record of a valid review for this code."


def _format_day(seconds: int) -> str:
    return format_utc_timestamp(seconds)[:10]


def describe_changes_since_approval(
    core: CoalitionCore, governance: Governance, intent: VerifiedRecord[Intent], inputs: Sequence[DataSummary]
) -> list[str]:
    """Return lines that tell an approver how an intent differs from the last approved intent for the same asset.

    If the intent writes several assets, the first one is used to find the earlier intent.
    """
    asset = intent.body.classes[0].asset
    until = (intent.header.at + 1, b"")
    earlier = core.store.find_intent_ids(
        core.coalition, asset=asset, member=intent.member, before=until, limit=EARLIER_REQUESTS_MAX
    )
    with_observations = (
        other for other in earlier if other != intent.id and core.store.find_by_subject(other, "observation")
    )
    for old in filter(None, (core.record_set.get(other, Intent) for other in with_observations)):
        if old.header.realm != intent.header.realm:
            continue
        for approval in list_intent_approvals(core, old):
            if not find_invalid_approval_reason(core, approval, old, max(approval.header.at, old.header.at)):
                return _describe_differences(core, governance, old, approval, intent, inputs)
    if len(earlier) == EARLIER_REQUESTS_MAX:
        return [
            f"None of the last {EARLIER_REQUESTS_MAX} requests for {words.format_assets([asset])} were approved."
        ]
    return [f"Your node has no record of an earlier valid approval for {words.format_assets([asset])}."]


def _describe_differences(
    core: CoalitionCore,
    governance: Governance,
    old: VerifiedRecord[Intent],
    approval: VerifiedRecord[Observation],
    new: VerifiedRecord[Intent],
    inputs: Sequence[DataSummary],
) -> list[str]:
    old_governance = get_governance_at_time(core, approval.header.at) or governance
    old_intent = old.body
    new_intent = new.body
    old_aspects = _extract_comparable_aspects(old_intent, summarize_inputs(core, old_governance, old))
    new_aspects = _extract_comparable_aspects(new_intent, inputs)

    def describe_added_and_removed(aspect: str, describe: Callable[[list[str]], str]) -> list[str]:
        new, removed = (
            [name for name in side[aspect] if name not in other[aspect]]
            for side, other in ((new_aspects, old_aspects), (old_aspects, new_aspects))
        )
        return [
            f"The request {when} {aspect} {describe(names)}."
            for when, names in (("now", new), ("no longer", removed))
            if names
        ]

    def format_columns(entries: list[str]) -> str:
        return words.format_columns(entry.partition(" ")[2] for entry in entries)

    def describe_if_different(aspect: str) -> list[str]:
        return [f"The {aspect} are different."] if old_aspects[aspect] != new_aspects[aspect] else []

    differences = {
        "code": _describe_code_changes(core, old_intent, new_intent),
        "output names": (
            describe_added_and_removed("writes", words.format_assets) or describe_if_different("partitions")
        )
        + describe_added_and_removed("has an external effect for", words.format_assets),
        "columns": describe_added_and_removed("requests the columns", format_columns)
        + describe_added_and_removed("omits the column list for", words.format_assets),
        "purpose": [f"The purpose was previously {words.mark_name(old_intent.purpose)}."]
        if old_intent.purpose != new_intent.purpose
        else [],
        "inputs": describe_added_and_removed("reads", words.format_assets)
        + describe_added_and_removed("reads the columns", format_columns)
        or describe_if_different("input versions"),
        "requester": [f"The requester was previously {words.format_subject(old_intent.requester)}."]
        if old_intent.requester != new_intent.requester
        else [],
        **_describe_route_changes(core, old, new),
        "coalition rules": ["The coalition's rules have changed."]
        if old_governance.epoch.body.policies != governance.epoch.body.policies
        else [],
    }
    unchanged = words.join_items(aspect for aspect, lines in differences.items() if not lines)
    return [
        (
            f"{words.format_subject(summarize_record_author(core, approval)['by'])} approved a request on"
            f" {_format_day(approval.header.at)}."
        ),
        *(line for lines in differences.values() for line in lines),
        *([f"Unchanged: {unchanged}."] if unchanged else []),
    ]


def _describe_route_changes(
    core: CoalitionCore, old: VerifiedRecord[Intent], new: VerifiedRecord[Intent]
) -> dict[str, list[str]]:
    """Describe how an export's source and destination differ from those of an earlier intent."""
    before = find_route(core, old.id)
    after = find_route(core, new.id)
    if after is None:
        return {}
    if before is None:
        return {"destination": ["Your node has no source or destination for the earlier request."]}
    pairs = {"source": (before.source, after.source), "destination": (before.destination, after.destination)}
    changes = {
        name: [f"The {name} was previously {words.mark_name(earlier)}."] if earlier != later else []
        for name, (earlier, later) in pairs.items()
    }
    if before.source_rows is not None and before.source_rows != after.source_rows:
        changes["source"].append(f"The number of rows in the source was previously {before.source_rows:,}.")
    return changes


def _extract_comparable_aspects(intent: Intent, inputs: Sequence[DataSummary]) -> dict[str, dict[str, None]]:
    """Extract the properties of an intent that are compared with an earlier intent, such as inputs and columns.

    The result maps each property to an ordered set of names. Each column name is prefixed with its asset.
    """
    groups = intent.classes
    aspects = {
        "writes": (group.asset for group in groups),
        "partitions": (f"{group.asset} {item.partition}" for group in groups for item in group.items),
        "has an external effect for": (group.asset for group in groups if group.external_effect),
        "requests the columns": (f"{group.asset} {name}" for group in groups for name in group.columns),
        "omits the column list for": (group.asset for group in groups if not group.columns),
        "reads": (data.asset for data in inputs if data.asset),
        "reads the columns": (f"{data.asset} {name}" for data in inputs for name, _ in data.columns if name),
        "input versions": map(
            bytes.hex, (*intent.collect_input_ids(), *(c.origin for g in groups for c in g.crossings))
        ),
    }
    return {aspect: dict.fromkeys(names) for aspect, names in aspects.items()}


def _describe_code_changes(core: CoalitionCore, old_intent: Intent, new_intent: Intent) -> list[str]:
    """Describe which source files differ between two intents.

    If an intent has no source digest for an asset, only the digest of its whole project can be compared.
    """
    before = {group.asset: group.source for group in old_intent.classes}
    pairs = {(before[new.asset], new.source): new.asset for new in new_intent.classes if new.asset in before}
    diffs = [
        diff_source_versions(core, asset, old, new) if old and new else None
        for (old, new), asset in pairs.items()
        if (old != new if old and new else old_intent.code.digest != new_intent.code.digest)
    ]
    known_diffs = [diff for diff in diffs if diff is not None]
    files = words.join_items(
        words.mark_name(path) for e in known_diffs for path in (*e["changed"], *e["added"], *e["removed"])
    )
    has_more = len(known_diffs) < len(diffs) or any(diff["more"] for diff in known_diffs)
    if files:
        return [f"The code has changed in {files}{', and in other files' if has_more else ''}."]
    return ["The code has changed, but your node cannot compare the files."] if diffs else []
