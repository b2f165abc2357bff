"""`comity waiting`: collects the intents, held runs, reviews and copies that wait, each with what would help.

An entry also says how it differs from similar entries. Functions of the core.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final, cast

from comity.attestation.policy.releases import EVERYBODY
from comity.attestation.state_machines.tracked_intent import UNDECIDED
from comity.node.access_checks.copy_status import CopyStatus
from comity.node.client.json_values import plain_term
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
    ASSETS_TOLD_MAX,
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
from comity.node.derived_state.step_responses import build_step_response
from comity.node.messages.coded_reasons import convert_need_to_reason
from comity.node.messages.reason_text import TO_RECOGNISE, format_remedy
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
"""The number of input versions that an answer names for such a difference. One is enough to tell intents apart."""
RESULTS_MAX: Final = 16
"""Waiting versions of one asset that are listed, of its last partitions. Many partitions then hide no request."""


def list_waiting(core: CoalitionCore) -> list[WaitingIntent]:
    """Everything that waits, with what would help. The oldest entry comes first.

    The list has this node's own intents, and those of partners that wait for an approval by this organization's
    people. It also has steps of held runs that have no intent yet, outputs that a permit has left out for a review, and
    results that partners get as soon as somebody agrees. Their `intent` is empty. If there are more than `LISTED_MAX`
    entries, each member gets an equal share, and the newest entries stay.
    """
    return truncate_waiting_list(core, collect_all_waiting(core))


def truncate_waiting_list(core: CoalitionCore, summaries: list[WaitingSummary]) -> list[WaitingIntent]:
    """The entries of `everything` that `waiting` lists."""
    rows = sorted(summaries, key=_get_sort_key, reverse=True)
    listed = select_round_robin(rows, lambda row: str(row["member"]), LISTED_MAX)
    return annotate_differing_inputs(core, sorted(listed, key=_get_sort_key))


def collect_all_waiting(core: CoalitionCore) -> list[WaitingSummary]:
    """Every entry of `waiting`, in no order."""
    rows: list[WaitingSummary] = [
        *list_unsubmitted_step_rows(core, list_held_runs(core)),
        *list_copies_awaiting_approval(core),
        *_iter_pending_copy_rows(core),
    ]
    rows += _iter_unreviewed_rows(core)
    for tracked in core.requester.list_active_intents():
        if tracked.standing not in UNDECIDED:
            continue
        standing = build_step_response(core, tracked.intent.id, restrictions=True)
        row: dict[str, Any] = {
            **build_intent_summary(core, tracked.intent),
            "causes": annotate_causes_with_outcomes(core, standing.causes),
            "needs": [_build_need_row(core, need, tracked.intent) for need in standing.needs],
            "votes": standing.votes,
            "asks": tracked.asks,
            # Asking again does not bring back a member that has left.
            "goes_on_by_itself": all(need.code != "membership" for need in standing.needs)
            and (tracked.standing != "deferred" or tracked.ask_next is not None),
        }
        rows.append(cast("WaitingSummary", row))
    for asked, needs in list_partner_approval_requests(core):
        known = summarize_partner_intent(core, asked)
        row = {
            **build_intent_summary(core, asked),
            "causes": known["causes"],
            "needs": [_build_need_row(core, need, asked) for need in needs],
            "votes": known["votes"],
            "asks": 0,
            "goes_on_by_itself": False,
        }
        rows.append(cast("WaitingSummary", row))
    return rows


def _iter_unreviewed_rows(core: CoalitionCore) -> Iterator[WaitingSummary]:
    """The outputs that permits have left out for a review, in rows like those of waiting intents."""
    for asked in (
        intent for intent in core.pending_approvals.list_own_intents() if not is_intent_open(core, intent)
    ):
        is_recent = core.clock.now() < asked.body.expires
        left = (
            find_unreviewed_assets(core, asked)
            if is_recent and get_intent_status(core, asked) == "permitted"
            else {}
        )
        if not left:
            core.pending_approvals.remove_intent(asked)
            continue
        row, named = build_deferred_row(core, asked), islice(left.items(), ASSETS_TOLD_MAX)
        needs = (
            term
            for asset, need in named
            for term in add_review_details_to_needs(core, asked, [need], asset=asset)
        )
        row["assets"] = [output for output in row["assets"] if output["asset"] in left]
        row["needs"] = [
            {**_build_need_row(core, need, asked), "message": f"{need.message}. Then run the step again"}
            for need in needs
        ]
        yield row


def _iter_pending_copy_rows(core: CoalitionCore) -> Iterator[WaitingSummary]:
    """The versions whose copies wait for a person's approval, in rows like those of waiting intents."""
    of_asset: defaultdict[str, dict[str, list[CopyStatus]]] = defaultdict(dict)
    for result in sorted(
        list_results_awaiting_approval(core, RESULTS_MAX + 1),
        key=lambda result: (result.made.header.at, result.made.body.generation),
        reverse=True,
    ):
        of_asset[result.made.body.asset].setdefault(result.made.id.hex(), []).append(result)
    for asset, versions in of_asset.items():
        more = (
            " (more versions are waiting; see `comity release list`)" if len(versions) > RESULTS_MAX else ""
        )
        for version, results in islice(versions.items(), RESULTS_MAX):
            record = results[0].made
            if (asked := core.holdings.get(record.body.intent, Intent)) is None:
                continue
            slot = record.body
            needs: list[WaitingNeed] = []
            for to, name in ((result.to, name) for result in results for name in result.lacks.approvals):
                whom = "every member" if to == EVERYBODY else to
                text = (
                    f"this version needs approval from the authority class {name} before it is copied to"
                    f" {whom}{more}"
                )
                about = {"asset": asset, "member": to, "class": name} | ({"more": "yes"} if more else {})
                if is_site_response_asset(asset):
                    text = (
                        f"the response to a query from {whom} needs approval from the authority class"
                        f" {name}{more}"
                    )
                    about["question"] = asked.body.code.digest.hex()
                term = CodedReason("copy_not_approved", dict(about), message=text)
                deed = f"comity release show {version} --key KEY --credential CREDENTIAL"
                needs.append({**plain_term(term), "deed": deed})
            yield {
                **build_deferred_row(core, asked),
                "version": version,
                "at": record.header.at,
                "assets": [
                    {
                        "asset": asset,
                        "items": 1,
                        "partitions": [slot.partition],
                        "generations": [slot.generation],
                    }
                ],
                "needs": needs,
            }


def _get_sort_key(row: WaitingSummary) -> tuple[int, str, str, str]:
    return row["at"], row["intent"], row["run"], row["step"]


def _build_need_row(core: CoalitionCore, need: CodedReason, asked: AnyRecord) -> WaitingNeed:
    about = core.holdings.list_by_subject(asked.id) if need.code == "tier" else ()
    is_measured = any(isinstance(record.body, Attestation) for record in about)
    higher = TO_RECOGNISE if need.parameters.get("at_least") == 1 else f"comity why {asked.id.hex()}"
    return {**plain_term(need), "deed": higher if is_measured else format_remedy(need, asked.id.hex())}


def annotate_differing_inputs(core: CoalitionCore, rows: list[WaitingSummary]) -> list[WaitingIntent]:
    """The rows, each with the input versions that only some rows for the same partitions read."""
    reads: dict[str, frozenset[bytes]] = {}
    same: defaultdict[frozenset[tuple[str, str]], list[str]] = defaultdict(list)
    for row in rows:
        record = core.holdings.get(bytes.fromhex(row["intent"]), Intent) if row["intent"] else None
        if record is not None:
            reads[row["intent"]] = record.body.collect_input_ids()
            same[_get_output_partitions(record.body)].append(row["intent"])
    apart: dict[str, frozenset[bytes]] = {}
    for intents in same.values():
        shared = frozenset[bytes].intersection(*(reads[intent] for intent in intents))
        apart |= {intent: reads[intent] - shared for intent in intents}
    entries: list[WaitingIntent] = []
    for row in rows:
        differing = apart.get(row["intent"], frozenset())
        named = [_summarize_version(core, version) for version in sorted(differing)[:INPUTS_LISTED_MAX]]
        entries.append({**row, "inputs_differ": named, "inputs_differ_more": len(differing) - len(named)})
    return entries


def _get_output_partitions(intent: Intent) -> frozenset[tuple[str, str]]:
    return frozenset((group.asset, item.partition) for group in intent.classes for item in group.items)


def _summarize_version(core: CoalitionCore, actuation: bytes) -> VersionReference:
    """A version in short. It has no name if this node does not hold the actuation."""
    version = core.holdings.get(actuation, MaterializationRecord)
    body = version.body if version is not None else None
    return {
        "actuation": actuation.hex(),
        "asset": body.asset if body is not None else "",
        "partition": body.partition if body is not None else "",
        "generation": body.generation if body is not None else 0,
    }


def list_partner_approval_requests(core: CoalitionCore) -> list[tuple[VerifiedRecord[Intent], list[Any]]]:
    """Partners' intents that wait for an approval or a review by this organization's people, with those needs.

    These are intents that this organization's own vote deferred. The list leaves out:

    - intents that are decided or over,
    - intents of organizations that have left the coalition, and all intents if this one has left it,
    - intents that need the consent of an organization that has left the coalition,
    - authority classes that this organization may not issue,
    - approvals that one of its people has already given.
    """
    wanted: list[tuple[VerifiedRecord[Intent], list[Any]]] = []
    now, members = core.clock.now(), core.holdings.epoch.members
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
        approved = get_approved_classes(core, record)
        needs = [
            need
            for need in merge_reasons(*(judgement.outcome.needs for judgement in vote.body.judgements))
            if _can_local_approvers_meet(core, record, need, approved)
        ]
        if needs:
            wanted.append(
                (record, add_review_details_to_needs(core, record, map(convert_need_to_reason, needs)))
            )
    return wanted


def _can_local_approvers_meet(
    core: CoalitionCore, intent: VerifiedRecord[Intent], need: Need, approved: frozenset[str]
) -> bool:
    """Whether this organization's people can meet a need, by an approval or by a review of the code."""
    name, own = str(need.parameters.get("class")), core.identity.member
    if need.code != CODE_REVIEW:
        return need.code == "approval" and name not in approved and _may_issue(core, name)
    if "member" in need.parameters:
        return need.parameters["member"] == own
    held = (record for record in core.holdings.list_by_type(Credential) if record.member == own)
    return any(
        can_provide_needed_review(core, intent, record.id)
        for record in held
        if "approve" in record.body.actions
    )


def _may_issue(core: CoalitionCore, authority_class: str) -> bool:
    governance = core.holdings.get_governance()
    return any(
        (not entry.issuers or core.identity.member in entry.issuers)
        and authority_class in expand_authority_classes(core, (entry.name,))
        for entry in (governance.taxonomy.classes if governance is not None else ())
    )


def get_approved_classes(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> frozenset[str]:
    """The authority classes, with wider ones, for which this organization's people approved an intent."""
    classes = {
        name
        for record in list_intent_approvals(core, intent)
        if record.member == core.identity.member and not find_invalid_approval_reason(core, record, intent)
        for name in getattr(get_signing_credential(core, record), "classes", ())
    }
    return expand_authority_classes(core, classes)


def list_unsubmitted_step_rows(core: CoalitionCore, runs: Iterable[HeldRun]) -> list[WaitingSummary]:
    """The steps of held runs that have no intent, with what they lack, in rows like those of waiting intents."""
    return [
        _build_unsubmitted_step_row(core, held, step)
        for held in runs
        for step in held.steps
        if not step.intent
    ]


def _build_unsubmitted_step_row(core: CoalitionCore, held: HeldRun, step: HeldStep) -> WaitingSummary:
    return {
        "intent": "",
        "member": core.identity.member,
        "at": held.since,
        "realm": step.realm,
        "standing": "unasked",
        "own_vote": "",
        "requester": "",
        "purpose": step.purpose or held.purpose,
        "run": held.run,
        "step": step.step,
        "job": held.job,
        # The generation is known only when the step is asked for.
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
        "needs": [{**plain_term(cause), "deed": format_remedy(cause, "")} for cause in step.causes],
        "votes": {},
        "asks": 0,
        "goes_on_by_itself": True,
    }
