"""Builds four JSON responses: the node's status, the coalition, its credentials, and the governed assets.

The status is what `comity node status` shows. Lists in the responses are limited in length and start with the newest
entry. `comity.node.client.responses` documents each field. These functions run on the worker thread.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING, Any, Final

from comity import __version__
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.node.client.governance_schemas import GovernedAssetsResponse
from comity.node.client.json_values import reason_to_json, to_json_value
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.fault_tolerance import describe_fault_tolerance
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import EVERY_ASSET
from comity.node.core.peers import PeerConnection
from comity.node.derived_state.exports import iter_exact_entries
from comity.node.derived_state.revocations import (
    compute_credential_state,
    compute_replacement_times,
    get_revocation_status,
)
from comity.node.messages.coded_reasons import convert_need_to_reason
from comity.node.views.certifications import group_certification_entries
from comity.node.views.connectivity import ConnectionView
from comity.node.views.log_state import build_log_status
from comity.node.views.member_problems import (
    explain_why_undecidable,
    find_member_problem,
    find_voting_members,
    list_unavailable_coalitions,
    summarize_misbehavior_proofs,
)
from comity.protocol.bodies.governance import AssetRule, Credential, NodeCertificate, Policy
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.verified import has_body_type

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
"""The maximum number of waiting intents in the status, so that it fits on one screen. `waiting_list` lists all of them.
"""


# The node and its coalition


def build_node_status(
    core: CoalitionCore,
    connected: frozenset[str],
    addresses: tuple[str, ...],
    connections: Mapping[str, PeerConnection],
) -> NodeStatus:
    """Return the node's status: its connections, whether decisions can be made, and which intents are waiting.

    Args:
        connected: the names of the connected members.
        addresses: the addresses on which this node listens.
        connections: the connection state of each peer, by node name.
    """
    epoch = core.record_set.epoch
    identity = core.identity
    reachable = (connected | {identity.member}) & set(epoch.members)
    voting = find_voting_members(core)
    proofs = summarize_misbehavior_proofs(core)
    problems = {
        name: find_member_problem(core, name, connections, connected=name in reachable)
        for name in epoch.members
    }
    undecidable_reason = explain_why_undecidable(core, connections)
    connection_view = ConnectionView(core, connections)
    connectivity, messages = connection_view.assess_connectivity()
    return {
        "member": identity.member,
        "node": identity.node,
        "coalition": core.coalition.hex(),
        "coalition_name": epoch.body.coalition_name,
        "epoch": epoch.number,
        "engine": core.record_set.engine.hex(),
        "engine_accepted": core.record_set.engine in epoch.body.engines,
        "governance_complete": core.record_set.get_governance() is not None,
        "listens": list(addresses),
        "started": core.clock.started,
        "now": core.clock.now(),
        # The node doesn't know which vote requests it received before it started, so it doesn't vote on older ones.
        "votes": core.voter.is_ready_to_vote(core.clock.now()) and not core.is_disk_reverted,
        "members": [
            {
                "member": name,
                "connected": name in reachable,
                "self": name == identity.member,
                "since": core.clock.started
                if name == identity.member
                else _find_connection_change_time(name, reachable, connections),
                "counted": name in voting,
                "misbehaviour": proofs.get(name, {"count": 0, "proofs": []}),
                "problem": problems[name].message,
                "cure": problems[name].fix_command,
                "nodes": _list_peer_nodes(name, reachable, connections),
                "versions": [__version__] if name == identity.member else _list_comity_versions(core, name),
                "relay": connection_view.find_relay(name),
                "dials_out": name not in connection_view.published,
            }
            for name in sorted(epoch.members)
        ],
        "misbehaviour_of_others": {n: proof for n, proof in proofs.items() if n not in epoch.members},
        "quorum": epoch.quorum,
        "reachable": len(reachable),
        "quorum_reachable": len(reachable & voting) >= epoch.quorum
        and identity.member in epoch.members
        and not undecidable_reason,
        "undecidable": undecidable_reason,
        "cannot_meet": [list(pair) for pair in connectivity.unreachable_pairs],
        "depends_on": connectivity.depends_on,
        "meeting": [message for message in messages if message not in undecidable_reason],
        "coalitions_out": list_unavailable_coalitions(core),
        "faults_tolerated": epoch.faults,
        "tolerance": describe_fault_tolerance(len(epoch.members), epoch.quorum),
        "intents": core.count_intents_by_status(),
        "waiting": _list_recent_waiting_intents(core),
        "log": build_log_status(core),
    }


def _list_peer_nodes(
    member: str, reachable: AbstractSet[str], connections: Mapping[str, PeerConnection]
) -> list[PeerNode]:
    return [
        {"node": node, "connected": peer.connected and member in reachable, "since": peer.since}
        for node, peer in sorted(connections.items())
        if get_member_id(node) == member and peer.since
    ]


def _find_connection_change_time(
    member: str, reachable: AbstractSet[str], connections: Mapping[str, PeerConnection]
) -> int:
    """Return when a member last connected or disconnected, or 0 if it hasn't connected since this node started."""
    is_connected = member in reachable
    times = [
        s.since
        for node, s in connections.items()
        if get_member_id(node) == member and s.connected == is_connected
    ]
    return (min if is_connected else max)(times, default=0)


def _list_comity_versions(core: CoalitionCore, member: str) -> list[str]:
    return sorted(
        {text for node, text in core.node_versions.items() if text and get_member_id(node) == member}
    )


def _list_recent_waiting_intents(core: CoalitionCore) -> list[WaitingIntentBrief]:
    """Return a brief summary of the most recent waiting intents.

    For full details, see `comity.node.views.waiting_list`.
    """
    tracked_intents = [
        tracked for tracked in core.requester.list_active_intents() if tracked.status in UNDECIDED_STATUSES
    ]
    tracked_intents.sort(key=lambda tracked: (tracked.intent.header.at, tracked.intent.id), reverse=True)
    return [
        {
            "intent": tracked.intent.id.hex(),
            "standing": tracked.status,
            "at": tracked.intent.header.at,
            "assets": [group.asset for group in tracked.intent.body.classes],
            "needs": [reason_to_json(convert_need_to_reason(need)) for need in tracked.needs],
        }
        for tracked in tracked_intents[:STATUS_WAITING_MAX]
    ]


def describe_coalition(core: CoalitionCore, addresses: dict[str, tuple[str, ...]]) -> Coalition:
    """Return the coalition's members and policies, and how many faulty members it tolerates.

    `addresses` is keyed by node name.
    """
    epoch = core.record_set.epoch
    governance = core.record_set.get_governance()
    return {
        "name": epoch.body.coalition_name,
        "coalition": core.coalition.hex(),
        "epoch": epoch.number,
        "epoch_id": epoch.id.hex(),
        "certificate": epoch.body.certificate,
        "started": epoch.body.started,
        "quorum": epoch.quorum,
        "faults_tolerated": epoch.faults,
        "tolerance": describe_fault_tolerance(len(epoch.members), epoch.quorum),
        "members": [
            {
                "member": member.id,
                "namespaces": list(member.namespaces),
                "keys": [to_json_value(key) for key in member.keys],
                "nodes": _list_certified_nodes(core, member.id, addresses),
            }
            for member in epoch.members.values()
        ],
        "publishers": list(epoch.body.publishers),
        "engines": [engine.hex() for engine in epoch.body.engines],
        "authority_classes": [to_json_value(entry) for entry in governance.taxonomy.classes]
        if governance
        else [],
        "policies": [_describe_policy(core, digest) for digest in epoch.body.policies],
    }


def _list_certified_nodes(
    core: CoalitionCore, member: str, addresses: dict[str, tuple[str, ...]]
) -> list[CertifiedNode]:
    nodes: dict[str, tuple[int, CertifiedNode]] = {}
    for record in core.record_set.list_by_type(NodeCertificate):
        body = record.body
        if record.member != member:
            continue
        row: CertifiedNode = {
            "node": body.node,
            "certificate": record.id.hex(),
            "not_after": body.not_after,
            "in_force": body.not_before <= core.clock.now() < body.not_after,
            "revoked": get_revocation_status(core, record) == "revoked",
            "addresses": list(addresses.get(body.node, ())),
        }
        existing = nodes.get(body.node)
        if existing is None or record.header.number > existing[0]:
            nodes[body.node] = (record.header.number, row)
    return [nodes[name][1] for name in sorted(nodes)]


def _describe_policy(core: CoalitionCore, digest: bytes) -> PolicyEntry:
    record = core.record_set.find_by_body_digest("policy", digest)
    if not has_body_type(record, Policy):
        return {"digest": digest.hex(), "held": False}
    body = record.body
    return {
        "digest": digest.hex(),
        "held": True,
        "name": record.header.name,
        "record": record.id.hex(),
        "published_by": record.member,
        "assets": [_describe_asset_rule(rule) for rule in body.assets],
        "purposes": [to_json_value(purpose) for purpose in body.purposes],
        "weight_min": body.weight_min,
        "observation_weight": body.observation_weight,
        "rules": body.rules,
    }


def _describe_asset_rule(rule: AssetRule) -> GovernedAssets:
    return {
        "pattern": rule.pattern,
        "data_class": rule.data_class,
        "rows_by": rule.rows_by,
        "columns": {column.name: column.column_class for column in rule.columns},
    }


def collect_governed_patterns(core: CoalitionCore) -> dict[str, Any] | None:
    """Return the asset patterns that the node's coalitions govern, or `None` until all policies have arrived."""
    member = core.identity.member
    patterns = set[str]()
    namespaces = set[str]()
    for coalition in core.coalitions:
        governance = coalition.record_set.get_governance()
        if governance is None:
            return None
        patterns |= {rule.pattern for bundle in governance.policies for rule in bundle.policy.assets}
        own_member = governance.epoch.members.get(member)
        namespaces.update(own_member.namespaces if own_member is not None else ())
    for unavailable in core.coalitions.unavailable:
        patterns |= unavailable.patterns if unavailable.assets is not None else {EVERY_ASSET}
    return {"member": member, "patterns": sorted(patterns), "namespaces": sorted(namespaces)}


def build_governed_file(core: CoalitionCore) -> dict[str, Any] | None:
    """Return the content of `governed.json` apart from audit mode, or `None` until all policies have arrived."""
    if (fields := collect_governed_patterns(core)) is None:
        return None
    exact = sorted(
        {name for each in core.coalitions.list_active_cores() for name in iter_exact_entries(each)}
    )
    return fields | {"exact": exact, "has_relations_file": True}


def build_governed_assets_response(core: CoalitionCore) -> GovernedAssetsResponse:
    """Return the patterns of the assets that are governed, and of the assets that are in audit mode.

    This is for workers, which can't read the patterns from the node directory.

    Raises:
        `RequestRefusedError`: with the code `governance_missing`, if the node hasn't received the current taxonomy or
            policies.
    """
    fields = collect_governed_patterns(core)
    if fields is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    return GovernedAssetsResponse(**fields, observed=list(core.read_audit_mode().patterns))


def list_credential_entries(core: CoalitionCore) -> list[CredentialEntry]:
    """List all credentials that this node has, starting with this organization's."""
    rows: list[CredentialEntry] = []
    now = core.clock.now()
    replaced = compute_replacement_times(core, now)
    certifications = group_certification_entries(core)
    governance = core.record_set.get_governance()
    known_classes = (
        {entry.name for entry in governance.taxonomy.classes} if governance is not None else set[str]()
    )
    for record in core.record_set.list_by_type(Credential):
        body = record.body
        terms: CredentialTerms = to_json_value(body)
        row: CredentialEntry = {
            "credential": record.id.hex(),
            "member": record.member,
            **compute_credential_state(core, record, replaced, now),
            "under": record.authority.hex() if record.authority is not None else "",
            "classes_unknown": sorted(set(body.classes) - known_classes) if known_classes else [],
            **terms,
            "certifications": certifications.get(record.id, []),
        }
        rows.append(row)
    own_member = core.identity.member
    return sorted(rows, key=lambda row: (row["member"] != own_member, row["subject"], -row["not_before"]))
