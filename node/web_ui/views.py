"""Builds the web UI's data for waiting and decided intents, explanations, and the coalition selector.

The data consists of the local API's views, extended with the meaning of each reason code. These functions run on the
node's worker thread.
"""

from __future__ import annotations

import base64
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias, cast

from comity.attestation.state_machines.pooling import get_current_pool_tables
from comity.attestation.state_machines.releases import get_version_approver_classes
from comity.node.client.coalition_choice import get_coalition_label
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.epoch_proposals import list_proposals
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import (
    check_approval_eligibility,
    find_credentials_for_key,
    list_approval_eligibility,
)
from comity.node.derived_state.code_reviews import can_provide_needed_review
from comity.node.derived_state.declined_approvals import get_required_approval_classes
from comity.node.derived_state.held_run_signers import find_signable_held_run
from comity.node.derived_state.intent_status import find_latest_decision, summarize_intent_inputs
from comity.node.derived_state.stopped_steps import list_permit_stops
from comity.node.messages.catalog import load_catalog
from comity.node.messages.commands import COMMANDS_NEEDING_COALITION
from comity.node.messages.escaping import quote_for_shell
from comity.node.views import intents_and_decisions, waiting_list
from comity.node.views.invalidated_versions import describe_invalidated_version, list_own_invalidated_versions
from comity.node.views.paging import list_recent_records
from comity.node.views.request_facts import build_request_facts
from comity.node.views.why import build_why_response
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.code_reviews import CODE_REVIEW
from comity.protocol.serialization.verified import (
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
    is_decision,
)

Json: TypeAlias = Any

DECIDED_MAX: Final = 50
"""Maximum number of decisions in the web UI's list, which is about as many as a person will browse."""
INPUTS_MAX: Final = 8
"""Number of inputs to look up for each row of a list. A list has up to 200 rows, and each input must be verified."""
INVALID_VERSIONS_MAX: Final = 20
"""Number of this organization's most recent invalid versions to show next to the waiting intents. The metrics count
more.
"""
_FAMILIES: Final = frozenset({"cause", "need", "obligation", "decline", "node", "bridge"})
"""The families of reason codes that the web UI shows."""


def build_waiting_view(core: CoalitionCore, public_key: str) -> Json:
    """Return the web UI's list of everything that is waiting, in all of the node's coalitions.

    The response includes the total number of waiting items (`count`) and the meaning of each reason code.

    If an intent needs an approval, its row says whether the current user should act. The user should act if their
    approval would help and they haven't declined. The row also says whether the user can sign a launch ticket for the
    waiting run.

    The response has two more lists, which cover only the coalition that is being displayed:

    - the open proposals for a new epoch, and
    - this organization's invalid versions that no newer version has replaced.

    Args:
        public_key: The current user's public key, or an empty string if the browser has none.

    Raises:
        `RequestRefusedError`: `form_invalid`.
    """
    rows = list[Json]()
    count = 0
    seen_keys = set[str]()
    for coalition in dict.fromkeys((core, *core.coalitions.list_active_cores())):
        # Held runs and a version's pending copies can appear in several coalitions, so list them only once.
        new = [
            row
            for row in waiting_list.collect_all_waiting(coalition)
            if row["intent"] or _get_deduplication_key(row) not in seen_keys
        ]
        seen_keys |= {_get_deduplication_key(row) for row in new if not row["intent"]}
        count += len(new)
        coalition_fields = {
            "coalition": coalition.name if core.coalitions.has_multiple else "",
            "elsewhere": coalition is not core,
        }
        rows += [
            row | coalition_fields
            for row in _add_user_actions(
                coalition, waiting_list.truncate_waiting_list(coalition, new), public_key
            )
        ]
    proposed = [proposal for proposal in list_proposals(core) if proposal["state"] in ("signing", "ballot")]
    view = {"rows": rows, "count": count, "proposals": proposed, "codes": describe_codes(rows)}
    return (
        view
        | _list_invalid_versions(core)
        | _get_member_and_time(core)
        | {"has_tables": bool(get_current_pool_tables(core.record_set))}
    )


def _get_deduplication_key(row: Json) -> str:
    return str((row["run"], row["step"], row["assets"], row["needs"]))


def _add_user_actions(core: CoalitionCore, rows: list[Any], public_key: str) -> list[Json]:
    """Annotate one coalition's waiting rows with what the user with `public_key` can approve, review, or sign."""
    credentials = find_credentials_for_key(core, public_key) if public_key else []
    people = {credential.body.subject for credential in credentials}
    governance = core.record_set.get_governance()
    now = core.clock.now()
    for row in rows:
        version = core.record_set.get(bytes.fromhex(row.get("version", "")), MaterializationRecord)
        if version is not None and governance is not None:
            user_classes = set[str]()
            for credential in credentials:
                user_classes.update(
                    get_version_approver_classes(core.record_set, governance, credential.id, version, now)
                )
            row["may"] = any(need["parameters"]["class"] in user_classes for need in row["needs"])
        record = core.record_set.get(bytes.fromhex(row["intent"]), Intent)
        if record is None:
            continue
        row.update(_get_requester_kind(core, record.body), reads=_list_input_data_classes(core, record.body))
        required_classes = get_required_approval_classes(row["needs"])
        if public_key and required_classes:
            is_entitled, row["why"] = check_approval_eligibility(core, record, credentials, required_classes)
            row["may"] = is_entitled and not _has_declined(people, row)
        if any(need["code"] == CODE_REVIEW for need in row["needs"]):
            row["reviews"] = any(
                can_provide_needed_review(core, record, credential.id) for credential in credentials
            )
        ticket: Json = find_signable_held_run(core, record, row["needs"], public_key)
        row["signs"] = ticket is not None and any(not signer["why"] for signer in ticket["signers"])
    return rows


def _has_declined(people: Container[str], row: Json) -> bool:
    return any(
        cause["code"] == "approval_declined" and cause["parameters"]["subject"] in people
        for cause in row["causes"]
    )


def _list_input_data_classes(core: CoalitionCore, intent: Intent) -> list[str]:
    """Return the data classes of an intent's first `INPUTS_MAX` inputs and of its cross-coalition inputs."""
    inputs = summarize_intent_inputs(core, intent, INPUTS_MAX).values()
    input_classes = (name for row in inputs for name in row.get("data_classes", ()))
    crossings = (crossing for group in intent.classes for crossing in group.crossings)
    return sorted({*input_classes, *(name for crossing in crossings for name in crossing.state.data_classes)})


def _get_requester_kind(core: CoalitionCore, intent: Intent) -> Json:
    """Return the `requester_kind` field, which says whether a person, an agent, or automation made the request.

    The value comes from the intent's credential, and is empty if this node doesn't have that credential.
    """
    credential = core.record_set.get(intent.credential, Credential)
    if credential is None or credential.body.subject != intent.requester:
        return {"requester_kind": ""}
    return {"requester_kind": credential.body.subject_kind}


def _list_invalid_versions(core: CoalitionCore) -> dict[str, Any]:
    newest = [version.actuation for version in list_own_invalidated_versions(core) if version.newest]
    records = (core.record_set.get(actuation) for actuation in newest[:INVALID_VERSIONS_MAX])
    explained = (describe_invalidated_version(core, record) for record in records if record is not None)
    rows = [row for row in explained if row is not None]
    return {"wrong": rows, "wrong_more": max(0, len(newest) - INVALID_VERSIONS_MAX)}


def _describe_permit_use(core: CoalitionCore, decision: str) -> Json:
    """Return the stops that a step reported under a permit, and whether its intent has a later decision."""
    if (permit := core.record_set.get(bytes.fromhex(decision), Permit)) is None:
        return {"stopped": [], "is_replaced": False}
    intent = core.record_set.get(permit.body.intent, Intent)
    latest = find_latest_decision(core, intent) if intent is not None else None
    return {
        "stopped": sorted({stop.status for stop in list_permit_stops(core, permit)}),
        "is_replaced": latest is not None and latest.id != permit.id,
    }


def build_decided_view(core: CoalitionCore) -> Json:
    """Return the most recent decisions, and whether there are older ones."""
    # Each member gets a fair share of the rows, so fetching one extra row wouldn't simply add the oldest.
    older = len(list_recent_records(core, ("permit", "refusal"), DECIDED_MAX + 1)) > DECIDED_MAX
    return {
        "rows": [
            {**row, **_describe_permit_use(core, row["decision"])}
            for row in intents_and_decisions.list_recent_decisions(core, DECIDED_MAX)
        ],
        "older": older,
    } | _get_member_and_time(core)


def _iter_intent_stops(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> Iterator[Json]:
    for permit in filter_by_body_type(Permit, core.record_set.list_by_subject(intent.id)):
        for stop in list_permit_stops(core, permit) if permit.member == intent.member else ():
            assets = {group.asset for index, group in enumerate(intent.body.classes) if index in stop.outputs}
            yield {"status": stop.status, "codes": stop.causes, "assets": sorted(assets)}


def build_explanation_view(core: CoalitionCore, name: str) -> Json:
    """Explain a run, an asset, or any record ID for the web UI, as `comity why` does.

    Raises:
        `RequestRefusedError`: for the same reasons as `build_why_response`.
    """
    explanation = build_why_response(core, name)
    for request in cast("list[Any]", explanation["intents"]):
        intent_record = core.record_set.get(bytes.fromhex(request["intent"]["intent"]), Intent)
        request["intent"] |= (
            _get_requester_kind(core, intent_record.body) if intent_record is not None else {}
        )
        request["stops"] = list(_iter_intent_stops(core, intent_record)) if intent_record is not None else []
    return explanation | {"codes": describe_codes(explanation)} | _get_member_and_time(core)


def find_missing_votes(core: CoalitionCore, name: str) -> tuple[bytes, ...]:
    """Return the IDs of a decision's votes that this node doesn't have.

    `name` is the hex ID of a decision, or of an intent, in which case the intent's latest decision is used.
    """
    try:
        record = core.record_set.get(bytes.fromhex(name))
    except ValueError:
        return ()
    if has_body_type(record, Intent):
        record = find_latest_decision(core, record)
    if not is_decision(record):
        return ()
    stored_votes = core.store.find_existing_ids(record.body.votes)
    return tuple(vote for vote in record.body.votes if vote not in stored_votes)


def build_intent_view(core: CoalitionCore, intent_id: bytes, public_key: str) -> Json:
    """Return the details of one intent for a user who may approve it.

    The response contains the signed record, everything else that the node knows about the intent, and whether an
    approval with the user's key would help.

    Args:
        public_key: The user's public key, or an empty string if the browser has none.

    Raises:
        `RequestRefusedError`: `not_found` or `form_invalid`.
    """
    view = intents_and_decisions.build_intent_details(core, intent_id)
    intent_record = core.record_set.get(intent_id, Intent)
    if intent_record is None:
        raise RequestRefusedError(
            "not_found", f"This node has no intent with the ID {intent_id.hex()[:16]}.", 404
        )
    # Withdrawn and expired approvals are needed again, even before the members vote again.
    lapsed = (row for row in view["approvals"] if row["state"] in ("withdrawn", "expired"))
    required_classes = get_required_approval_classes(view.get("needs", ())).union(
        *(row["classes"] for row in lapsed)
    )
    details: dict[str, Any] = {
        "record": base64.b64encode(intent_record.record.to_bytes()).decode(),
        "facts": build_request_facts(core, intent_id),
        "wanted": sorted(required_classes),
        "entitlements": list_approval_eligibility(core, intent_record, public_key, required_classes)
        if public_key
        else [],
        "signing": find_signable_held_run(core, intent_record, view.get("needs", ()), public_key),
        "codes": describe_codes(view),
    }
    return view | _get_requester_kind(core, intent_record.body) | details | _get_member_and_time(core)


def _get_member_and_time(core: CoalitionCore) -> dict[str, Any]:
    return {"member": core.identity.member, "now": core.clock.now()}


def describe_codes(value: Any) -> dict[str, Json]:
    """Return the documentation for each built-in reason code that appears in a web UI response.

    The same code can be used in several roles, for example as a cause and as an obligation. Each code is therefore
    mapped to a list with one entry per role, and the entry's `family` field specifies the role.
    """
    codes = {code for code in _iter_codes(value) if code in load_catalog()}
    return {
        code: [
            {
                "family": entry.family,
                "effect": entry.effect,
                "meaning": entry.meaning,
                "who": entry.who,
                "how": entry.how,
                "commands": list(entry.commands),
            }
            for entry in load_catalog()[code]
            if entry.family in _FAMILIES
        ]
        for code in sorted(codes)
    }


def _iter_codes(value: Any) -> Iterable[str]:
    """Yield every reason code that appears anywhere in a web UI response.

    The codes come from causes, unmet requirements, obligations, stopped steps, and members that declined to vote.
    """
    if isinstance(value, Mapping):
        fields = cast("Mapping[str, Any]", value)
        if isinstance(fields.get("code"), str):
            yield fields["code"]
        if isinstance(fields.get("codes"), list):
            yield from fields["codes"]
        if isinstance(fields.get("votes"), Mapping):
            yield from (vote for vote in fields["votes"].values() if isinstance(vote, str))
        for part in fields.values():
            yield from _iter_codes(part)
    elif isinstance(value, list | tuple):
        for part in cast("list[Any]", value):
            yield from _iter_codes(part)


def list_other_coalitions_with_credential(core: CoalitionCore, public_key: str) -> Json:
    """Return the node's other coalitions in which a key has a credential."""
    others = (
        other
        for other in core.coalitions.list_other_cores(core)
        if find_credentials_for_key(other, public_key)
    )
    return [{"name": other.name, "coalition": other.coalition.hex()} for other in others]


def list_coalition_choices(core: CoalitionCore) -> Json:
    """Return the entries for the coalition selector, each with its number of waiting items.

    The list is empty if the node has only one coalition. In each entry, `option` is the value to pass to `--coalition`,
    and `commands` lists the commands that need that option.
    """
    memberships = [other.coalitions.summarize_membership(other) for other in core.coalitions]
    return [
        {
            "name": other.name,
            "coalition": other.coalition.hex(),
            "option": quote_for_shell(
                get_coalition_label(other.coalitions.summarize_membership(other), memberships)
            ),
            "commands": sorted(COMMANDS_NEEDING_COALITION),
            "shown": other is core,
            "waiting": len(waiting_list.collect_all_waiting(other)),
        }
        for other in (core.coalitions if core.coalitions.has_multiple else ())
    ]
