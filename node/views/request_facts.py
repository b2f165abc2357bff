"""Builds the facts that an approver reads: who asks, what is withheld, who gets the data. Functions of the core.

The page and `comity approve` show the same facts. They follow from the records that this node holds, and nobody signs
them. For an open request, the node judges its own last vote again as if all needs were met.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import PermittedGroup, permitted_classes
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationContext, Governance
from comity.attestation.evaluation.evaluator import judge
from comity.attestation.evaluation.unblocking_needs import merge_assumed, supposing
from comity.attestation.policy.releases import releasable
from comity.attestation.state_machines.supporting_records import chain_of
from comity.node.client.responses import RequestFact
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import together
from comity.node.derived_state.intent_status import governance_of, is_open, newest_decision, own_vote
from comity.node.messages.coded_reasons import obligation_form
from comity.node.views import fact_formatting as words
from comity.node.views.evaluation_traces import case_behind, missing_behind
from comity.node.views.pooled_query_facts import question_facts
from comity.node.views.request_changes import changes, code_lines
from comity.node.views.request_data import DataSummary, columns_withheld, data_read, data_written, described
from comity.protocol.bodies.execution import Claim, GroupEvaluation, Intent, PartitionGroup, Permit, Vote
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.extracts import source_of
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import LIFT_SET_MAX
from comity.protocol.pooling.records import EXTRACT_TYPE
from comity.protocol.serialization.verified import VerifiedRecord, is_a

FORESEEN_MAX: Final = 16
"""Dry runs that are kept. Each open tab asks again at each event, and votes wait during a dry run."""
_PREVIEW: Final = "preview/"
_EXTRACTS: Final = "No tables are modified. The agent's SQL runs on temporary extracts of these tables."
_KINDS: Final = {"person": "The person ", "agent": "The agent ", "automation": "The automated pipeline "}


def request_facts(core: CoalitionCore, intent_id: bytes) -> list[RequestFact]:
    """The facts of an intent; none if the intent or the governance is not held."""
    intent = core.holdings.get(intent_id, Intent)
    if intent is None:
        return []
    is_waiting = is_open(core, intent)
    governance = core.holdings.governance() if is_waiting else governance_of(core, intent)
    if governance is None:
        return []
    read = data_read(core, governance, intent)
    limits, readers = list[tuple[str, list[str]]](), list[tuple[str, tuple[str, ...]]]()
    # Many outputs are described together, but only those that go to the same recipients.
    written: dict[tuple[str, ...], list[DataSummary]] = {}
    others = {other: _permits(other, twin) for other, twin in together(core, intent.id) if other is not core}
    for group, state, permitted in _outputs(core, governance, intent):
        permits = [(core, permitted)] if permitted else []
        permits += [(e, also) for e, some in others.items() if permitted and (also := some.get(group.asset))]
        data, gone = data_written(governance, group, state, permitted, read), columns_withheld(permits, read)
        data = replace(data, columns=tuple(column for column in data.columns if column[0] not in gone))
        to = tuple(_reader_lines(core, governance, intent, group, state))
        written.setdefault(to, []).append(data)
        limits.append((group.asset, _duties([permit for _, permit in permits], gone, is_waiting=is_waiting)))
        readers.append((group.asset, to))
    beside = words.row(
        words.name(other.name) for other, some in others.items() if not some or None in some.values()
    )
    realm = intent.header.realm
    preview = (
        f" This request is for the preview {words.name(realm.removeprefix(_PREVIEW))}, whose outputs are"
        " never used in production."
    )
    facts = {
        **question_facts(core, intent),
        "Requester": [_requester(core, intent)],
        "Purpose": [words.name(intent.body.purpose) + (f".{preview}" if realm.startswith(_PREVIEW) else "")],
        "Data read": [*described(read, "Your node has no record of its columns.")]
        or ["The request does not list any inputs."],
        "Data written": _extract_lines(intent.body)
        + [line for some in written.values() for line in described(some)],
        "Withheld or masked": words.by_asset(limits)
        + ([f"The rules of the coalition {beside} may withhold more."] if beside else []),
        "Recipients": [
            *words.by_asset(readers),
            (
                f"Comity cannot tell who has access to the storage at {intent.member} or what else the code"
                " sends out."
            ),
        ],
        "Code": code_lines(core, intent),
        "Changes since the last approval": changes(core, governance, intent, read),
    }
    return [{"label": label, "lines": words.parts(lines)} for label, lines in facts.items()]


def _extract_lines(intent: Intent) -> list[str]:
    if offered := words.assets(group.asset for group in intent.classes if group.media_type == EXTRACT_TYPE):
        return [
            (
                f"This request only reads the offered table {offered} to answer pooled queries. It does not"
                " modify the table."
            )
        ]
    return [_EXTRACTS] if all(source_of(group.asset) for group in intent.classes) else []


def _requester(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> str:
    chain = [link.body for link in chain_of(intent.body.credential, core.holdings)]
    kind = chain[0].subject_kind if chain and chain[0].subject == intent.body.requester else ""
    who = _KINDS.get(kind, "")
    above = words.row(words.subject(link.subject) for link in chain[1:] if kind)
    return who + words.subject(intent.body.requester) + (f", on behalf of {above}." if above else ".")


def _outputs(
    core: CoalitionCore, governance: Governance, intent: VerifiedRecord[Intent]
) -> list[tuple[PartitionGroup, GovernanceState, PermittedGroup | None]]:
    """Each output with its state, and with what its permit allows, or would allow once all needs are met."""
    groups, decision, vote = intent.body.classes, newest_decision(core, intent), own_vote(core, intent.id)
    judged = vote.body.judgements if vote is not None else ()
    claims = decision.body.claims if is_a(decision, Permit) else ()
    # A vote under older rules says nothing about those in force.
    is_current = vote is not None and vote.body.epoch == governance.epoch.id and is_open(core, intent)
    if vote is not None and is_current and not missing_behind(core, vote):
        judged = _judged_with_needs_met(core, vote.id) or judged
        claims = tuple(
            Claim(index, part.outcome.mode, part.outcome.extent, part.state, part.outcome.obligations)
            for index, part in enumerate(judged)
            if part.outcome.mode.rank >= OutcomeKind.RESTRICT.rank
        )
    permitted = {
        e.claim.index: e for e in permitted_classes(intent.body, (c for c in claims if c.index < len(groups)))
    }
    states = dict(enumerate(part.state for part in judged)) | {i: e.claim.state for i, e in permitted.items()}
    bare = GovernanceState(0, intent.header.realm, (intent.member,), intent.body.purpose, 0)
    return [
        (group, states.get(i) or _with_policy_classes(governance, group.asset, bare), permitted.get(i))
        for i, group in enumerate(groups)
    ]


def _permits(core: CoalitionCore, intent_id: bytes) -> dict[str, PermittedGroup | None]:
    """By output: what another coalition of the writer's node permits, or would permit."""
    intent, governance = core.holdings.get(intent_id, Intent), core.holdings.governance()
    outputs = _outputs(core, governance, intent) if intent is not None and governance is not None else ()
    return {group.asset: permitted for group, _, permitted in outputs}


def _with_policy_classes(governance: Governance, asset: str, state: GovernanceState) -> GovernanceState:
    """A state with the data classes that the policies of a coalition give to an asset, if they give any."""
    classes = {rule.data_class for bundle in governance.bundles if (rule := bundle.rule_for(asset))}
    return msgspec.structs.replace(state, data_classes=tuple(sorted(classes or state.data_classes)))


@lru_cache(maxsize=FORESEEN_MAX)
def _judged_with_needs_met(core: CoalitionCore, vote_id: bytes) -> tuple[GroupEvaluation, ...]:
    """The judgement of a vote's case if its needs were met, and the further needs that show only then."""
    vote = core.holdings.get(vote_id, Vote)
    case: EvaluationContext | None = case_behind(core, vote) if vote is not None else None
    if vote is None or case is None:
        return ()
    judged = vote.body.judgements
    for _ in range(LIFT_SET_MAX):
        granted = merge_assumed(
            case.granted, supposing(need for part in judged for need in part.outcome.needs)
        )
        again = judge(replace(case, granted=granted)) if granted != case.granted else None
        if not isinstance(again, Evaluation):
            break
        judged, case = again.classes, replace(case, granted=granted)
    return judged


def _duties(permits: Sequence[PermittedGroup], withheld: Sequence[str], *, is_waiting: bool) -> list[str]:
    """The duties of the step for one output. Only records of the result say whether it has met them."""
    if not permits:
        unknown = (
            "Your node cannot determine this yet, because it does not expect the request to be permitted"
            " even with all approvals."
        )
        return [unknown if is_waiting else "Your node has no record of a permit for this output."]
    terms = (term for permit in permits for term in permit.claim.obligations)
    duties = [obligation_form(term).message or words.name(term.code) for term in terms]
    if any(permit.group.listed and permit.group.columns for permit in permits):
        duties.insert(0, "drop every column that is not on the export's allowlist")
    if withheld:
        duties.insert(0, f"drop {words.columns(withheld)}")
    must, nothing = ("would have to", "Nothing would be") if is_waiting else ("must", "Nothing needs to be")
    return [f"The step {must} {duty}." for duty in duties] or [f"{nothing} withheld or masked."]


def _reader_lines(
    core: CoalitionCore,
    governance: Governance,
    intent: VerifiedRecord[Intent],
    group: PartitionGroup,
    state: GovernanceState,
) -> Iterator[str]:
    """The holders of one output, and the members that may get copies. The writer's node asks all its coalitions."""
    writer = intent.member
    if group.external_effect:
        yield (
            "The step has an external effect that cannot be undone, such as sending a message. Its"
            " recipients are not recorded."
        )
    if source_of(group.asset):
        yield f"{words.subject(intent.body.requester)} can query the data and pass the results on."
        return
    if intent.header.realm == f"{_PREVIEW}dry_run":
        yield "No one. The result is checked and then deleted."
        return
    yield f"{writer} stores the output."
    beside = [other.holdings.governance() for other in core.coalitions.present() if other is not core]
    others = [
        e for e in beside if writer == core.identity.member and e is not None and e.governs(group.asset)
    ]
    ruled = [
        ([b.policy for b in e.bundles], _with_policy_classes(e, group.asset, state))
        for e in (governance, *others)
    ]
    partners = sorted(
        {member for rules in (governance, *others) for member in rules.epoch.members} - {writer}
    )
    after: dict[str, list[str]] = {}
    for member in partners:
        releases = [releasable(policies, classed, member) for policies, classed in ruled]
        if not any(release.withheld for release in releases):
            roles = words.row(words.name(name) for release in releases for name in release.approvals)
            is_each = any(release.each_version for release in releases)
            what = f"of each version by a person at {writer}" if is_each else "of the copies"
            needs = f", subject to separate approval {what} (authority class {roles})" if roles else ""
            after.setdefault(needs, []).append(member)
    for needs, members in after.items():
        yield f"The rules allow {words.row(members)} to receive a copy{needs}."
    if partners and not after:
        yield "The rules do not allow any other member to receive a copy."
    owners = [owner for owner in state.owners if owner != writer]
    if after and owners and any(policy.releases for policies, _ in ruled for policy in policies):
        yield f"Copies also require consent from these other owners: {words.row(owners)}."
