"""Builds the JSON of `comity node status`, the coalition, its credentials, and the governed assets' patterns.

These are functions of the core, and run in its thread.
Lists are bounded, and begin with the newest entry. `comity.node.client.answers` describes each field.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING, Any, Final, Literal

from comity import __version__
from comity.attestation.judgement.claims import permitted_classes
from comity.attestation.machines.tracked_intent import UNDECIDED
from comity.node.clearance.clearing import why_not_begun
from comity.node.client.governance_forms import GovernedForm
from comity.node.client.plain_values import plain, plain_output, plain_term, plain_way
from comity.node.client.problems import Refused, not_found
from comity.node.coalition.fault_tolerance import tolerance
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import EVERY_ASSET
from comity.node.core.peers import PeerConnection
from comity.node.facts.approvers import approval_row, approvals_of, classes_held
from comity.node.facts.causes_shown import causes_shown, with_modes
from comity.node.facts.declined_approvals import classes_wanted, declined, partner_intent_view
from comity.node.facts.intent_status import (
    data_classes_of,
    inputs_shown,
    is_open,
    is_outdated,
    mode_of,
    newest_decision,
    own_vote,
    replaced_by,
    standing_of,
)
from comity.node.facts.revocations import credential_state, replaced_since, state_of
from comity.node.facts.step_answers import answer, claimed_outputs
from comity.node.messages.terms import need_form, obligation_form
from comity.node.views.connectivity import ConnectionView
from comity.node.views.intent_evidence import evidence_shown
from comity.node.views.log_state import log_status
from comity.node.views.member_problems import (
    coalitions_out,
    problem_of,
    proofs_held,
    undecidable,
    voting_members,
)
from comity.node.views.paging import LISTED_MAX, newest_stored
from comity.protocol.bodies.execution import Intent, Permit, Refusal, Vote
from comity.protocol.bodies.governance import AssetRule, Credential, NodeCertificate, Policy
from comity.protocol.errors import DecodeError
from comity.protocol.writing.body_decoding import decode_body
from comity.protocol.writing.identifiers import member_of
from comity.protocol.writing.verified import AnyRecord, Decision, VerifiedRecord, is_a, is_decision

if TYPE_CHECKING:
    from comity.node.client.answers import (
        CastVote,
        DecisionDetails,
        DecisionSummary,
        IntentDetails,
        IntentSummary,
        KnownOfIntent,
        NodeStatus,
        PeerNode,
        PermitGovernance,
        PermittedPart,
        PursuedIntent,
        RequestedAsset,
        WaitingBrief,
    )
    from comity.node.client.governance_answers import (
        CertifiedNode,
        Coalition,
        CredentialEntry,
        CredentialTerms,
        GovernedAssets,
        PolicyEntry,
        RecordDetails,
    )

STATUS_WAITING_MAX: Final = 5
"""The number of waiting intents in the status, so that it fits on one screen. `waiting_list` has all of them."""
PARTITIONS_LISTED_MAX: Final = 8
"""The number of partitions of one asset that a list names."""


# The node and its coalition


def status(
    core: CoalitionCore,
    connected: frozenset[str],
    addresses: tuple[str, ...],
    seen: Mapping[str, PeerConnection],
) -> NodeStatus:
    """The state of the node: its connections, whether a decision is possible, and what waits.

    `connected` has members, `seen` is by node name, and `addresses` are those on which this node listens.
    """
    epoch, me = core.holdings.epoch, core.identity
    reachable = (connected | {me.member}) & set(epoch.members)
    voting, proofs = voting_members(core), proofs_held(core)
    problems = {name: problem_of(core, name, seen, connected=name in reachable) for name in epoch.members}
    apart, sight = undecidable(core, seen), ConnectionView(core, seen)
    meeting, sentences = sight.now()
    return {
        "member": me.member,
        "node": me.node,
        "coalition": core.coalition.hex(),
        "coalition_name": epoch.body.coalition_name,
        "epoch": epoch.number,
        "engine": core.holdings.engine.hex(),
        "engine_accepted": core.holdings.engine in epoch.body.engines,
        "governance_complete": core.holdings.governance() is not None,
        "listens": list(addresses),
        "started": core.clock.started,
        "now": core.clock.now(),
        # The node does not know what it was asked before it started, so it does not vote on older asks.
        "votes": core.voter.votes(core.clock.now()) and not core.is_set_back,
        "members": [
            {
                "member": name,
                "connected": name in reachable,
                "self": name == me.member,
                "since": core.clock.started
                if name == me.member
                else _connection_changed_at(name, reachable, seen),
                "counted": name in voting,
                "misbehaviour": proofs.get(name, {"count": 0, "proofs": []}),
                "problem": problems[name].sentence,
                "cure": problems[name].cure,
                "nodes": _nodes_seen(name, reachable, seen),
                "versions": [__version__] if name == me.member else _versions(core, name),
                "relay": sight.relay_of(name),
                "dials_out": name not in sight.published,
            }
            for name in sorted(epoch.members)
        ],
        "misbehaviour_of_others": {n: proof for n, proof in proofs.items() if n not in epoch.members},
        "quorum": epoch.quorum,
        "reachable": len(reachable),
        "quorum_reachable": len(reachable & voting) >= epoch.quorum
        and me.member in epoch.members
        and not apart,
        "undecidable": apart,
        "cannot_meet": [list(pair) for pair in meeting.apart],
        "depends_on": meeting.depends_on,
        "meeting": [sentence for sentence in sentences if sentence not in apart],
        "coalitions_out": coalitions_out(core),
        "faults_tolerated": epoch.faults,
        "tolerance": tolerance(len(epoch.members), epoch.quorum),
        "intents": core.standings(),
        "waiting": _newest_waiting(core),
        "log": log_status(core),
    }


def _nodes_seen(
    member: str, reachable: AbstractSet[str], seen: Mapping[str, PeerConnection]
) -> list[PeerNode]:
    return [
        {"node": node, "connected": peer.connected and member in reachable, "since": peer.since}
        for node, peer in sorted(seen.items())
        if member_of(node) == member and peer.since
    ]


def _connection_changed_at(
    member: str, reachable: AbstractSet[str], seen: Mapping[str, PeerConnection]
) -> int:
    """Since when a member is connected or not; 0 if it was never connected since this node started."""
    up = member in reachable
    times = [s.since for node, s in seen.items() if member_of(node) == member and s.connected == up]
    return (min if up else max)(times, default=0)


def _versions(core: CoalitionCore, member: str) -> list[str]:
    return sorted({text for node, text in core.node_versions.items() if text and member_of(node) == member})


def _newest_waiting(core: CoalitionCore) -> list[WaitingBrief]:
    """The newest intents that wait, in short. `comity.node.views.waiting_list` has all details."""
    tracked_intents = [tracked for tracked in core.requester.under_way() if tracked.standing in UNDECIDED]
    tracked_intents.sort(key=lambda tracked: (tracked.intent.header.at, tracked.intent.id), reverse=True)
    return [
        {
            "intent": tracked.intent.id.hex(),
            "standing": tracked.standing,
            "at": tracked.intent.header.at,
            "assets": [group.asset for group in tracked.intent.body.classes],
            "needs": [plain_term(need_form(need)) for need in tracked.needs],
        }
        for tracked in tracked_intents[:STATUS_WAITING_MAX]
    ]


def coalition(core: CoalitionCore, addresses: dict[str, tuple[str, ...]]) -> Coalition:
    """The members, the rules, and how many faults the coalition tolerates. `addresses` are by node name."""
    epoch = core.holdings.epoch
    governance = core.holdings.governance()
    return {
        "name": epoch.body.coalition_name,
        "coalition": core.coalition.hex(),
        "epoch": epoch.number,
        "epoch_id": epoch.id.hex(),
        "certificate": epoch.body.certificate,
        "started": epoch.body.started,
        "quorum": epoch.quorum,
        "faults_tolerated": epoch.faults,
        "tolerance": tolerance(len(epoch.members), epoch.quorum),
        "members": [
            {
                "member": member.id,
                "namespaces": list(member.namespaces),
                "keys": [plain(key) for key in member.keys],
                "nodes": _nodes(core, member.id, addresses),
            }
            for member in epoch.members.values()
        ],
        "publishers": list(epoch.body.publishers),
        "engines": [engine.hex() for engine in epoch.body.engines],
        "authority_classes": [plain(entry) for entry in governance.taxonomy.classes] if governance else [],
        "policies": [_policy(core, digest) for digest in epoch.body.policies],
    }


def _nodes(core: CoalitionCore, member: str, addresses: dict[str, tuple[str, ...]]) -> list[CertifiedNode]:
    nodes: dict[str, tuple[int, CertifiedNode]] = {}
    for record in core.holdings.every(NodeCertificate):
        body = record.body
        if record.member != member:
            continue
        row: CertifiedNode = {
            "node": body.node,
            "certificate": record.id.hex(),
            "not_after": body.not_after,
            "in_force": body.not_before <= core.clock.now() < body.not_after,
            "revoked": state_of(core, record) == "revoked",
            "addresses": list(addresses.get(body.node, ())),
        }
        held = nodes.get(body.node)
        if held is None or record.header.number > held[0]:
            nodes[body.node] = (record.header.number, row)
    return [nodes[name][1] for name in sorted(nodes)]


def _policy(core: CoalitionCore, digest: bytes) -> PolicyEntry:
    record = core.holdings.with_body("policy", digest)
    if not is_a(record, Policy):
        return {"digest": digest.hex(), "held": False}
    body = record.body
    return {
        "digest": digest.hex(),
        "held": True,
        "name": record.header.name,
        "record": record.id.hex(),
        "published_by": record.member,
        "assets": [_rule(rule) for rule in body.assets],
        "purposes": [plain(purpose) for purpose in body.purposes],
        "weight_min": body.weight_min,
        "observation_weight": body.observation_weight,
        "rules": body.rules,
    }


def _rule(rule: AssetRule) -> GovernedAssets:
    return {
        "pattern": rule.pattern,
        "data_class": rule.data_class,
        "rows_by": rule.rows_by,
        "columns": {column.name: column.column_class for column in rule.columns},
    }


def governed(core: CoalitionCore) -> dict[str, Any] | None:
    """The patterns of the assets that any coalition of the node governs. None until every policy has arrived."""
    member, patterns, namespaces = core.identity.member, set[str](), set[str]()
    for coalition in core.coalitions:
        governance = coalition.holdings.governance()
        if governance is None:
            return None
        patterns |= {rule.pattern for bundle in governance.bundles for rule in bundle.policy.assets}
        own = governance.epoch.members.get(member)
        namespaces.update(own.namespaces if own is not None else ())
    for out in core.coalitions.out:
        patterns |= out.patterns if out.assets is not None else {EVERY_ASSET}
    return {"member": member, "patterns": sorted(patterns), "namespaces": sorted(namespaces)}


def governed_form(core: CoalitionCore) -> GovernedForm:
    """`governed` for workers, who cannot read the home, with the assets under observation.

    Raises:
        Refused: `governance_missing`.
    """
    fields = governed(core)
    if fields is None:
        raise Refused("governance_missing", "the taxonomy or policies in force have not arrived yet", 503)
    return GovernedForm(**fields, observed=list(core.observed().patterns))


def credentials(core: CoalitionCore) -> list[CredentialEntry]:
    """The credentials that this node holds, this organization's first."""
    rows: list[CredentialEntry] = []
    now = core.clock.now()
    replaced = replaced_since(core, now)
    governance = core.holdings.governance()
    known = {entry.name for entry in governance.taxonomy.classes} if governance is not None else set[str]()
    for record in core.holdings.every(Credential):
        body = record.body
        terms: CredentialTerms = plain(body)
        rows.append(
            {
                "credential": record.id.hex(),
                "member": record.member,
                **credential_state(core, record, replaced, now),
                "under": record.authority.hex() if record.authority is not None else "",
                "classes_unknown": sorted(set(body.classes) - known) if known else [],
                **terms,
            }
        )
    mine = core.identity.member
    return sorted(rows, key=lambda row: (row["member"] != mine, row["subject"], -row["not_before"]))


# Intents and decisions


def intent_row(core: CoalitionCore, record: VerifiedRecord[Intent]) -> IntentSummary:
    body = record.body
    is_own = core.requester.peek(record.id) is not None or core.store.intent(record.id) is not None
    vote = None if is_own else own_vote(core, record.id)
    return {
        "intent": record.id.hex(),
        "member": record.member,
        "at": record.header.at,
        "realm": record.header.realm,
        "standing": standing_of(core, record),
        "own_vote": mode_of(vote) if vote is not None else "",
        "requester": body.requester,
        "purpose": body.purpose,
        "run": body.run.run,
        "step": body.run.step,
        "job": body.run.job,
        "assets": _slots(body),
    }


def _slots(body: Intent) -> list[RequestedAsset]:
    return [
        {
            "asset": group.asset,
            "items": len(group.items),
            "partitions": [item.partition for item in group.items[:PARTITIONS_LISTED_MAX]],
            "generations": [item.generation for item in group.items[:PARTITIONS_LISTED_MAX]],
        }
        for group in body.classes
    ]


def intent(core: CoalitionCore, intent_id: bytes) -> IntentDetails:
    """One intent with its standing, votes, causes, needs and record.

    Raises:
        Refused: `not_found`.
    """
    record = core.holdings.get(intent_id)
    if not is_a(record, Intent):
        raise not_found(
            intent_id,
            record.header.kind if record is not None else "",
            "an intent",
            f"neither this node nor a connected member holds the intent {intent_id.hex()[:16]}",
            "`comity intent list` shows what this node holds",
        )
    known, pursued = _voting(core, record)
    barriers = why_not_begun(core, record)
    shown: IntentDetails = {
        **intent_row(core, record),
        "open": is_open(core, record),
        "stopped": "adverse_held" in barriers,
        "lapsed": bool(barriers - {"adverse_held"}),
        "replaced_by": replaced_by(core, record),
        "outdated": is_outdated(core, record),
        "body": plain(record.body),
        "inputs": inputs_shown(core, record.body),
        "data_classes": data_classes_of(core, record.body, core.holdings.governance()),
        "digest": record.header.body.digest.hex(),
        "evidence": evidence_shown(core, record),
        "approvals": [approval_row(core, approval, record) for approval in approvals_of(core, record)],
        "record": _encoded(record),
        **known,
        **pursued,  # type: ignore[typeddict-item]  # the route adds `statement`
    }
    _explain_unwanted_approvals(core, shown)
    return shown


def _voting(core: CoalitionCore, record: VerifiedRecord[Intent]) -> tuple[KnownOfIntent, PursuedIntent]:
    """The votes on an intent and their result. For an own intent also what only its own node knows."""
    tracked = core.requester.tracked(record.id)
    if tracked is None:
        decision = newest_decision(core, record)
        return partner_intent_view(core, record), (
            {} if decision is None else {"outcome": outcome_of(decision.body, record.body)}
        )
    standing = answer(core, record.id, restrictions=True)
    needs = [plain_term(need) for need in standing.needs]
    known: KnownOfIntent = {
        "causes": with_modes(core, standing.causes),
        "needs": needs,
        "votes": standing.votes,
        "declined": declined(core, record, classes_wanted(needs)),
        "permit": tracked.permit.id.hex() if tracked.permit is not None else "",
        "refusal": tracked.refusal.id.hex() if tracked.refusal is not None else "",
    }
    return known, {
        "outcome": standing.outcome,
        "outputs": [plain_output(output) for output in standing.outputs],
        "expires": standing.expires,
        "way": standing.way,
        "ways": [plain_way(way) for way in standing.ways],
        "way_reason": standing.way_reason,
        "asks": tracked.asks,
        "ask": tracked.ask.id.hex() if tracked.ask is not None else "",
    }


def _explain_unwanted_approvals(core: CoalitionCore, shown: IntentDetails) -> None:
    """Say for each valid approval that does not help whose approval is wanted instead."""
    wanted = classes_wanted(shown["needs"]) if shown["open"] else frozenset[str]()
    for row in shown["approvals"]:
        if wanted and row["state"] == "counts" and not wanted & classes_held(core, row["classes"]):
            listed = " or ".join(sorted(wanted))
            row["why"] = f"wanted is somebody who holds {listed}, and not {', '.join(row['classes'])}"


def decisions(core: CoalitionCore, most: int = LISTED_MAX) -> list[DecisionSummary]:
    """The newest permits and refusals that this node holds."""
    stored = newest_stored(core, ("permit", "refusal"), most)
    return [decision_row(core, held) for f in stored if is_decision(held := core.holdings.get(f.id))]


def outcome_of(
    decision: Permit | Refusal, intent: Intent | None = None
) -> Literal["execute", "restrict", "refuse"]:
    """The outcome of a decision: a permit for a part of the intent restricts."""
    if isinstance(decision, Refusal):
        return "refuse"
    less = intent is not None and len(decision.claims) < len(intent.classes)
    return "restrict" if less or any(claim.mode == "restrict" for claim in decision.claims) else "execute"


def decision_row(core: CoalitionCore, record: Decision) -> DecisionSummary:
    body = record.body
    asked = core.holdings.get(body.intent, Intent)
    return {
        "decision": record.id.hex(),
        "kind": record.header.kind,
        "outcome": outcome_of(body, asked.body if asked is not None else None),
        "member": record.member,
        "intent": body.intent.hex(),
        "t": body.t,
        "expires": body.expires if isinstance(body, Permit) else 0,
        "assets": [group.asset for group in asked.body.classes] if asked is not None else [],
        "slots": _slots(asked.body) if asked is not None else [],
        "requester": asked.body.requester if asked is not None else "",
        "run": asked.body.run.run if asked is not None else "",
        "step": asked.body.run.step if asked is not None else "",
    }


def decision(core: CoalitionCore, decision_id: bytes) -> DecisionDetails:
    """One permit or refusal with every vote that carries it. The id of an intent finds its newest decision.

    Raises:
        Refused: `not_found`.
    """
    record = core.holdings.get(decision_id)
    if is_a(record, Intent):
        record = newest_decision(core, record)
    if not is_decision(record):
        raise not_found(
            decision_id,
            record.header.kind if record is not None else "",
            "a decision or an intent",
            f"no decision {decision_id.hex()[:16]} is held here",
            "`comity decision list` shows what this node holds. For the votes of an undecided intent, add --working",
        )
    body = record.body
    asked = core.holdings.get(body.intent, Intent)
    votes = core.holdings.get_all(body.votes, Vote)
    votes.sort(key=lambda vote: vote.member)
    outputs: list[PermittedPart] = []
    governance: PermitGovernance = {}
    if asked is not None and isinstance(body, Permit):
        outputs = [plain_output(output) for output in claimed_outputs(asked.body, body.claims)]
        permitted = permitted_classes(asked.body, body.claims)
        governance = {
            "governance": [{"asset": output.group.asset} | plain(output.claim.state) for output in permitted]
        }
    return {
        **decision_row(core, record),
        "ask": body.ask.hex(),
        "epoch": body.epoch.hex(),
        "votes": [_vote(core, vote) for vote in votes],
        "votes_missing": sorted({i.hex() for i in body.votes} - {vote.id.hex() for vote in votes}),
        "outputs": outputs,
        "record": _encoded(record),
        **governance,
    }


def _vote(core: CoalitionCore, record: VerifiedRecord[Vote]) -> CastVote:
    body = record.body
    return {
        "vote": record.id.hex(),
        "member": record.member,
        "expires": body.expires,
        "engine": body.engine.hex(),
        "adverse": [adverse.hex() for adverse in body.adverse],
        "classes": [
            {
                "mode": str(judgement.outcome.mode),
                "weight": judgement.weight,
                "live": list(judgement.live),
                "causes": with_modes(core, causes_shown(core, judgement.outcome.causes, epoch=body.epoch)),
                "needs": [plain_term(need_form(need)) for need in judgement.outcome.needs],
                "obligations": [plain_term(obligation_form(term)) for term in judgement.outcome.obligations],
            }
            for judgement in body.judgements
        ],
    }


# Records


def record(core: CoalitionCore, record_id: bytes) -> RecordDetails:
    """Any record that this node holds, decoded.

    Raises:
        Refused: `not_found`.
    """
    stored = core.store.get([record_id])
    if not stored:
        raise Refused(
            "not_found",
            f"neither this node nor a connected member holds the record {record_id.hex()[:16]}",
            404,
        )
    signed = stored[0]
    try:
        body = plain(decode_body(signed))
    except DecodeError as exc:
        body = {"unreadable": str(exc)}
    return {
        "id": signed.id.hex(),
        "kind": signed.header.kind,
        "member": signed.header.member,
        "at": signed.header.at,
        "header": plain(signed.header),
        "body": body,
        "record": base64.b64encode(signed.encoded()).decode(),
    }


def _encoded(record: AnyRecord) -> str:
    return base64.b64encode(record.record.encoded()).decode()
