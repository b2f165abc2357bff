"""Saves a trusted workload, and keeps its credential in each coalition consistent with its entry.

Partners can read credentials, so a workload's credential covers all of the organization's assets, as the default one
does. The node enforces the asset patterns in the entry. These functions work whether or not the node is running.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal, TypeAlias

from msgspec.structs import replace

from comity.attestation.authority.signing import compute_key_id
from comity.node.client.local_node import is_listening
from comity.node.client.workload_schemas import WORKLOAD_SUBJECT_PREFIX
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_view import get_epoch_taxonomy
from comity.node.coalition.memberships import find_coalition_problems, list_memberships
from comity.node.maintenance.expiry_renewal import deliver_renewals
from comity.node.maintenance.key_renewal import get_coalition_identity
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.expiry_dismissals import add_expiry_dismissals
from comity.node.node_dir.signing_devices import KeyReference
from comity.node.node_dir.worker_tokens import (
    WorkerToken,
    WorkloadTrust,
    build_unknown_worker_error,
    find_worker,
    revoke_worker_token,
    save_worker,
    validate_worker_name,
)
from comity.node.signing.context import SigningContext, decode_credential_body, now
from comity.node.signing.counterparts import find_revoked_ids, load_workload_credentials
from comity.node.signing.credentials import CredentialOptions, build_node_credential, generate_sequence_number
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.envelope import SignedRecord

CredentialState: TypeAlias = Literal["active", "missing", "expired", "revoked"]


@dataclass(frozen=True, slots=True)
class CredentialStatus:
    """A workload's newest credential in one coalition, which is the only one that the node uses."""

    coalition: str
    state: CredentialState = "missing"
    credential: str = ""
    ends: int = 0
    classes: tuple[str, ...] = ()
    realms: tuple[str, ...] = ()


class WorkloadCredentials:
    """The credentials that the organization has issued to this node's workloads in one coalition.

    Attributes:
        classes: The authority classes that the organization may grant in the coalition.
        records: The credentials by workload name, oldest first.
    """

    def __init__(self, signing: SigningContext, file: CoalitionFile) -> None:
        card = read_card(signing.home.card)
        taxonomy = get_epoch_taxonomy(file, file.epochs[-1])
        self.signing = signing
        self.name = file.name
        self.classes = {
            entry.name
            for entry in (taxonomy.classes if taxonomy is not None else ())
            if not entry.issuers or card.member in entry.issuers
        }
        self.revoked = find_revoked_ids(signing, card.member)
        self._issuing_keys = set(map(compute_key_id, file.get_member_keys(card.member)))
        self.records = load_workload_credentials(signing, card.member, {card.node_key})

    def get_status(self, workload: str) -> CredentialStatus:
        if not (records := self.records.get(workload)):
            return CredentialStatus(self.name)
        record = records[-1]
        body = decode_credential_body(records[-1])
        is_revoked = record.id in self.revoked or record.header.key not in self._issuing_keys
        state: CredentialState = (
            "revoked" if is_revoked else "active" if now() < body.not_after else "expired"
        )
        return CredentialStatus(self.name, state, record.id.hex(), body.not_after, body.classes, body.realms)

    def find_problem(self, worker: WorkerToken, trust: WorkloadTrust) -> str:
        """Explain why a workload needs a new credential in this coalition, or return an empty string."""
        status = self.get_status(worker.name)
        description = f"The credential for the workload {worker.name} in {self.name}"
        if status.state != "active":
            return f"{description} is {status.state}."
        if set(status.classes) != self.classes.intersection(trust.classes) or status.realms != (
            worker.realm,
        ):
            return f"{description} doesn't match the workload's classes or environment."
        return ""


def list_workload_credentials(signing: SigningContext) -> list[WorkloadCredentials]:
    """Load the workloads' credentials in every available coalition of which the organization is a member."""
    unavailable = find_coalition_problems(signing.home)
    return [
        WorkloadCredentials(signing.with_coalition(joined.file.coalition), joined.file)
        for joined in list_memberships(signing.home)
        if joined.summary.part == "member" and joined.home not in unavailable
    ]


def save_workload(
    signing: SigningContext, worker: WorkerToken, trust: WorkloadTrust, organization_key: KeyReference | None
) -> list[str]:
    """Save a validated entry, issue the credentials that it needs, and return warnings.

    Raises:
        `ConfigError`: if a class is unknown, or the organization key is needed but unavailable. Nothing has changed.
            Also raised if another command changes or revokes the workload before this one finishes.
        `NodeError`: if the node rejects a credential. Running the command again completes the change.
    """
    previous = find_worker(signing.home, worker.name)
    coalitions = list_workload_credentials(signing)
    stored = previous.trust if previous and previous.trust and not previous.trust.is_pending else None
    has_new_lifetime = stored is None or stored.days != trust.days
    has_new_terms = has_new_lifetime or not (
        previous and stored and (previous.realm, stored.classes) == (worker.realm, trust.classes)
    )
    image_warnings = [
        f"The image {image} is no longer allowed. To keep an image, repeat it with --image."
        for image in (stored.images if stored and trust.images else ())
        if image not in trust.images
    ]
    if not has_new_terms and worker != previous:
        # Deploying a new image must neither require the organization key nor replace a revoked credential.
        save_worker(signing.home, worker)
        problems = filter(None, (coalition.find_problem(worker, trust) for coalition in coalitions))
        return image_warnings + [
            f"{problem} To issue a new one, run: comity worker trust {worker.name}" for problem in problems
        ]
    if has_new_terms and (unavailable := find_coalition_problems(signing.home)):
        raise ConfigError(
            f"Can't issue the workload's credential in {', '.join(name for name, _ in unavailable.values())},"
            " which is unavailable. To find out why, run:",
            command="comity node doctor",
        )
    warnings = image_warnings + _check_classes(coalitions, trust.classes)
    outdated = [
        coalition for coalition in coalitions if has_new_lifetime or coalition.find_problem(worker, trust)
    ]
    records = _sign_credentials(outdated, worker, trust, organization_key) if outdated else []
    if find_worker(signing.home, worker.name) != previous:
        raise ConfigError(
            f"The workload {worker.name} was changed or revoked in the meantime, so nothing was saved."
        )
    if stored is None or previous != replace(
        worker, trust=replace(trust, classes=stored.classes, days=stored.days)
    ):
        # After a crash, the old subject must not have the new classes, nor the new subject the old ones.
        interim = replace(worker, trust=replace(trust, is_pending=True))
    else:
        # Running steps keep their access. After a crash, a rerun must not fall back to the old classes.
        interim = replace(worker, trust=replace(trust, days=stored.days))
    save_worker(signing.home, interim)
    for coalition, record in zip(outdated, records, strict=True):
        _deliver_credential(coalition.signing, record)
    if find_worker(signing.home, worker.name) != interim:
        raise ConfigError(
            f"The workload {worker.name} was changed or revoked in the meantime, and that change remains in"
            " effect. To see the result, run:",
            command="comity worker list",
        )
    save_worker(signing.home, worker)
    return warnings


def revoke_worker(signing: SigningContext, name: str) -> list[str]:
    """Delete the entry of a workload or token, and return the commands that revoke a workload's credentials.

    Without the entry, no caller can use those credentials. The newest are marked as dismissed, which distinguishes them
    from credentials whose entry was lost in a restore.

    Raises:
        `ConfigError`: if the name has neither an entry nor a credential.
    """
    validate_worker_name(name)
    # Delete the entry first, so that a damaged coalition can't delay or prevent the revocation.
    if has_entry := signing.home.get_worker_token_path(name).exists():
        revoke_worker_token(signing.home, name)
    coalitions: list[WorkloadCredentials] = []
    with suppress(ComityError):
        coalitions = [entry for entry in list_workload_credentials(signing) if name in entry.records]
        if coalitions:
            add_expiry_dismissals(signing.home, (entry.get_status(name).credential for entry in coalitions))
    if not (has_entry or coalitions):
        raise build_unknown_worker_error(signing.home, name)
    # The reason must not be `key_stolen`, which after a restore extends to every credential for the node's key.
    return [
        f"comity credential revoke {record.id.hex()[:16]} --reason workload_compromised"
        f" --coalition {quote_for_shell(coalition.name)}"
        for coalition in coalitions
        for record in coalition.records[name]
        if record.id not in coalition.revoked
    ]


def _check_classes(coalitions: Sequence[WorkloadCredentials], classes: Sequence[str]) -> list[str]:
    """Require each class in some coalition and some class in each coalition, and warn about any other gaps."""
    if not coalitions:
        raise ConfigError("This node doesn't belong to any coalition. Create or join one first.")
    warnings: list[str] = []
    for coalition in coalitions:
        for name in (name for name in classes if name not in coalition.classes):
            problem = (
                f"The taxonomy of {coalition.name} has no class {name!r:.80} that your organization may grant"
            )
            is_defined_elsewhere = any(name in other.classes for other in coalitions)
            if is_defined_elsewhere and not coalition.classes.isdisjoint(classes):
                warnings.append(f"{problem}, so the workload's credential there omits it.")
                continue
            parent = ', within = "data-steward"' if "data-steward" in coalition.classes else ""
            raise ConfigError(
                f"{problem}. Pass an available class to {'an additional ' if is_defined_elsewhere else ''}--class:"
                f" {', '.join(sorted(coalition.classes))}. Alternatively, add a [[classes]] entry to the coalition's"
                f' taxonomy.toml (name = "{name:.80}", weight = 600000{parent}), and publish the change with:',
                command=f"comity policy publish --taxonomy FILE --coalition {quote_for_shell(coalition.name)}",
            )
    return warnings


def _sign_credentials(
    coalitions: Sequence[WorkloadCredentials],
    worker: WorkerToken,
    trust: WorkloadTrust,
    key: KeyReference | None,
) -> list[SignedRecord]:
    first = coalitions[0].signing
    signer = first.load_organization_identity(key, first.read_coalition_id())
    records: list[SignedRecord] = []
    for coalition in coalitions:
        options = CredentialOptions(
            subject=WORKLOAD_SUBJECT_PREFIX + worker.name,
            kind="automation",
            classes=tuple(coalition.classes.intersection(trust.classes)),
            node_key=True,
            realms=(worker.realm,),
            days=trust.days,
        )
        body = build_node_credential(coalition.signing, options)
        if earlier := coalition.records.get(worker.name):
            if earlier[-1].header.at > now():
                raise ConfigError(
                    f"The credential for the workload {worker.name} is dated in the future, so a new one would"
                    " not replace it. Check this machine's clock, or revoke the workload and use another name."
                )
            body = replace(body, previous=earlier[-1].id)
        identity = get_coalition_identity(signer, coalition.signing, key)
        records.append(
            identity.create_record(
                "credential", body, now(), name=body.subject, number=generate_sequence_number()
            )
        )
    return records


def _deliver_credential(signing: SigningContext, record: SignedRecord) -> None:
    if not is_listening(signing.home.path):
        deliver_renewals(signing, [record], is_running=False)
        # A node that has started in the meantime may have read the coalition file before this change.
        signing.wait_for_node_startup()
    if is_listening(signing.home.path):
        signing.deliver(record, None)
