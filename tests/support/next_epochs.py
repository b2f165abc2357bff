"""Builds signed successor epochs and ballot commits for a `MemoryCoalition`, for tests of coalition changes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.signing import add_signature
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.roots import Roots
from comity.protocol.bodies.governance import Commit, Member
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from memory_coalition import (
    BOARD,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    MemoryOrganization,
    derive_test_key,
)

EAST = "clinic-east.example"


def build_next_epoch(
    coalition: MemoryCoalition, started: int, *, after: SignedRecord | None = None, **changes: Any
) -> SignedRecord:
    """Build a signed epoch that follows `after`, or follows the first epoch by default.

    Args:
        changes: Fields to replace in the first epoch's body. There are two special keys: `without` lists the
            members that leave, and `signers` lists the members that sign if not all of them do.
    """
    founder = next(iter(coalition.members))
    genesis = coalition[founder].record_set.epochs[coalition.genesis.id]
    previous = after or coalition.genesis
    removed_members = changes.pop("without", ())
    signers = changes.pop("signers", ())
    members = tuple(member for member in genesis.body.members if member.id not in removed_members)
    if genesis.has_ballots:
        keys = zip(genesis.body.members, genesis.body.ballot_keys, strict=True)
        changes.setdefault(
            "ballot_keys",
            tuple(ballot_key for member, ballot_key in keys if member.id not in removed_members),
        )
    body = msgspec.structs.replace(
        genesis.body, **{"previous": previous.id, "started": started, "members": members, **changes}
    )
    author = (signers or (NORTH,))[0]
    record = coalition[author].owner.create_record("epoch", body, started, number=previous.header.number + 1)
    for name in sorted(signers or {*coalition.members, *(member.id for member in body.members)}):
        record = add_signature(record, derive_test_key(name))
    return record


def sign_ballot_commits(
    coalition: MemoryCoalition, epoch: SignedRecord, members: Iterable[str], ballot: int = 0
) -> list[SignedRecord]:
    """Return a ballot commit record for `epoch` from the node of each of `members`."""
    successor_body: Any = decode_body(epoch)
    body = Commit(salt=NO_SALT, previous=successor_body.previous, ballot=ballot, epoch=epoch.id)
    authors = [
        replace(coalition[name].node, signer=derive_test_key(f"{name}/node/n1"), authority=None)
        for name in members
    ]
    return [author.create_record("commit", body, START, subject=(epoch.id,)) for author in authors]


def build_coalition_after_ballot() -> MemoryCoalition:
    """Build a coalition in which three of four members have signed and committed a new epoch.

    The fourth member, the board, was down and doesn't know about the epoch.
    """
    coalition = MemoryCoalition(ballots=True)
    signers = (NORTH, SOUTH, INSTITUTE)
    epoch = build_next_epoch(coalition, START - 1, signers=signers, certificate="ballot")
    for name, organization in coalition.members.items():
        if name != BOARD:
            organization.record_set.adopt_epoch(epoch, commits=sign_ballot_commits(coalition, epoch, signers))
    return coalition


def build_bundle_after_two_ballots() -> tuple[Bundle, Roots]:
    """Return a small bundle and the roots of a coalition that two ballots have changed.

    The first ballot removes the board and admits another clinic. The second replaces the south clinic's ballot key. The
    bundle's target is a record of the new clinic.
    """
    coalition = MemoryCoalition(ballots=True)
    coalition.members[EAST] = MemoryOrganization(EAST, coalition.genesis.id, coalition.genesis)
    record_set = coalition[NORTH].record_set
    names = sorted((NORTH, SOUTH, INSTITUTE, EAST))
    members = tuple(Member(name, (derive_test_key(name).public_key,), (name,)) for name in names)
    nodes = {name: f"{name}/node/n1" for name in names}
    for started, signers, committers in (
        (START - 2_000, (NORTH, SOUTH, INSTITUTE, EAST), (NORTH, SOUTH, INSTITUTE)),
        (START - 1_000, (SOUTH, INSTITUTE, EAST), (SOUTH, INSTITUTE, EAST)),
    ):
        epoch = build_next_epoch(
            coalition,
            started,
            after=record_set.epoch.verified.record,
            signers=signers,
            certificate="ballot",
            members=members,
            ballot_keys=tuple(derive_test_key(nodes[name]).public_key for name in names),
        )
        record_set.adopt_epoch(epoch, commits=sign_ballot_commits(coalition, epoch, committers, ballot=7))
        nodes[SOUTH] = f"{SOUTH}/node/n2"
    target = coalition[EAST].owner_policy(any_=("standing", START + YEAR))
    record_set.admit([target])
    newest = record_set.epoch
    roots = Roots(newest.coalition, newest.number, newest.id, "test", START)
    return export_bundle((target.id,), record_set), roots
