"""Verifies what a recognised coalition has signed: its chain of epochs, and the words of its members in a voucher.

The results depend only on the bytes, so they are cached: the same voucher comes with every ask of a day.

Spec: docs/spec/recognition.md section 3.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, TypeAlias

from comity.attestation.authority.epochs import EpochState, verify_genesis, verify_successor
from comity.attestation.authority.verification import KeyDirectory, verify
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.decision_inputs.vouchers import (
    VOUCHED,
    RecognizedEpoch,
    Voucher,
    VoucherSignature,
    VoucherStatement,
)
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import VOUCHER_S
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.verified import AnyRecord, is_a, only

KEPT_MAX: Final = 512
"""Results of each kind that are cached: the vouchers that two asks can name."""

_EpochLinks: TypeAlias = tuple[RecognizedEpoch, ...]


@dataclass(frozen=True, slots=True)
class VoucherQuorum:
    """The members that have signed a voucher, and the chain of their coalition up to the epoch of its statement."""

    chain: tuple[EpochState, ...]
    signers: tuple[str, ...]


def quorum_behind(voucher: Voucher, find: Callable[[bytes], AnyRecord | None]) -> VoucherQuorum | None:
    """The quorum of a voucher; None if an epoch or a word does not verify, or the words are too few."""
    links = _epochs_of_voucher(voucher, find)
    return _quorum(voucher, links) if len(links) == len(voucher.epochs) else None


def is_replaced_by(
    voucher: Voucher, later: RecognizedEpoch, find: Callable[[bytes], AnyRecord | None], t: int | None
) -> bool:
    """Whether an epoch follows that of a voucher, and has begun at t."""
    started = _successor_start_time(_epochs_of_voucher(voucher, find), later)
    return started is not None and (t is None or started <= t)


def signer_of(word: VoucherSignature, statement: VoucherStatement, epoch: EpochState) -> AnyRecord | None:
    """The observation in a word, if a node of a member of the epoch has signed the statement with it."""
    directory = KeyDirectory()
    directory.admit_members(epoch.body.members)
    try:
        certificate = verify(decode_record(word.certificate), directory)
        directory.admit(certificate)
        observed = verify(decode_record(word.observation), directory)
    except (VerificationError, DecodeError):
        return None
    header = observed.header
    is_sound = (
        is_a(certificate, NodeCertificate)
        and is_a(observed, Observation)
        and (header.authority, header.outcome, observed.body.claim) == (certificate.id, "observed", VOUCHED)
        and header.coalition == certificate.header.coalition == epoch.coalition
        and header.subject == (statement.digest(),)
        and observed.in_force(header.at)
        and statement.not_after <= header.at + VOUCHER_S
    )
    return observed if is_sound else None


def _epochs_of_voucher(voucher: Voucher, find: Callable[[bytes], AnyRecord | None]) -> _EpochLinks:
    return tuple(record.body for record in only(RecognizedEpoch, map(find, voucher.epochs)))


@lru_cache(maxsize=KEPT_MAX)
def _quorum(voucher: Voucher, links: _EpochLinks) -> VoucherQuorum | None:
    chain, statement = _chain(links), voucher.statement
    if not chain or (chain[-1].coalition, chain[-1].id) != (statement.coalition, statement.epoch):
        return None
    signed = only(Observation, (signer_of(word, statement, chain[-1]) for word in voucher.words))
    members, keys = {record.member for record in signed}, {record.header.key for record in signed}
    is_enough = len(members) == len(keys) == len(voucher.words) >= chain[-1].quorum
    return VoucherQuorum(chain, tuple(sorted(members))) if is_enough else None


@lru_cache(maxsize=KEPT_MAX)
def _chain(links: _EpochLinks) -> tuple[EpochState, ...]:
    """The epochs from a genesis on; empty if one of them does not verify."""
    states: list[EpochState] = []
    for link in links:
        if (state := _verified_next_epoch(states[-1] if states else None, link)) is None:
            return ()
        states.append(state)
    return tuple(states)


@lru_cache(maxsize=KEPT_MAX)
def _successor_start_time(links: _EpochLinks, later: RecognizedEpoch) -> int | None:
    chain = _chain(links)
    state = _verified_next_epoch(chain[-1], later) if chain else None
    return state.body.started if state is not None else None


def _verified_next_epoch(before: EpochState | None, link: RecognizedEpoch) -> EpochState | None:
    try:
        record = decode_record(link.epoch)
        if before is None:
            return verify_genesis(record)
        return verify_successor(before, record, [decode_record(commit) for commit in link.commits])
    except (VerificationError, DecodeError):
        return None
