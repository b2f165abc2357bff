"""Implements `comity waiting`, which lists everything that is pending and how to unblock it.

The list covers intents, runs that are paused in the orchestrator's queue, code reviews, and copies for partners. If
several intents write the same partitions, the list shows how their inputs differ. The functions run on the node's
worker thread.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache, partial
from itertools import islice
from typing import Any, Final, cast

from comity.attestation.evaluation.step_signers import ONE_ROLE
from comity.attestation.policy.releases import EVERYBODY
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.node.access_checks.copy_status import CopyStatus
from comity.node.client.json_values import reason_to_json
from comity.node.client.responses import VersionReference, WaitingIntent, WaitingNeed, WaitingSummary
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import (
    expand_authority_classes,
    find_invalid_approval_reason,
    get_signing_credential,
    list_intent_approvals,
)
from comity.node.derived_state.cause_display import annotate_causes_with_outcomes
from comity.node.derived_state.code_reviews import (
    ASSETS_LISTED_MAX,
    add_review_details_to_needs,
    can_provide_needed_review,
    find_unreviewed_assets,
)
from comity.node.derived_state.declined_approvals import summarize_partner_intent
from comity.node.derived_state.held_run_lookup import HeldRun, HeldStep, list_held_runs
from comity.node.derived_state.intent_status import (
    SEEN,
    find_own_vote,
    get_intent_status,
    get_strictest_vote_outcome,
    is_intent_open,
    list_departed_owners,
)
from comity.node.derived_state.listing_quotas import select_round_robin
from comity.node.derived_state.query_approvals import list_declined_queries
from comity.node.derived_state.recipient_lists import iter_pending_forwards
from comity.node.derived_state.signer_owners import can_own_people_approve
from comity.node.derived_state.step_responses import build_step_response
from comity.node.messages.coded_reasons import convert_need_to_reason
from comity.node.messages.copy_causes import explain_pending_forward, format_consent_command
from comity.node.messages.reason_text import UNAPPROVED_CODE_REMEDY, format_remedy
from comity.node.messages.trust_commands import format_trust_command
from comity.node.views.approval_scope import build_scope_facts
from comity.node.views.consent_losses import list_version_consent_losses
from comity.node.views.intents_and_decisions import build_intent_summary
from comity.node.views.paging import LISTED_MAX
from comity.node.views.releases import (
    build_deferred_row,
    list_copies_awaiting_approval,
    list_results_awaiting_approval,
)
from comity.protocol.bodies.execution import Attestation, Intent, MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.bodies.outcome import Need, OutcomeKind, merge_reasons
from comity.protocol.decision_inputs.code_reviews import CODE_REVIEW
from comity.protocol.pooling.records import is_site_response_asset
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

INPUTS_LISTED_MAX: Final = 8
"""The maximum number of differing input versions that an entry lists. One is enough to distinguish two intents."""
RESULTS_MAX: Final = 16
"""The maximum number of pending versions that are listed for one asset, taken from its latest partitions. The limit
keeps an asset with many partitions from hiding other requests.
"""


def list_waiting(core: CoalitionCore) -> list[WaitingIntent]:
    """Return everything that is pending, oldest first, with what would unblock each entry.

    The list includes:

    - this node's own intents,
    - partners' intents that await an approval, a code review, or a trust transition from this organization,
    - steps that have no intent yet and whose run is paused in the queue,
    - outputs that were left out of a permit until their code is reviewed,
    - versions that partners will receive as soon as someone approves them, and
    - partners' shared assets that another member can't receive until this organization consents.

    For the last four kinds, the entry's `intent` field is empty.

    If there are more than `LISTED_MAX` entries, each member gets an equal share of the list, and the newest entries are
    kept.
    """
    return truncate_waiting_list(core, collect_all_waiting(core))


def truncate_waiting_list(core: CoalitionCore, summaries: list[WaitingSummary]) -> list[WaitingIntent]:
    """Limit the list of pending entries to `LISTED_MAX`, and sort it oldest first.

    Each member gets an equal share of the list, and the newest entries are kept. If several intents write the same
    partitions, their entries are annotated with the input versions in which they differ.
    """
    rows = sorted(summaries, key=_get_sort_key, reverse=True)
    listed = select_round_robin(rows, lambda row: str(row["member"]), LISTED_MAX)
    return annotate_differing_inputs(core, sorted(listed, key=_get_sort_key))


def collect_all_waiting(core: CoalitionCore) -> list[WaitingSummary]:
    """Return all entries for `comity waiting`, before they are sorted and limited in number.

    The entries are the pending intents, steps of paused runs, code reviews, and copies for partners.
    """
    rows: list[WaitingSummary] = [
        *list_unsubmitted_step_rows(core, list_held_runs(core)),
        *list_copies_awaiting_approval(core),
        *_iter_pending_copy_rows(core),
        *_iter_pending_forward_rows(core),
    ]
    rows += _iter_unreviewed_rows(core)
    for tracked in core.requester.list_active_intents():
        if tracked.status not in UNDECIDED_STATUSES:
            continue
        status = build_step_response(core, tracked.intent.id, restrictions=True)
        row: dict[str, Any] = {
            **build_intent_summary(core, tracked.intent),
            "causes": annotate_causes_with_outcomes(core, status.causes),
            "needs": [_build_need_row(core, need, tracked.intent) for need in status.needs],
            "votes": status.votes,
            "asks": tracked.request_count,
            # Requesting another vote doesn't bring back a member that has left.
            "goes_on_by_itself": all(need.code != "membership" for need in status.needs)
            and (tracked.status != "deferred" or tracked.next_request_at is not None),
        }
        rows.append(cast("WaitingSummary", row))
    for intent, needs in list_partner_approval_requests(core):
        partner_view = summarize_partner_intent(core, intent)
        row = {
            **build_intent_summary(core, intent),
            "causes": partner_view["causes"],
            "needs": [_build_need_row(core, need, intent) for need in needs],
            "votes": partner_view["votes"],
            "asks": 0,
            "goes_on_by_itself": False,
        }
        rows.append(cast("WaitingSummary", row))
    return rows


def _iter_unreviewed_rows(core: CoalitionCore) -> Iterator[WaitingSummary]:
    """Yield a waiting-list row for each intent whose permit omitted some outputs pending a code review."""
    for intent_record in (
        intent for intent in core.pending_approvals.list_own_intents() if not is_intent_open(core, intent)
    ):
        is_recent = core.clock.now() < intent_record.body.expires
        unreviewed = (
            find_unreviewed_assets(core, intent_record)
            if is_recent and get_intent_status(core, intent_record) == "permitted"
            else {}
        )
        if not unreviewed:
            core.pending_approvals.remove_intent(intent_record)
            continue
        row = build_deferred_row(core, intent_record)
        listed_outputs = islice(unreviewed.items(), ASSETS_LISTED_MAX)
        needs = (
            term
            for asset, need in listed_outputs
            for term in add_review_details_to_needs(core, intent_record, [need], asset=asset)
        )
        row["assets"] = [output for output in row["assets"] if output["asset"] in unreviewed]
        row["needs"] = [
            {
                **_build_need_row(core, need, intent_record),
                "message": f"{need.message}. Then run the step again",
            }
            for need in needs
        ]
        yield row


def _iter_pending_copy_rows(core: CoalitionCore) -> Iterator[WaitingSummary]:
    """Yield a waiting-list row for each version that needs a person's approval before it is copied to a partner."""
    results_by_asset: defaultdict[str, dict[str, list[CopyStatus]]] = defaultdict(dict)
    for result in sorted(
        list_results_awaiting_approval(core, RESULTS_MAX + 1),
        key=lambda result: (result.version.header.at, result.version.body.generation),
        reverse=True,
    ):
        results_by_asset[result.version.body.asset].setdefault(result.version.id.hex(), []).append(result)
    for asset, versions in results_by_asset.items():
        more = (
            " (more versions are waiting; see `comity release list`)" if len(versions) > RESULTS_MAX else ""
        )
        for version, results in islice(versions.items(), RESULTS_MAX):
            record = results[0].version
            if (intent := core.record_set.get(record.body.intent, Intent)) is None:
                continue
            body = record.body
            needs: list[WaitingNeed] = []
            for to, name in (
                (result.recipient, name) for result in results for name in result.missing_approvals.approvals
            ):
                whom = "every member" if to == EVERYBODY else to
                text = (
                    f"this version needs approval from the authority class {name} before it is copied to"
                    f" {whom}{more}"
                )
                parameters = {"asset": asset, "member": to, "class": name} | ({"more": "yes"} if more else {})
                if is_site_response_asset(asset):
                    text = (
                        f"the response to a query from {whom} needs approval from the authority class"
                        f" {name}{more}"
                    )
                    parameters["question"] = intent.body.code.digest.hex()
                term = CodedReason("copy_not_approved", dict(parameters), message=text)
                command = f"comity release show {version} --key KEY --credential CREDENTIAL"
                needs.append({**reason_to_json(term), "deed": command})
            yield {
                **build_deferred_row(core, intent),
                "version": version,
                "at": record.header.at,
                "assets": [
                    {
                        "asset": asset,
                        "items": 1,
                        "partitions": [body.partition],
                        "generations": [body.generation],
                    }
                ],
                "needs": needs,
            }


def _iter_pending_forward_rows(core: CoalitionCore) -> Iterator[WaitingSummary]:
    """Yield a waiting-list row for each step of a partner whose shared outputs need this organization's consent."""
    rows: dict[tuple[str, str], WaitingSummary] = {}
    for version, receivers in iter_pending_forwards(core):
        if (intent := core.record_set.get(version.body.intent, Intent)) is None:
            continue
        asset = version.body.asset
        summary = build_deferred_row(core, intent)
        empty: WaitingSummary = {**summary, "at": version.header.at, "assets": []}
        # Notifications identify a row by its run and step.
        row = rows.setdefault((summary["run"], summary["step"]), empty)
        row["assets"] += [output for output in summary["assets"] if output["asset"] == asset]
        for receiver in receivers:
            command = format_consent_command(asset, receiver, core.name)
            losses = list_version_consent_losses(core, [version], receiver)
            cause = explain_pending_forward(
                asset, version.member, receiver, core.identity.member, command, losses
            )
            row["needs"].append({**reason_to_json(cause), "deed": command})
    yield from rows.values()


def _get_sort_key(row: WaitingSummary) -> tuple[int, str, str, str]:
    return row["at"], row["intent"], row["run"], row["step"]


def _build_need_row(core: CoalitionCore, need: CodedReason, intent: AnyRecord) -> WaitingNeed:
    related_records = core.record_set.list_by_subject(intent.id) if need.code == "tier" else ()
    is_measured = any(isinstance(record.body, Attestation) for record in related_records)
    if need.code == "transition" and intent.member != core.identity.member:
        return {**reason_to_json(need), "deed": _format_trust_commands(core, need, intent)}
    tier_remedy = (
        UNAPPROVED_CODE_REMEDY if need.parameters.get("at_least") == 1 else f"comity why {intent.id.hex()}"
    )
    return {
        **reason_to_json(need),
        "deed": tier_remedy if is_measured else format_remedy(need, intent.id.hex()),
    }


def _format_trust_commands(core: CoalitionCore, need: CodedReason, intent: AnyRecord) -> str:
    """Return the commands that allow a lower trust tier for exactly the outputs of a partner's step that need it."""
    vote = find_own_vote(core, intent.id)
    assets = {
        str(cause.parameters.get("asset"))
        for judgement in (vote.body.judgements if vote is not None else ())
        for cause in judgement.outcome.causes
        if cause.code == "trust_slope"
    }
    tier = int(need.parameters["tier"])
    listed = sorted(assets)[:ASSETS_LISTED_MAX]
    return " && ".join(format_trust_command(asset, tier, core.name) for asset in listed)


def annotate_differing_inputs(core: CoalitionCore, rows: list[WaitingSummary]) -> list[WaitingIntent]:
    """Annotate the rows of `comity waiting` to tell apart intents that write the same partitions, and return them.

    Within each such set of intents, a row lists the input versions that its intent reads but that at least one of the
    others doesn't. The row of an agent's query or an export also says what an approval would cover.
    """
    reads: dict[str, frozenset[bytes]] = {}
    intents_by_outputs: defaultdict[frozenset[tuple[str, str]], list[str]] = defaultdict(list)
    for row in rows:
        record = core.record_set.get(bytes.fromhex(row["intent"]), Intent) if row["intent"] else None
        if record is not None:
            reads[row["intent"]] = record.body.collect_input_ids()
            intents_by_outputs[_get_output_partitions(record.body)].append(row["intent"])
    differing_by_intent: dict[str, frozenset[bytes]] = {}
    for intents in intents_by_outputs.values():
        shared = frozenset[bytes].intersection(*(reads[intent] for intent in intents))
        differing_by_intent |= {intent: reads[intent] - shared for intent in intents}
    entries: list[WaitingIntent] = []
    list_declined = cache(partial(list_declined_queries, core))
    for row in rows:
        differing = differing_by_intent.get(row["intent"], frozenset())
        listed_versions = [
            _summarize_version(core, version) for version in sorted(differing)[:INPUTS_LISTED_MAX]
        ]
        entries.append(
            {
                **row,  # type: ignore[typeddict-item]  # `facts` is added below
                "inputs_differ": listed_versions,
                "inputs_differ_more": len(differing) - len(listed_versions),
            }
        )
        record = core.record_set.get(bytes.fromhex(row["intent"]), Intent) if row["intent"] else None
        if record is not None and (facts := build_scope_facts(core, record, list_declined)):
            entries[-1]["facts"] = facts
    return entries


def _get_output_partitions(intent: Intent) -> frozenset[tuple[str, str]]:
    return frozenset((group.asset, item.partition) for group in intent.classes for item in group.items)


def _summarize_version(core: CoalitionCore, version_id: bytes) -> VersionReference:
    """Return a version's ID, asset, partition, and version number (`generation`).

    Only the ID is filled in if this node doesn't have the materialization record.
    """
    version = core.record_set.get(version_id, MaterializationRecord)
    body = version.body if version is not None else None
    return {
        "actuation": version_id.hex(),
        "asset": body.asset if body is not None else "",
        "partition": body.partition if body is not None else "",
        "generation": body.generation if body is not None else 0,
    }


def list_partner_approval_requests(core: CoalitionCore) -> list[tuple[VerifiedRecord[Intent], list[Any]]]:
    """Return the partners' intents that await an approval, a code review, or a transition from this organization.

    An intent qualifies if this organization's own vote deferred it. Each intent is paired with the requirements
    that this organization can meet.

    An intent is left out if:

    - it has been decided or is no longer active,
    - this organization or the requesting organization has left the coalition, or
    - it needs the consent of an organization that has left the coalition.

    An approval is left out if someone in this organization has already given it, or if it requires an authority class
    that this organization may not issue.
    """
    requests: list[tuple[VerifiedRecord[Intent], list[Any]]] = []
    now = core.clock.now()
    members = core.record_set.epoch.members
    for record in core.pending_approvals:
        if (
            not has_body_type(record, Intent)
            or now >= record.body.expires
            or get_intent_status(core, record) != SEEN
        ):
            core.pending_approvals.remove_intent(record)
            continue
        if not {record.member, core.identity.member} <= members.keys():
            continue
        vote = find_own_vote(core, record.id)
        if (
            vote is None
            or get_strictest_vote_outcome(vote) != str(OutcomeKind.DEFER)
            or list_departed_owners(core, vote)
        ):
            continue
        # A person who has two of the required classes fills only one, so their approval doesn't end the request.
        causes = (cause for judgement in vote.body.judgements for cause in judgement.outcome.causes)
        needs_second_person = any(cause.parameters.get("reason") == ONE_ROLE for cause in causes)
        approved = frozenset[str]() if needs_second_person else get_approved_classes(core, record)
        needs = [
            need
            for need in merge_reasons(*(judgement.outcome.needs for judgement in vote.body.judgements))
            if _can_local_approvers_meet(core, record, need, approved)
        ]
        if needs:
            requests.append(
                (record, add_review_details_to_needs(core, record, map(convert_need_to_reason, needs)))
            )
    return requests


def _can_local_approvers_meet(
    core: CoalitionCore, intent: VerifiedRecord[Intent], need: Need, approved: frozenset[str]
) -> bool:
    """Check whether someone in this organization can meet a deferred step's requirement by signing a record."""
    name = str(need.parameters.get("class"))
    own_member = core.identity.member
    if need.code == "transition":
        return need.parameters.get("member") == own_member
    if need.code != CODE_REVIEW:
        is_missing = need.code == "approval" and name not in approved
        return is_missing and _may_issue(core, name) and can_own_people_approve(core, intent)
    if "member" in need.parameters:
        return need.parameters["member"] == own_member
    # An owner has to learn of the request before it has issued a credential to any reviewer.
    if ("class" not in need.parameters or _may_issue(core, name)) and _owns_input(core, intent):
        return True
    credentials = (
        record for record in core.record_set.list_by_type(Credential) if record.member == own_member
    )
    return any(
        can_provide_needed_review(core, intent, record.id)
        for record in credentials
        if "approve" in record.body.actions
    )


def _owns_input(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    inputs = core.record_set.get_all(intent.body.collect_input_ids(), MaterializationRecord)
    states = (version.header.governance for version in inputs)
    return any(state is not None and core.identity.member in state.owners for state in states)


def _may_issue(core: CoalitionCore, authority_class: str) -> bool:
    governance = core.record_set.get_governance()
    return any(
        (not entry.issuers or core.identity.member in entry.issuers)
        and authority_class in expand_authority_classes(core, (entry.name,))
        for entry in (governance.taxonomy.classes if governance is not None else ())
    )


def get_approved_classes(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> frozenset[str]:
    """Return the authority classes under which people in this organization have approved an intent.

    The result includes the broader classes that those classes belong to.
    """
    classes = {
        name
        for record in list_intent_approvals(core, intent)
        if record.member == core.identity.member and not find_invalid_approval_reason(core, record, intent)
        for name in getattr(get_signing_credential(core, record), "classes", ())
    }
    return expand_authority_classes(core, classes)


def list_unsubmitted_step_rows(core: CoalitionCore, runs: Iterable[HeldRun]) -> list[WaitingSummary]:
    """Return a `comity waiting` row for each step that has no intent yet, with what blocks the step.

    The steps come from `runs`, which are the runs that are paused in the orchestrator's queue.
    """
    return [
        _build_unsubmitted_step_row(core, run, step) for run in runs for step in run.steps if not step.intent
    ]


def _build_unsubmitted_step_row(core: CoalitionCore, run: HeldRun, step: HeldStep) -> WaitingSummary:
    return {
        "intent": "",
        "member": core.identity.member,
        "at": run.since,
        "realm": step.realm,
        "standing": "unasked",
        "has_started": False,
        "own_vote": "",
        "requester": "",
        "purpose": step.purpose or run.purpose,
        "run": run.run,
        "step": step.step,
        "job": run.job,
        # The generation isn't known until the step's intent is submitted.
        "assets": [
            {
                "asset": output["asset"],
                "items": output["items"],
                "partitions": output["partitions"],
                "generations": [],
            }
            for output in step.assets
        ],
        "causes": annotate_causes_with_outcomes(core, step.causes),
        "needs": [{**reason_to_json(cause), "deed": format_remedy(cause, "")} for cause in step.causes],
        "votes": {},
        "asks": 0,
        "goes_on_by_itself": True,
    }
