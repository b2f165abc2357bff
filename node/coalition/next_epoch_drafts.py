"""Drafts the next epoch of an existing coalition, with different members, keys, policies, or engines.

This is used by `comity coalition admit`, `dismiss`, `leave`, `rekey`, and `upgrade`, and to publish new policies.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypedDict, Unpack

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.epochs import BALLOT_KEYS
from comity.attestation.authority.signing import Signer, add_signature, compute_key_id
from comity.attestation.bundles.engine_ids import ENGINES, compute_engine_id, compute_vectors_digest
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile, MemberEntry
from comity.node.coalition.epoch_signing import (
    compute_body_digest,
    compute_policy_digests,
    decode_epoch,
    finalize_draft_if_signed,
    list_signature_suites,
    sign_epoch,
    sign_policy_records,
)
from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.coalition.policy_editions import require_supported_policies
from comity.node.coalition.rule_parameters import require_known_policy_parameters
from comity.node.node_dir.keystore import (
    PassphraseCallback,
    is_encrypted,
    is_public_key_file,
    load_key,
    load_public_key,
)
from comity.node.node_dir.signing_devices import SigningDevice
from comity.protocol.bodies.governance import Epoch, Member, PublicKey, Taxonomy
from comity.protocol.decision_inputs.editions import Edition, select_engine
from comity.protocol.errors import ConfigError

BALLOT_MEMBERS_MIN: Final = 4
"""The minimum coalition size at which ballots are useful. In a smaller coalition, all members must agree anyway. They
do so with their organization keys and without any node, so that a lost node never blocks a change.
"""
KEYS_MAX: Final = 8
"""The maximum number of keys that an epoch allows for one organization."""


class EpochChanges(TypedDict, total=False):
    """The changes to make in the next epoch. Anything that is omitted stays as it is in the latest epoch."""

    cards: Sequence[Card]
    """The cards of new members."""
    without: str
    """A member to remove."""
    keys: tuple[PublicKey, ...]
    """The drafting organization's keys, starting with this epoch."""
    voter: PublicKey | None
    """The key with which the drafting organization's node votes in ballots, starting with this epoch."""
    taxonomy: Taxonomy | None
    policies: Sequence[NamedPolicy] | None
    publishers: Iterable[str]
    upgrade: bool
    """Whether the epoch accepts only the newest policy engine. Every member's node must support that engine by then."""
    ballots: bool
    """Whether the epoch enables ballots, so that later epochs need only a quorum instead of all members."""


def draft_next_epoch(
    file: CoalitionFile, identity: SigningIdentity, now: int, **changes: Unpack[EpochChanges]
) -> CoalitionFile:
    """Draft the next epoch of an existing coalition, with changes such as new members, taxonomy, or policies.

    Raises:
        `ConfigError`: if the coalition has not been created yet, already has a draft, or is too small for ballots, or
            if the changes don't form a valid epoch.
    """
    if not file.epochs:
        raise ConfigError(
            "The coalition has not been created yet, because not all members have signed its first epoch."
        )
    if file.draft is not None:
        raise ConfigError(
            f"A draft of epoch {file.draft.header.number} is already awaiting signatures. Finish signing it"
            " first."
        )
    newest = file.epochs[-1]
    before = decode_epoch(newest)
    number = newest.header.number + 1
    entries = _build_member_entries(file, identity, changes)
    next_members = _compute_next_members(before, changes)
    taxonomy = changes.get("taxonomy")
    policies = changes.get("policies") or ()
    epoch_fields: dict[str, Any] = {
        "salt": NO_SALT,
        "started": max(now, before.started),
        "previous": newest.id,
        "members": tuple(entries[member].to_member() for member in next_members),
        "certificate": "ballot" if before.ballot_keys else "unanimous",
        # A raised quorum was chosen for the previous number of members, so reset it if that number changes.
        "quorum": before.quorum if len(next_members) == len(before.members) else 0,
        "publishers": tuple(
            sorted(set(changes.get("publishers", before.publishers)) - {changes.get("without", "")})
        ),
        **_compute_next_engines(before, upgrade=changes.get("upgrade", False)),
    }
    if changes.get("ballots") and len(next_members) < BALLOT_MEMBERS_MIN:
        raise ConfigError(
            f"Ballots require at least {BALLOT_MEMBERS_MIN} members. In a smaller coalition, a quorum already"
            " consists of all members."
        )
    if changes.get("ballots") and before.ballot_keys and not changes.get("upgrade"):
        raise ConfigError("The coalition already uses ballots, so there is nothing to change.")
    epoch_fields |= {
        BALLOT_KEYS: (),
        "critical": tuple(name for name in before.critical if name != BALLOT_KEYS),
    }
    if (changes.get("ballots") or before.ballot_keys) and len(next_members) >= BALLOT_MEMBERS_MIN:
        voter = changes.get("voter")
        chosen_keys = {identity.member: voter} if voter is not None else {}
        epoch_fields |= {
            BALLOT_KEYS: tuple(
                _choose_next_ballot_key(entries[member], before, chosen_keys) for member in next_members
            ),
            "critical": tuple(sorted({*before.critical, BALLOT_KEYS})),
        }
    if taxonomy is not None:
        epoch_fields["taxonomy"] = compute_body_digest(taxonomy)
    if changes.get("policies") is not None:
        epoch_fields["policies"] = compute_policy_digests(policies)
        require_known_policy_parameters(policies, get_epoch_policies(file, newest))
    require_supported_policies(policies, epoch_fields["engines"], is_shared=len(next_members) > 1)
    epoch_fields["suites"] = _compute_next_suites(before, epoch_fields["members"])
    draft = sign_epoch(identity, msgspec.structs.replace(before, **epoch_fields), now, number=number)
    records = sign_policy_records(identity, taxonomy, policies, now, number=number)
    return CoalitionFile(file.name, now, tuple(entries.values()), (*file.records, *records), draft)


def _build_member_entries(
    file: CoalitionFile, identity: SigningIdentity, changes: EpochChanges
) -> dict[str, MemberEntry]:
    """Return the member entries from the coalition file, keyed by ID, with new members and key changes applied."""
    entries = {entry.id: entry for entry in file.members}
    entries |= {card.member: card.to_member_entry() for card in changes.get("cards", ())}
    if keys := changes.get("keys"):
        entries[identity.member] = replace(entries[identity.member], keys=keys)
    return entries


def _compute_next_members(before: Epoch, changes: EpochChanges) -> list[str]:
    """Return the sorted IDs of the next epoch's members.

    Raises:
        `ConfigError`: if a new member already belongs, or if the departing organization is not a member or is the last
            one.
    """
    current = {member.id for member in before.members}
    leaving = changes.get("without", "")
    joining = {card.member for card in changes.get("cards", ())}
    if duplicates := joining & current:
        raise ConfigError(f"{min(duplicates)} is already a member.")
    if leaving and leaving not in current:
        raise ConfigError(f"{leaving} is not a member. The members are: {', '.join(sorted(current))}")
    if current == {leaving}:
        raise ConfigError(
            "The last member can't leave a coalition. To shut down the coalition, stop that member's node."
        )
    return sorted((current | joining) - {leaving})


def _compute_next_suites(before: Epoch, members: Sequence[Member]) -> tuple[str, ...]:
    """Return the signature algorithms (suites) that the next epoch must list in order to support its members' keys.

    Raises:
        `ConfigError`: if a partner's node may be running a Comity version that cannot verify one of the keys.
    """
    suites = list_signature_suites(members)
    new = set(suites) - set(before.suites)
    if new and len(before.members) > 1 and select_engine(before.engines, ENGINES)[1] < Edition.FOURTH:
        raise ConfigError(
            f"Nodes older than Comity 0.3.0 can't verify {min(new)} keys, and this coalition still allows"
            " such nodes. First upgrade all nodes, then run `comity coalition upgrade` and have the members"
            " sign its draft."
        )
    return suites


def _compute_next_engines(before: Epoch, *, upgrade: bool) -> dict[str, Any]:
    if upgrade and before.engines == (compute_engine_id(),):
        raise ConfigError(
            "The coalition already uses the newest evaluation rules that this version of Comity supports."
        )
    if upgrade or not any(engine in ENGINES for engine in before.engines):
        return {"engines": (compute_engine_id(),), "vectors": compute_vectors_digest()}
    return {"engines": before.engines}


def get_ballot_key(epoch: Epoch, member: str) -> PublicKey | None:
    """Return the key with which a member votes in ballots on the next epoch, or `None` if it has none."""
    keys = zip((entry.id for entry in epoch.members), epoch.ballot_keys, strict=False)
    return dict(keys).get(member)


def _choose_next_ballot_key(
    entry: MemberEntry, before: Epoch, chosen_keys: Mapping[str, PublicKey]
) -> PublicKey:
    """Choose the ballot key to list for a member in the next epoch.

    A member uses its ballot key to vote on new epochs. The first of these keys that exists is chosen:

    1. A key that the member has requested.
    2. The member's current ballot key.
    3. The key of the member's first node.

    No one else can change a member's ballot key, because the member must sign that change.
    """
    key = chosen_keys.get(entry.id, get_ballot_key(before, entry.id))
    if key is not None:
        return key
    if not entry.nodes:
        raise ConfigError(
            f"The coalition file lists no node for {entry.id}. Ballots require a node for every member."
        )
    return entry.nodes[0].key


def load_organization_keys(
    sources: Sequence[Path | SigningDevice], passphrase: PassphraseCallback
) -> tuple[tuple[PublicKey, ...], Signer | None]:
    """Load keys from files and signing devices, and return all public keys and the first key that can sign, if any.

    Raises:
        `ConfigError`: if a file does not contain a key.
    """
    public: list[PublicKey] = []
    private: Signer | None = None
    for source in sources:
        if isinstance(source, SigningDevice):
            key: Signer = source
        elif is_public_key_file(source):
            public.append(load_public_key(source))
            continue
        else:
            key = load_key(source, passphrase=passphrase(source) if is_encrypted(source) else None)
        public.append(key.public_key)
        private = private or key
    return tuple(public), private


def draft_key_change(
    file: CoalitionFile,
    identity: SigningIdentity,
    now: int,
    *,
    add: Sequence[PublicKey],
    drop: Sequence[PublicKey],
    signer: Signer | None,
    voter: PublicKey | None = None,
) -> CoalitionFile:
    """Draft an epoch that adds or removes an organization's keys, and sign the draft as that organization.

    Args:
        identity: the organization's signing identity, which uses one of its current keys.
        signer: a signer for one of the new keys. If the key of `identity` is being removed, this new key must also sign
            the draft.
        voter: the key that the organization's node will use in ballots (votes on a new epoch).

    Raises:
        `ConfigError`: if nothing would change, if no keys or too many keys would remain, if a key to remove is unknown,
            or if a new key must sign but is unavailable.
    """
    before = file.get_member_keys(identity.member)
    unknown = [compute_key_id(key).hex()[:16] for key in drop if key not in before]
    if unknown:
        raise ConfigError(f"The latest epoch doesn't list key {unknown[0]} for {identity.member}.")
    keys = (*(key for key in before if key not in drop), *(key for key in add if key not in before))
    if not 1 <= len(keys) <= KEYS_MAX:
        raise ConfigError(
            f"An organization must have 1 to {KEYS_MAX} keys, but {identity.member} would have {len(keys)}."
        )
    newest = decode_epoch(file.epochs[-1]) if file.epochs else None
    is_voter_new = newest is not None and newest.ballot_keys and voter not in (None, *newest.ballot_keys)
    if keys == before and not is_voter_new:
        raise ConfigError(f"{identity.member} already has exactly these keys, so there is nothing to change.")
    if (
        identity.signer.public_key not in keys
        and signer is not None
        and signer.public_key in set(before) & set(keys)
    ):
        # A node stores only one signature per member, so two keys that are both currently valid must not both sign.
        identity = replace(identity, signer=signer)
    draft_file = draft_next_epoch(file, identity, now, keys=keys, voter=voter)
    if identity.signer.public_key not in keys and draft_file.draft is not None:
        if signer is None or signer.public_key not in keys:
            raise ConfigError(
                "You are removing the key that signs this change, so a new key must also sign it. Pass the"
                " new key's private key file or key address to --add."
            )
        draft_file = replace(draft_file, draft=add_signature(draft_file.draft, signer))
    return finalize_draft_if_signed(draft_file)


def update_card_key(current_file: CoalitionFile, newer_file: CoalitionFile, card: Card) -> Card:
    """Return a node's card with its organization key updated to the key that a newer coalition file lists.

    The new key can be trusted because the organization signed the newer epoch with one of its previous keys. If the key
    on the card never belonged to the organization, the card is returned unchanged, so that a later check rejects it.
    """
    before = current_file.get_member_keys(card.member)
    after = newer_file.get_member_keys(card.member)
    if card.organization_key in after or card.organization_key not in before or not after:
        return card
    return replace(card, organization_key=next((key for key in after if key not in before), after[0]))
