"""Builds the JSON of `comity node status`, the coalition, its credentials, and the governed assets' patterns.

These are functions of the core, and run in its thread.
Lists are bounded, and begin with the newest entry. `comity.node.client.responses` describes each field.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING, Any, Final

from comity import __version__
from comity.attestation.state_machines.tracked_intent import UNDECIDED
from comity.node.client.governance_schemas import GovernedAssetsResponse
from comity.node.client.json_values import plain, plain_term
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.fault_tolerance import tolerance
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import EVERY_ASSET
from comity.node.core.peers import PeerConnection
from comity.node.derived_state.revocations import credential_state, replaced_since, state_of
from comity.node.messages.coded_reasons import need_form
from comity.node.views.connectivity import ConnectionView
from comity.node.views.log_state import log_status
from comity.node.views.member_problems import (
    coalitions_out,
    problem_of,
    proofs_held,
    undecidable,
    voting_members,
)
from comity.protocol.bodies.governance import AssetRule, Credential, NodeCertificate, Policy
from comity.protocol.serialization.identifiers import member_of
from comity.protocol.serialization.verified import is_a

if TYPE_CHECKING:
    from comity.node.client.governance_responses import (
        CertifiedNode,
        Coalition,
        CredentialEntry,
        CredentialTerms,
        GovernedAssets,
        PolicyEntry,
    )
    from comity.node.client.responses import (
        NodeStatus,
        PeerNode,
        WaitingIntentBrief,
    )

STATUS_WAITING_MAX: Final = 5
"""The number of waiting intents in the status, so that it fits on one screen. `waiting_list` has all of them."""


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


def _newest_waiting(core: CoalitionCore) -> list[WaitingIntentBrief]:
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


def governed_form(core: CoalitionCore) -> GovernedAssetsResponse:
    """`governed` for workers, who cannot read the home, with the assets under observation.

    Raises:
        Refused: `governance_missing`.
    """
    fields = governed(core)
    if fields is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    return GovernedAssetsResponse(**fields, observed=list(core.read_audit_mode().patterns))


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


# Records
