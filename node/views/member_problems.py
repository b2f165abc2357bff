"""Explains a member's problem in the node status, and suggests a fix.

The problems concern certificates, duplicate nodes, connections, and misbehavior. These functions run on the worker
thread.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from comity.attestation.authority.signing import compute_key_id
from comity.attestation.state_machines.node_certificates import (
    is_signed_by_current_key,
    list_expired_certificates,
    list_valid_certificates,
)
from comity.gossip.transport import ConnectionFault, PeerFault
from comity.node.core.coalitions import get_certificate_expiry
from comity.node.core.core import CoalitionCore
from comity.node.core.cosigning import list_log_fork_proofs
from comity.node.core.peers import PeerConnection
from comity.node.views.connectivity import ConnectionView
from comity.protocol.bodies import accountability
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.responses import MemberMisbehavior, UnavailableCoalition

JOIN_COMMAND: Final = "comity coalition join FILE"
RENEW_COMMAND: Final = "comity renew"
KEY_RENEW_COMMAND: Final = "comity key renew --organization-key FILE"

TIMESTAMP_MAX: Final = 253_402_300_799
"""The last second of the year 9999. Someone who has the node's key can claim a ballot time too large to format as a
date.
"""
PROOFS_SHOWN_MAX: Final = 3
"""The maximum number of misbehavior proofs that the status lists for one member."""


@dataclass(frozen=True, slots=True)
class MemberProblem:
    """A problem with a member's node, as shown in the node status.

    `fix_command` is a command that fixes the problem, to be run on this node or by the other member. It is empty if
    there is none.
    """

    message: str = ""
    fix_command: str = ""


def find_member_problem(
    core: CoalitionCore, member: str, connections: Mapping[str, PeerConnection], *, connected: bool
) -> MemberProblem:
    """Diagnose a member, or this node itself. The returned problem has an empty message if nothing is wrong."""
    if member == core.identity.member:
        problem = _find_own_node_problem(core, connections)
        return problem if problem.message else _find_multiple_nodes_problem(core, member)
    faults = {
        node: peer.fault for node, peer in connections.items() if get_member_id(node) == member and peer.fault
    }
    duplicate_node = next(
        (node for node, report in faults.items() if report.fault is ConnectionFault.TWICE), None
    )
    if duplicate_node is not None:
        return MemberProblem(
            f"two nodes with the identity {duplicate_node} keep disconnecting each other. {member} must stop one of"
            " them"
        )
    if certificate_problem := _find_certificate_problem(core, member):
        return certificate_problem
    return _find_removed_key_problem(core, member) if connected else _find_connection_problem(member, faults)


def find_voting_members(core: CoalitionCore) -> frozenset[str]:
    """Return the members whose votes would be valid in the latest epoch.

    A node's vote is valid if the node's certificate was signed by one of its organization's current keys.
    """
    record_set = core.record_set
    identity = core.identity
    voting = {
        r.member
        for r in list_valid_certificates(record_set, core.clock.now())
        if is_signed_by_current_key(r, record_set)
    }
    current_certificate = record_set.get(identity.signing_identity.authority)
    if current_certificate is not None and not is_signed_by_current_key(current_certificate, record_set):
        # Even if a newer certificate exists, the node doesn't use it until it restarts.
        voting.discard(identity.member)
    return frozenset(voting) - record_set.find_double_voters(record_set.epoch.id)


def explain_why_undecidable(core: CoalitionCore, connections: Mapping[str, PeerConnection]) -> str:
    """Explain why no decision can be made, if the disk was reverted or members can't connect to each other.

    Return an empty string in every other case.
    """
    if core.is_disk_reverted:
        return (
            "this node's disk was reverted to an earlier state, or its store was modified. It will not sign"
            f" anything until it has a new key. Stop the node and run `{core.key_renewal_command}`"
        )
    return ConnectionView(core, connections).explain_missing_quorum()


def list_unavailable_coalitions(core: CoalitionCore) -> list[UnavailableCoalition]:
    """List the node's other coalitions in which it can't make decisions, except those that it left deliberately."""
    coalitions = core.coalitions
    rows = [
        (unavailable.name, unavailable.coalition, unavailable.problem)
        for unavailable in coalitions.unavailable
    ]
    for other in coalitions.list_other_cores(core):
        if coalitions.find_successor(other) is not None or other.has_left():
            continue
        epoch = other.record_set.epoch
        member = other.identity.member
        if member not in epoch.members:
            reason = f"{member} is not a member as of epoch {epoch.number}"
            if coalitions.has_unconfirmed_dismissal(other):
                reason += (
                    ". Steps that this coalition governs are refused until you confirm that you have left it"
                )
            rows.append((other.name, other.coalition.hex(), reason))
        elif (expires_at := get_certificate_expiry(other)) is not None and expires_at <= other.clock.now():
            rows.append((other.name, other.coalition.hex(), _find_own_node_problem(other, {}).message))
    return [{"name": name, "coalition": coalition, "problem": problem} for name, coalition, problem in rows]


def _find_removed_key_problem(core: CoalitionCore, member: str) -> MemberProblem:
    """Report a problem if all of a member's active certificates were signed by keys that have been removed.

    Otherwise, fall back to `_find_multiple_nodes_problem`.
    """
    certificates = [
        r for r in list_valid_certificates(core.record_set, core.clock.now()) if r.member == member
    ]
    if not certificates or any(is_signed_by_current_key(record, core.record_set) for record in certificates):
        return _find_multiple_nodes_problem(core, member)
    return MemberProblem(
        "the organization removed the key that signed its node's certificate, so its votes are ignored. It"
        " must renew the certificate and restart its node",
        KEY_RENEW_COMMAND,
    )


def _find_multiple_nodes_problem(core: CoalitionCore, member: str) -> MemberProblem:
    """Report a problem if a member has several nodes that can vote (docs/spec/decision.md section 5.5).

    The suggested fix is to keep one node and revoke the others. If one of the nodes casts the member's votes on
    configuration changes, that node is kept. Otherwise, the node that was certified first is kept.

    Nodes are counted by name, so a node that gets a new key or is restored still counts as the same node.
    """
    record_set = core.record_set
    in_force = [r for r in list_valid_certificates(record_set, core.clock.now()) if r.member == member]
    nodes = {r.body.node for r in in_force if is_signed_by_current_key(r, record_set)}
    if len(nodes) <= 1 or len(record_set.epoch.members) == 1:
        return MemberProblem()
    ballot_key = record_set.epoch.get_ballot_key_id(member)
    issued = (
        r for r in record_set.list_by_type(NodeCertificate) if r.member == member and r.body.node in nodes
    )
    primary_node = min(
        issued, key=lambda r: (compute_key_id(r.body.key) != ballot_key, r.header.at, r.body.node)
    ).body.node
    extra = next(r for r in in_force if r.body.node != primary_node)
    return MemberProblem(
        f"{member} has {len(nodes)} nodes that can vote. These nodes do not share their votes, so a"
        f" dishonest member could obtain two different votes from {member} in one round. {member} should"
        f" permanently stop {extra.body.node} and revoke its certificate",
        f"comity credential revoke {extra.id.hex()[:16]} --organization-key FILE",
    )


def _find_own_node_problem(core: CoalitionCore, connections: Mapping[str, PeerConnection]) -> MemberProblem:
    now = core.clock.now()
    identity = core.identity
    certificate = core.record_set.get(identity.signing_identity.authority, NodeCertificate)
    expires_at = get_certificate_expiry(core)
    newest = max(
        (r for r in core.record_set.list_by_type(NodeCertificate) if r.header.name == identity.node),
        key=lambda r: r.header.number,
        default=certificate,
    )
    has_newer = (
        newest is not None and certificate is not None and newest.header.number > certificate.header.number
    )
    if expires_at is not None and expires_at <= now:
        return MemberProblem(
            f"this node's certificate expired on {format_utc_timestamp(expires_at)}, so its votes are ignored",
            RENEW_COMMAND,
        )
    if certificate is not None and not is_signed_by_current_key(certificate, core.record_set):
        message = (
            "your organization removed the key that signed this node's certificate, so the node's votes are"
            " ignored"
        )
        if any(
            r.body.node == identity.node and is_signed_by_current_key(r, core.record_set)
            for r in list_valid_certificates(core.record_set, now)
        ):
            return MemberProblem(f"{message}. Restart the node so that it uses its new certificate")
        return MemberProblem(f"{message}. Renew the certificate and restart the node", KEY_RENEW_COMMAND)
    own_connection = connections.get(identity.node)
    if own_connection is not None and own_connection.fault is not None:
        return MemberProblem(
            f"another node is running with this node's identity, {identity.node}, possibly from a copy of"
            " the node directory. Stop one of them immediately, because they will sign conflicting records",
        )
    if has_newer and newest is not None and newest.body.key != identity.signing_identity.signer.public_key:
        return MemberProblem(
            f"your organization has certified a newer key for {identity.node}. If this node directory"
            " contains the new key, restart the node. If the node was restored on another machine, shut"
            " this one down permanently, because the two will sign conflicting records"
        )
    if (until := core.epoch_chooser.get_ballot_resume_time()) is not None:
        return MemberProblem(
            "this node's clock was ahead, so it cannot take part in ballots on the next configuration"
            f" version (epoch) until {format_utc_timestamp(min(until, TIMESTAMP_MAX))}"
        )
    return MemberProblem()


def _find_certificate_problem(core: CoalitionCore, member: str) -> MemberProblem | None:
    now = core.clock.now()
    if any(record.member == member for record in list_valid_certificates(core.record_set, now)):
        return None
    expiry_times = [
        r.body.not_after for r in list_expired_certificates(core.record_set, now) if r.member == member
    ]
    if expiry_times:
        return MemberProblem(
            "the latest certificate that this node has for the member expired on"
            f" {format_utc_timestamp(max(expiry_times))}. The"
            " member must renew it, and its node will then send the new certificate automatically",
            RENEW_COMMAND,
        )
    return MemberProblem(
        "this node has no valid certificate for any of the member's nodes. The certificate was revoked or"
        f" has not been received. Join using the latest coalition file from {member}",
        JOIN_COMMAND,
    )


def _find_connection_problem(member: str, faults: Mapping[str, PeerFault]) -> MemberProblem:
    for node, peer_fault in sorted(faults.items()):
        if peer_fault.fault is ConnectionFault.OTHER_KEY:
            return MemberProblem(
                f"the node at {peer_fault.detail} presented a key that does not match the certificate on"
                f" record for {node}. Either the address is wrong or the node has new keys. Join using the"
                f" latest coalition file from {member}",
                JOIN_COMMAND,
            )
        if peer_fault.fault is ConnectionFault.TURNED_AWAY:
            return MemberProblem(
                f"{node} responds but then closes the connection. If another node is running with this"
                f" node's identity, stop it. Otherwise, {member} does not have this node's certificate and"
                " must join using this node's latest coalition file",
                JOIN_COMMAND,
            )
        if peer_fault.fault is ConnectionFault.UNREACHABLE and peer_fault.detail:
            return MemberProblem(f"the node is unreachable: {peer_fault.detail}")
    return MemberProblem()


def summarize_misbehavior_proofs(core: CoalitionCore) -> dict[str, MemberMisbehavior]:
    """Summarize, for each member, the valid proofs that it has signed contradictory statements.

    Each summary has the total number of proofs, and lists up to `PROOFS_SHOWN_MAX` of them. Proofs that the member
    signed two conflicting histories of its log come first.
    """
    accused = core.record_set.accusations.get_proof_ids_by_member()
    log_proofs = dict[str, dict[bytes, str]]()
    for proof, conflict in list_log_fork_proofs(core):
        log_proofs.setdefault(get_member_id(conflict.certificate.node), {})[proof.id] = (
            conflict.certificate.node
        )
    by_member: dict[str, MemberMisbehavior] = {}
    for member in sorted({*accused, *log_proofs}):
        ids = [*log_proofs.get(member, ()), *sorted(accused.get(member, ()))]
        first = core.record_set.get_all(ids[:PROOFS_SHOWN_MAX], accountability.MisbehaviorProof)
        by_member[member] = {
            "count": len(ids),
            "proofs": [
                {"id": r.id.hex(), "rule": r.body.rule, "by": r.member, "at": r.header.at} for r in first
            ],
        }
        if member in log_proofs:
            by_member[member]["two_histories"] = (
                f"{log_proofs[member][ids[0]]} has signed two conflicting histories of its log. Either its disk"
                " was reverted to an earlier state or it is dishonest. Its votes are still counted"
            )
    return by_member
