"""Verifies the epochs and signatures behind a voucher from another coalition that this one recognizes.

The same voucher accompanies every vote request for a day, so the results are cached. Caching is safe because they
depend only on the input bytes.

Spec: docs/spec/recognition.md section 3.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, TypeAlias

from comity.attestation.authority.epochs import EpochState, verify_genesis, verify_successor
from comity.attestation.authority.verification import KeyDirectory, verify_record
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
from comity.protocol.serialization.verified import AnyRecord, filter_by_body_type, has_body_type

CACHED_RESULTS_MAX: Final = 512
"""The number of results that each cache stores, which equals the number of vouchers that two vote requests can list."""

_EpochLinks: TypeAlias = tuple[RecognizedEpoch, ...]


@dataclass(frozen=True, slots=True)
class VoucherQuorum:
    """The members that signed a voucher, and their coalition's chain of epochs up to the voucher's epoch."""

    chain: tuple[EpochState, ...]
    signers: tuple[str, ...]


def verify_voucher_quorum(
    voucher: Voucher, find: Callable[[bytes], AnyRecord | None]
) -> VoucherQuorum | None:
    """Verify a voucher's epochs and signatures, and return the quorum that signed it.

    Return `None` if an epoch or a signature is invalid, or if there are too few signatures.
    """
    links = _collect_voucher_epochs(voucher, find)
    return _verify_quorum(voucher, links) if len(links) == len(voucher.epochs) else None


def is_voucher_superseded(
    voucher: Voucher, later: RecognizedEpoch, find: Callable[[bytes], AnyRecord | None], t: int | None
) -> bool:
    """Check whether the epoch under which a voucher was signed has been replaced by the epoch `later`.

    `later` must be a valid successor of that epoch, and must have started by time `t`. If `t` is `None`, the start time
    is not checked.
    """
    started = _get_successor_start_time(_collect_voucher_epochs(voucher, find), later)
    return started is not None and (t is None or started <= t)


def verify_voucher_signature(
    signature: VoucherSignature, statement: VoucherStatement, epoch: EpochState
) -> AnyRecord | None:
    """Verify one member's signature on a voucher, and return the signed record that serves as the signature.

    `statement` is the voucher's content. Return `None` unless it was validly signed by the node of a member of `epoch`.
    """
    directory = KeyDirectory()
    directory.add_member_keys(epoch.body.members)
    try:
        certificate = verify_record(decode_record(signature.certificate), directory)
        directory.add_certified_key(certificate)
        observation = verify_record(decode_record(signature.observation), directory)
    except (VerificationError, DecodeError):
        return None
    header = observation.header
    is_valid = (
        has_body_type(certificate, NodeCertificate)
        and has_body_type(observation, Observation)
        and (header.authority, header.outcome, observation.body.claim)
        == (certificate.id, "observed", VOUCHED)
        and header.coalition == certificate.header.coalition == epoch.coalition
        and header.subject == (statement.compute_digest(),)
        and observation.is_in_force(header.at)
        and statement.not_after <= header.at + VOUCHER_S
    )
    return observation if is_valid else None


def _collect_voucher_epochs(voucher: Voucher, find: Callable[[bytes], AnyRecord | None]) -> _EpochLinks:
    return tuple(record.body for record in filter_by_body_type(RecognizedEpoch, map(find, voucher.epochs)))


@lru_cache(maxsize=CACHED_RESULTS_MAX)
def _verify_quorum(voucher: Voucher, links: _EpochLinks) -> VoucherQuorum | None:
    chain = _verify_chain(links)
    statement = voucher.statement
    if not chain or (chain[-1].coalition, chain[-1].id) != (statement.coalition, statement.epoch):
        return None
    signed = filter_by_body_type(
        Observation,
        (verify_voucher_signature(signature, statement, chain[-1]) for signature in voucher.words),
    )
    members = {record.member for record in signed}
    keys = {record.header.key for record in signed}
    has_quorum = len(members) == len(keys) == len(voucher.words) >= chain[-1].quorum
    return VoucherQuorum(chain, tuple(sorted(members))) if has_quorum else None


@lru_cache(maxsize=CACHED_RESULTS_MAX)
def _verify_chain(links: _EpochLinks) -> tuple[EpochState, ...]:
    """Verify a chain of epochs from the first epoch onward, or return an empty tuple if any epoch is invalid."""
    states: list[EpochState] = []
    for link in links:
        if (state := _verify_next_epoch(states[-1] if states else None, link)) is None:
            return ()
        states.append(state)
    return tuple(states)


@lru_cache(maxsize=CACHED_RESULTS_MAX)
def _get_successor_start_time(links: _EpochLinks, later: RecognizedEpoch) -> int | None:
    chain = _verify_chain(links)
    state = _verify_next_epoch(chain[-1], later) if chain else None
    return state.body.started if state is not None else None


def _verify_next_epoch(previous: EpochState | None, link: RecognizedEpoch) -> EpochState | None:
    try:
        record = decode_record(link.epoch)
        if previous is None:
            return verify_genesis(record)
        return verify_successor(previous, record, [decode_record(commit) for commit in link.commits])
    except (VerificationError, DecodeError):
        return None
