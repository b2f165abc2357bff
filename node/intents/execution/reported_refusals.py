"""Stores reported step refusals, step failures, and blocked copies for `comity why`.

Their messages could quote data, so the node keeps only the most recent ones, in memory. If a step failed
after reading restricted data, the stored message says what the policy withheld.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from comity.attestation.evaluation.claims import collect_outcome_causes, find_permitted_partition
from comity.node.client.problems import GAVE_UP_WAITING, parse_hex_id
from comity.node.client.step_schemas import InputRead, RefusalRequest, RefusalResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.step_responses import is_copy_refusal
from comity.node.derived_state.stopped_steps import Stage
from comity.node.intents.execution.stop_list import note_stopped_step
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.messages.reason_text import describe_cause_with_columns
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import Cause, OutcomeKind
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

TEXT_LENGTH_MAX: Final = 2_000
"""Maximum number of characters in a message or a name."""
NAMES_MAX: Final = 64
"""Maximum number of assets, and of cause codes, in one refusal."""
BLOCKED_PARTITIONS_MAX: Final = 16_384
"""Maximum number of partitions whose blocked recipients are remembered. This is more than one step writes."""


def remember_refusal_in_coalitions(
    core: CoalitionCore, request: RefusalRequest, since: int | None = None
) -> RefusalResponse:
    """Store a reported refusal in each of the node's coalitions by calling `remember_refusal`.

    A refusal to copy an asset to a partner is stored only where an approval could help. Those are the coalitions that
    have both release rules and versions of the asset. If no coalition has both, the refusal is stored in all of them.
    """
    if not request.inputs:
        stage: Stage = "copy" if is_copy_refusal(request) else "check"
        if GAVE_UP_WAITING in request.codes:
            stage = "wait"
        note_stopped_step(core, stage, request.run, request.step, request.assets, request.codes)
    candidates = core.coalitions.list_active_cores() if is_copy_refusal(request) else ()
    releasing = [coalition for coalition in candidates if _has_releases(coalition, request)]
    responses = [remember_refusal(coalition, request, since) for coalition in releasing or core.coalitions]
    return RefusalResponse(
        responses[0].at,
        list(dict.fromkeys(message for response in responses for message in response.withheld)),
    )


def _has_releases(core: CoalitionCore, request: RefusalRequest) -> bool:
    if not request.assets:
        return False
    if not any(bundle.policy.releases for bundle in core.policies):
        return False
    return bool(core.store.list_versions(core.coalition, resolve_asset_id(core, request.assets[0]), 0, 1))


def remember_refusal(
    core: CoalitionCore, request: RefusalRequest, since: int | None = None
) -> RefusalResponse:
    """Keep a truncated copy of a step's reported refusal in memory, dropping the oldest if there are too many.

    The same request can also report that a step failed, in which case `request.inputs` lists the step's inputs. A
    failure is stored only if the policy withheld data from one of those inputs. The response then says what was
    withheld.

    Args:
        since: Pass a time if the request may be a retry. The refusal isn't stored again if an identical one was stored
            at or after this time.
    """
    now = core.clock.now()
    if request.inputs:
        messages = (_describe_withheld_data(core, input_read) for input_read in request.inputs[:NAMES_MAX])
        withheld = [description for description in messages if description]
        if withheld:
            message = f"{request.message[:TEXT_LENGTH_MAX].removesuffix('.')}. {'. '.join(withheld)}"
            remember_refusal(core, replace(request, message=message, inputs=[]), since)
        return RefusalResponse(now, withheld)
    truncated = replace(
        request,
        run=request.run[:TEXT_LENGTH_MAX],
        step=request.step[:TEXT_LENGTH_MAX],
        assets=[resolve_asset_id(core, asset[:TEXT_LENGTH_MAX]) for asset in request.assets[:NAMES_MAX]],
        message=request.message[:TEXT_LENGTH_MAX],
        codes=[code[:TEXT_LENGTH_MAX] for code in request.codes[:NAMES_MAX]],
    )
    if since is not None:
        for at, stored in core.refusals:
            if at >= since and stored == truncated:
                return RefusalResponse(at)
    core.refusals.append((now, truncated))
    return RefusalResponse(now)


def _describe_withheld_data(core: CoalitionCore, input_read: InputRead) -> str:
    """Describe the columns and rows that were withheld from an input version, and the rules responsible.

    Return an empty string if nothing was withheld.
    """
    version = core.record_set.get(parse_hex_id(input_read.actuation, "actuation"), MaterializationRecord)
    if version is None:
        return ""
    body = version.body
    permitted = find_permitted_partition(body, core.record_set.get)
    causes: tuple[Cause, ...] = ()
    columns: set[str] = set()
    if permitted is not None and permitted.claim.mode is OutcomeKind.RESTRICT:
        causes = collect_outcome_causes(permitted.get_vote_outcomes(core.record_set.get).values())
        columns = set(map(unescape_column_name, permitted.list_withheld_columns(core.record_set.get)))
    reasons = [
        describe_cause_with_columns(convert_cause_to_reason(cause, core.get_rule_explanations()))
        for cause in causes
    ]
    undeclared = sorted(set(input_read.columns) - columns)
    if undeclared:
        reasons.append(f"neither the asset definition nor a policy lists {', '.join(undeclared)}")
    if not reasons:
        return ""
    label = format_local_asset_name(core, body.asset) + (f"@{body.partition}" if body.partition else "")
    listed = ", ".join(sorted({*columns, *undeclared}))
    loss_text = f"is missing the columns {listed}" if listed else "may be missing rows"
    return f"{label} {loss_text}: {'; '.join(reasons)}"


def remember_blocked_recipient(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord], recipient: str
) -> None:
    """Remember that a partner was denied a copy of a version, or the version's decryption key.

    This is how the node knows which partners are waiting. It has no other way to find out, because the list of intended
    recipients is known only to the store that publishes the asset.
    """
    blocked_recipients = core.coalitions.refused_recipients
    blocked_recipients.setdefault((version.body.asset, version.body.partition), set()).add(recipient)
    if len(blocked_recipients) > BLOCKED_PARTITIONS_MAX:
        del blocked_recipients[next(iter(blocked_recipients))]


def clear_blocked_recipients(core: CoalitionCore, asset: str, recipients: set[str]) -> None:
    """Forget that the given members were denied an asset.

    After a share is stopped, its recipients are no longer due a copy.
    """
    for (blocked_asset, _), members in core.coalitions.refused_recipients.items():
        if blocked_asset == asset:
            members.difference_update(recipients)


def clear_copy_refusals(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord], recipient: str
) -> None:
    """Note that a partner is no longer blocked from receiving a copy of an asset.

    If this was the last blocked partner, the node also removes the entries about copying the asset from its list of
    recent refusals.
    """
    waiting = core.coalitions.refused_recipients.get((version.body.asset, version.body.partition), set())
    waiting.discard(recipient)
    if waiting:
        return
    for coalition in core.coalitions:
        remaining = [
            (at, request)
            for at, request in coalition.refusals
            if version.body.asset not in request.assets or not is_copy_refusal(request)
        ]
        coalition.refusals.clear()
        coalition.refusals.extend(remaining)
