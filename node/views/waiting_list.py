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
from comity.node.derived_state.approvers import approvals_of, classes_held, credential_of, why_not_counted
from comity.node.derived_state.cause_display import with_modes
from comity.node.derived_state.code_reviews import (
    ASSETS_TOLD_MAX,
    detailed_needs,
    left_unreviewed,
    review_helps,
)
from comity.node.derived_state.declined_approvals import partner_intent_view
from comity.node.derived_state.held_run_lookup import HeldRun, HeldStep, held_runs
from comity.node.derived_state.intent_status import (
    SEEN,
    departed_owners,
    is_open,
    mode_of,
    own_vote,
    standing_of,
)
from comity.node.derived_state.listing_quotas import fair_share
from comity.node.derived_state.step_responses import answer
from comity.node.messages.coded_reasons import need_form
from comity.node.messages.reason_text import TO_RECOGNISE, deed_for
from comity.node.views.intents_and_decisions import intent_row
from comity.node.views.paging import LISTED_MAX
from comity.node.views.releases import copies_waiting, deferred_row, waiting_results
from comity.protocol.bodies.execution import Attestation, Intent, MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.bodies.outcome import Need, OutcomeKind, union
from comity.protocol.decision_inputs.code_reviews import CODE_REVIEW
from comity.protocol.pooling.records import is_answer
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, is_a

INPUTS_LISTED_MAX: Final = 8
"""The number of input versions that an answer names for such a difference. One is enough to tell intents apart."""
RESULTS_MAX: Final = 16
"""Waiting versions of one asset that are listed, of its last partitions. Many partitions then hide no request."""


def waiting(core: CoalitionCore) -> list[WaitingIntent]:
    """Everything that waits, with what would help. The oldest entry comes first.

    The list has this node's own intents, and those of partners that wait for an approval by this organization's
    people. It also has steps of held runs that have no intent yet, outputs that a permit has left out for a review, and
    results that partners get as soon as somebody agrees. Their `intent` is empty. If there are more than `LISTED_MAX`
    entries, each member gets an equal share, and the newest entries stay.
    """
    return shortened(core, everything(core))


def shortened(core: CoalitionCore, summaries: list[WaitingSummary]) -> list[WaitingIntent]:
    """The entries of `everything` that `waiting` lists."""
    rows = sorted(summaries, key=_age, reverse=True)
    listed = fair_share(rows, lambda row: str(row["member"]), LISTED_MAX)
    return with_differing_inputs(core, sorted(listed, key=_age))


def everything(core: CoalitionCore) -> list[WaitingSummary]:
    """Every entry of `waiting`, in no order."""
    rows: list[WaitingSummary] = [*unasked(core, held_runs(core)), *copies_waiting(core), *_result_rows(core)]
    rows += _unreviewed_rows(core)
    for tracked in core.requester.under_way():
        if tracked.standing not in UNDECIDED:
            continue
        standing = answer(core, tracked.intent.id, restrictions=True)
        row: dict[str, Any] = {
            **intent_row(core, tracked.intent),
            "causes": with_modes(core, standing.causes),
            "needs": [_need_row(core, need, tracked.intent) for need in standing.needs],
            "votes": standing.votes,
            "asks": tracked.asks,
            # Asking again does not bring back a member that has left.
            "goes_on_by_itself": all(need.code != "membership" for need in standing.needs)
            and (tracked.standing != "deferred" or tracked.ask_next is not None),
        }
        rows.append(cast("WaitingSummary", row))
    for asked, needs in approvals_wanted(core):
        known = partner_intent_view(core, asked)
        row = {
            **intent_row(core, asked),
            "causes": known["causes"],
            "needs": [_need_row(core, need, asked) for need in needs],
            "votes": known["votes"],
            "asks": 0,
            "goes_on_by_itself": False,
        }
        rows.append(cast("WaitingSummary", row))
    return rows


def _unreviewed_rows(core: CoalitionCore) -> Iterator[WaitingSummary]:
    """The outputs that permits have left out for a review, in rows like those of waiting intents."""
    for asked in (intent for intent in core.asked_of_people.own() if not is_open(core, intent)):
        is_recent = core.clock.now() < asked.body.expires
        left = left_unreviewed(core, asked) if is_recent and standing_of(core, asked) == "permitted" else {}
        if not left:
            core.asked_of_people.forget(asked)
            continue
        row, named = deferred_row(core, asked), islice(left.items(), ASSETS_TOLD_MAX)
        needs = (term for asset, need in named for term in detailed_needs(core, asked, [need], asset=asset))
        row["assets"] = [output for output in row["assets"] if output["asset"] in left]
        row["needs"] = [
            {**_need_row(core, need, asked), "message": f"{need.message}. Then run the step again"}
            for need in needs
        ]
        yield row


def _result_rows(core: CoalitionCore) -> Iterator[WaitingSummary]:
    """The versions whose copies wait for a person's approval, in rows like those of waiting intents."""
    of_asset: defaultdict[str, dict[str, list[CopyStatus]]] = defaultdict(dict)
    for result in sorted(
        waiting_results(core, RESULTS_MAX + 1),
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
                if is_answer(asset):
                    text = (
                        f"the response to a query from {whom} needs approval from the authority class"
                        f" {name}{more}"
                    )
                    about["question"] = asked.body.code.digest.hex()
                term = CodedReason("copy_not_approved", dict(about), message=text)
                deed = f"comity release show {version} --key KEY --credential CREDENTIAL"
                needs.append({**plain_term(term), "deed": deed})
            yield {
                **deferred_row(core, asked),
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


def _age(row: WaitingSummary) -> tuple[int, str, str, str]:
    return row["at"], row["intent"], row["run"], row["step"]


def _need_row(core: CoalitionCore, need: CodedReason, asked: AnyRecord) -> WaitingNeed:
    about = core.holdings.about(asked.id) if need.code == "tier" else ()
    is_measured = any(isinstance(record.body, Attestation) for record in about)
    higher = TO_RECOGNISE if need.parameters.get("at_least") == 1 else f"comity why {asked.id.hex()}"
    return {**plain_term(need), "deed": higher if is_measured else deed_for(need, asked.id.hex())}


def with_differing_inputs(core: CoalitionCore, rows: list[WaitingSummary]) -> list[WaitingIntent]:
    """The rows, each with the input versions that only some rows for the same partitions read."""
    reads: dict[str, frozenset[bytes]] = {}
    same: defaultdict[frozenset[tuple[str, str]], list[str]] = defaultdict(list)
    for row in rows:
        record = core.holdings.get(bytes.fromhex(row["intent"]), Intent) if row["intent"] else None
        if record is not None:
            reads[row["intent"]] = record.body.inputs()
            same[_slots_made(record.body)].append(row["intent"])
    apart: dict[str, frozenset[bytes]] = {}
    for intents in same.values():
        shared = frozenset[bytes].intersection(*(reads[intent] for intent in intents))
        apart |= {intent: reads[intent] - shared for intent in intents}
    entries: list[WaitingIntent] = []
    for row in rows:
        differing = apart.get(row["intent"], frozenset())
        named = [_version(core, version) for version in sorted(differing)[:INPUTS_LISTED_MAX]]
        entries.append({**row, "inputs_differ": named, "inputs_differ_more": len(differing) - len(named)})
    return entries


def _slots_made(intent: Intent) -> frozenset[tuple[str, str]]:
    return frozenset((group.asset, item.partition) for group in intent.classes for item in group.items)


def _version(core: CoalitionCore, actuation: bytes) -> VersionReference:
    """A version in short. It has no name if this node does not hold the actuation."""
    version = core.holdings.get(actuation, MaterializationRecord)
    body = version.body if version is not None else None
    return {
        "actuation": actuation.hex(),
        "asset": body.asset if body is not None else "",
        "partition": body.partition if body is not None else "",
        "generation": body.generation if body is not None else 0,
    }


def approvals_wanted(core: CoalitionCore) -> list[tuple[VerifiedRecord[Intent], list[Any]]]:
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
    for record in core.asked_of_people:
        if not is_a(record, Intent) or now >= record.body.expires or standing_of(core, record) != SEEN:
            core.asked_of_people.forget(record)
            continue
        if not {record.member, core.identity.member} <= members.keys():
            continue
        vote = own_vote(core, record.id)
        if vote is None or mode_of(vote) != str(OutcomeKind.DEFER) or departed_owners(core, vote):
            continue
        approved = classes_approved(core, record)
        needs = [
            need
            for need in union(*(judgement.outcome.needs for judgement in vote.body.judgements))
            if _is_for_people(core, record, need, approved)
        ]
        if needs:
            wanted.append((record, detailed_needs(core, record, map(need_form, needs))))
    return wanted


def _is_for_people(
    core: CoalitionCore, intent: VerifiedRecord[Intent], need: Need, approved: frozenset[str]
) -> bool:
    """Whether this organization's people can meet a need, by an approval or by a review of the code."""
    name, own = str(need.parameters.get("class")), core.identity.member
    if need.code != CODE_REVIEW:
        return need.code == "approval" and name not in approved and _may_issue(core, name)
    if "member" in need.parameters:
        return need.parameters["member"] == own
    held = (record for record in core.holdings.every(Credential) if record.member == own)
    return any(review_helps(core, intent, record.id) for record in held if "approve" in record.body.actions)


def _may_issue(core: CoalitionCore, authority_class: str) -> bool:
    governance = core.holdings.governance()
    return any(
        (not entry.issuers or core.identity.member in entry.issuers)
        and authority_class in classes_held(core, (entry.name,))
        for entry in (governance.taxonomy.classes if governance is not None else ())
    )


def classes_approved(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> frozenset[str]:
    """The authority classes, with wider ones, for which this organization's people approved an intent."""
    classes = {
        name
        for record in approvals_of(core, intent)
        if record.member == core.identity.member and not why_not_counted(core, record, intent)
        for name in getattr(credential_of(core, record), "classes", ())
    }
    return classes_held(core, classes)


def unasked(core: CoalitionCore, runs: Iterable[HeldRun]) -> list[WaitingSummary]:
    """The steps of held runs that have no intent, with what they lack, in rows like those of waiting intents."""
    return [_unasked(core, held, step) for held in runs for step in held.steps if not step.intent]


def _unasked(core: CoalitionCore, held: HeldRun, step: HeldStep) -> WaitingSummary:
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
        "causes": with_modes(core, step.causes),
        "needs": [{**plain_term(cause), "deed": deed_for(cause, "")} for cause in step.causes],
        "votes": {},
        "asks": 0,
        "goes_on_by_itself": True,
    }
