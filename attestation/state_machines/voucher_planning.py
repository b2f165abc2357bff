"""Plans which vouchers a carrier collects, renews, or revokes, and assembles them from members' signatures.

A carrier is a member of two coalitions. It collects signatures in the source (`lower`) coalition, and publishes the
voucher in the destination (`upper`) coalition.

This module does no I/O. Both the node and the simulation call `check_crossings`, then `plan_vouchers`, and then collect
signatures for each `PendingVoucher`.

Spec: docs/spec/recognition.md section 5.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.recognized_coalitions import verify_voucher_signature
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import collect_verification_records
from comity.attestation.state_machines.vote_request_records import select_records_within_size
from comity.attestation.state_machines.voucher_lookup import find_covering_vouchers, iter_valid_vouchers
from comity.attestation.state_machines.voucher_signing import VoucherChecker
from comity.protocol.bodies.execution import Transition
from comity.protocol.bodies.governance import Revocation
from comity.protocol.bodies.outcome import Cause
from comity.protocol.decision_inputs.vouchers import (
    Destination,
    RecognizedEpoch,
    Voucher,
    VoucherCandidate,
    VoucherSignature,
    VoucherStatement,
)
from comity.protocol.exchange.frames import DeclineFrame, PeerResponse, RecordsFrame, VoucherRequestFrame
from comity.protocol.limits import (
    MEMBERS_MAX,
    ONWARD_CROSSINGS_MAX,
    VOTE_REQUEST_BYTES_MAX,
    VOTE_REQUEST_PAST_S,
    VOUCHER_S,
    VOUCHER_VERSIONS_MAX,
)
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord, peek_record_id

RENEW_BEFORE_EXPIRY_S: Final = VOUCHER_S // 2
"""A voucher is renewed when it has this many seconds left. The source coalition can lack a quorum for this long without
affecting the destination coalition.
"""
SURPLUS_VOUCHERS_MAX: Final = 8
"""How many more vouchers than necessary a carrier may have. A vote request lists at most 256 records for all carriers.
"""
RESENDS_MAX: Final = 16
"""The maximum number of times that a member is sent missing records. Each resend adds a megabyte, or one more
generation of ancestors.
"""


@dataclass(frozen=True, slots=True)
class CrossingCheck:
    """A carrier's own check of whether data that it transfers to another coalition can get a voucher.

    `objection` is the reason why the data gets no voucher, if any. `onward` lists the third coalitions to which the
    destination coalition may forward the data.
    """

    crossing: VoucherCandidate
    objection: Cause | None
    onward: frozenset[Destination]
    vouchers: tuple[SignedRecord, ...]


@dataclass(slots=True)
class PendingVoucher:
    """A voucher for which a carrier is still collecting a quorum of signatures.

    Attributes:
        signatures: the signatures collected so far, by member.
        declined: the reason code of each member that declined to sign. An empty code marks a member that is available
            but hasn't been asked yet.
    """

    record_set: RecordSet
    epoch: EpochState
    request: VoucherRequestFrame
    signatures: dict[str, VoucherSignature] = field(default_factory=dict[str, VoucherSignature])
    declined: dict[str, str] = field(default_factory=dict[str, str])
    _resent: Counter[str] = field(default_factory=Counter[str])
    _sent: dict[str, set[bytes]] = field(default_factory=dict[str, set[bytes]])

    @property
    def is_complete(self) -> bool:
        return len(self.signatures) >= self.epoch.quorum

    def handle_response(self, member: str, response: PeerResponse) -> VoucherRequestFrame | None:
        """Record a member's response to a request to sign this voucher.

        The member's valid signature is accepted unless the voucher already has a quorum. Any other response is recorded
        as a decline.

        If the member declined because it lacks records, return a follow-up request that contains them. No record is
        sent twice, and a member gets at most `RESENDS_MAX` follow-up requests.
        """
        if isinstance(response, RecordsFrame) and len(response.records) == len(
            VoucherSignature.__struct_fields__
        ):
            signature = VoucherSignature(*response.records)
            signer = (
                verify_voucher_signature(signature, self.request.statement, self.epoch)
                if _is_signature_decodable(signature)
                else None
            )
            if signer is not None and signer.member == member and not self.is_complete:
                self.signatures[member] = signature
                return None
        self.declined[member] = response.code if isinstance(response, DeclineFrame) else "answer_unreadable"
        self._resent[member] += 1
        if not isinstance(response, DeclineFrame) or self._resent[member] > RESENDS_MAX:
            return None
        sent = self._sent.setdefault(member, set())
        records = select_records_within_size(
            VOTE_REQUEST_BYTES_MAX, self._iter_records_to_resend(response.missing, set(sent))
        )
        sent.update(record.id for record in records)
        retry_request = msgspec.structs.replace(
            self.request, records=tuple(record.to_bytes() for record in records)
        )
        return retry_request if records else None

    def _iter_records_to_resend(self, missing: Iterable[bytes], known: set[bytes]) -> Iterator[SignedRecord]:
        """Yield the `missing` records together with the records that are needed to verify them.

        Each record is yielded only once, because many versions can share one permit.
        """
        for requested in filter(None, (self.record_set.get(i) for i in missing if i not in known)):
            for record in collect_verification_records(self.record_set, requested.id) or [requested.record]:
                if record.id not in known:
                    known.add(record.id)
                    yield record

    def describe_missing_signatures(self) -> Cause:
        """Return a cause that lists the members that haven't signed the voucher, each with its response code.

        This cause is never stored in a record, so it can list all of those members.
        """
        unsigned = self.epoch.members.keys() - self.signatures.keys()
        absent = sorted(name for name in unsigned if self.declined.get(name) != "")
        members = ", ".join(f"{name} ({self.declined.get(name, 'silent')})" for name in absent)
        names = {"coalition": self.epoch.body.coalition_name, "members": members}
        return Cause("voucher_votes_missing", parameters={**names, "quorum": self.epoch.quorum})


def _is_signature_decodable(signature: VoucherSignature) -> bool:
    """Check whether the destination coalition's members can decode a member's voucher signature.

    A single oversized signature would make the whole voucher unreadable.
    """
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(signature), type=VoucherSignature)
    except msgspec.ValidationError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class VoucherPlanner:
    """The logic with which a carrier obtains vouchers for data that it moves from one coalition to another.

    `lower` has the records of the source coalition, and `upper` has those of the destination coalition. `identity` is
    the carrier's signing identity in the destination coalition.
    """

    lower: RecordSet
    upper: RecordSet
    identity: SigningIdentity

    def check_crossings(self, crossings: Iterable[VoucherCandidate], now: int) -> dict[bytes, CrossingCheck]:
        """Check whether data can get a voucher, running the same checks as the members that will be asked to sign.

        `crossings` contains the items of data to transfer. Return one result per item, keyed by the digest that
        identifies the item in a voucher.

        Each result contains the reason why the item can't get a voucher, if any. It also lists the third coalitions to
        which the data may be forwarded. A third coalition is listed if a member of the destination coalition wants to
        forward data there, and all owners other than the carrier agree.

        The mapping is empty until the source coalition's policies have arrived.
        """
        governance = self.lower.get_governance()
        to = self.upper.epoch.coalition
        if governance is None:
            return {}
        checker = VoucherChecker(self.lower, governance, self.identity.member, now)
        destinations = self._list_onward_destinations(now)
        checks: dict[bytes, CrossingCheck] = {}
        for crossing in crossings:
            objection = checker.find_objection(crossing, to)
            cause = objection.cause if objection else None
            vouchers = tuple(checker.vouchers.values())
            versions = crossing.versions
            owners = crossing.state.owners
            agreed = [
                onward
                for onward in destinations
                if not checker.list_nonconsenting_owners(versions, owners, onward)
            ]
            checks[crossing.compute_entry_digest(to)] = CrossingCheck(
                crossing, cause, frozenset(agreed), vouchers
            )
            checker.vouchers.clear()
        return checks

    def _list_onward_destinations(self, now: int) -> set[Destination]:
        """Return the third coalitions to which members of the destination coalition have agreed to forward data.

        A voucher can allow forwarding only to these coalitions. This keeps the voucher from revealing which other
        transfers the data's owners allow.
        """
        by_member: dict[str, list[Destination]] = {}
        for transition in sorted(
            self.upper.list_by_type(Transition), key=lambda transition: -transition.header.at
        ):
            body = transition.body
            if body.to is not None and body.type == "cross" and now < body.not_after:
                destination = Destination(body.to, body.asset, body.purpose)
                by_member.setdefault(transition.member, []).append(destination)
        share = ONWARD_CROSSINGS_MAX // MEMBERS_MAX
        return {to for member in self.upper.epoch.members for to in by_member.get(member, [])[:share]}

    def build_voucher_revocations(
        self,
        checks_by_entry: Mapping[bytes, CrossingCheck],
        now: int,
        doubtful_vouchers: Container[bytes] = (),
    ) -> list[SignedRecord]:
        """Sign revocations for this member's vouchers that are no longer justified, without publishing them.

        `checks_by_entry` contains the latest result of checking each item of vouched data. A valid voucher is revoked
        in either of these cases:

        - One of its items failed the check.
        - It allows forwarding the data to a third coalition, and the owners don't agree to that.

        Args:
            doubtful_vouchers: the IDs of vouchers that must also be revoked if one of their items has no check result.
        """
        body = Revocation(NO_SALT, "no_longer_vouched")
        revocations = list[SignedRecord]()
        for voucher in iter_valid_vouchers(self.upper, self.identity.member, now):
            statement = voucher.record.body.statement
            checks = (checks_by_entry[entry] for entry in statement.entries if entry in checks_by_entry)
            is_unverified = voucher.record.id in doubtful_vouchers and not checks_by_entry.keys() >= set(
                statement.entries
            )
            if is_unverified or any(
                check.objection or not check.onward.issuperset(statement.onward) for check in checks
            ):
                revocations.append(
                    self.identity.create_record("revocation", body, now, subject=(voucher.record.id,))
                )
        return revocations

    def plan_vouchers(self, checks_by_entry: Mapping[bytes, CrossingCheck], now: int) -> list[PendingVoucher]:
        """Return the vouchers to collect signatures for, to replace those that are missing or about to expire.

        If there are too many small vouchers, all of them are replaced so that they are consolidated.
        """
        member = self.identity.member
        lower = self.lower.epoch.coalition
        valid_checks = {entry: check for entry, check in checks_by_entry.items() if check.objection is None}
        existing = find_covering_vouchers(self.upper, ((member, lower, entry) for entry in valid_checks), now)
        batches = list(_batch_crossings(valid_checks))
        if len({voucher.record.id for voucher in existing.values()}) <= len(batches) + SURPLUS_VOUCHERS_MAX:
            due = dict(valid_checks)
            for (_, _, entry), voucher in existing.items():
                statement = voucher.record.body.statement
                if now + RENEW_BEFORE_EXPIRY_S < statement.not_after and valid_checks[
                    entry
                ].onward == frozenset(statement.onward):
                    del due[entry]
            batches = list(_batch_crossings(due))
        return [self._build_pending_voucher(batch, now) for batch in batches]

    def _build_pending_voucher(self, batch: Mapping[bytes, CrossingCheck], now: int) -> PendingVoucher:
        epoch = self.lower.epoch
        onward = tuple(sorted(next(iter(batch.values())).onward))
        # The other members' clocks may be behind.
        expires_at = now + VOUCHER_S - VOTE_REQUEST_PAST_S
        to = self.upper.epoch.coalition
        member = self.identity.member
        statement = VoucherStatement(epoch.coalition, epoch.id, to, member, tuple(batch), expires_at, onward)
        supporting_records = select_records_within_size(
            VOTE_REQUEST_BYTES_MAX, {record for check in batch.values() for record in check.vouchers}
        )
        crossings = tuple(check.crossing for check in batch.values())
        records = sorted(record.to_bytes() for record in supporting_records)
        return PendingVoucher(self.lower, epoch, VoucherRequestFrame(statement, crossings, tuple(records)))

    def assemble_voucher(self, pending: PendingVoucher, now: int) -> list[SignedRecord]:
        """Return the epoch records that a fully signed voucher depends on, followed by the voucher record itself."""
        chain = self._build_recognized_epoch_records(now)[: pending.epoch.number + 1]
        signatures = tuple(pending.signatures[member] for member in sorted(pending.signatures))
        body = Voucher(NO_SALT, pending.request.statement, signatures, tuple(link.id for link in chain))
        return [*chain, self.identity.create_record("voucher", body, now, subject=(pending.epoch.coalition,))]

    def list_unpublished_epochs(self, now: int) -> list[SignedRecord]:
        """Return the source coalition's epochs that this carrier has yet to publish in the destination coalition.

        The list is empty until the first voucher has been published, so that the destination coalition learns nothing
        about those epochs before then.
        """
        lower = self.lower.epoch.coalition
        is_known = any(
            peek_record_id(record.body.epoch) == lower for record in self.upper.list_by_type(RecognizedEpoch)
        )
        return (
            [link for link in self._build_recognized_epoch_records(now) if link.id not in self.upper.state]
            if is_known
            else []
        )

    def _build_recognized_epoch_records(self, now: int) -> list[SignedRecord]:
        own = (
            link for link in self.upper.list_by_type(RecognizedEpoch) if link.member == self.identity.member
        )
        published = {link.body.epoch: link.record for link in own}
        chain: list[SignedRecord] = []
        for state in self.lower.epochs.values():
            epoch = state.verified.record.to_bytes()
            before = state.body.previous
            body = RecognizedEpoch(NO_SALT, epoch, tuple(commit.to_bytes() for commit in state.commits))
            subject = (before,) if before is not None else ()
            chain.append(
                published.get(epoch)
                or self.identity.create_record("recognised_epoch", body, now, subject=subject)
            )
        return chain


def _batch_crossings(checks_by_entry: Mapping[bytes, CrossingCheck]) -> Iterator[dict[bytes, CrossingCheck]]:
    """Split the data to be transferred to another coalition into batches, each of which gets one voucher.

    All items in a batch may be forwarded to the same third coalitions, and together they fit in one network frame.
    """
    batch = dict[bytes, CrossingCheck]()
    onward = frozenset[Destination]()
    versions = 0
    size = 0
    for entry, check in sorted(checks_by_entry.items(), key=lambda item: (sorted(item[1].onward), item[0])):
        added_versions = len(check.crossing.versions)
        added_bytes = len(encode(check.crossing))
        is_full = (
            versions + added_versions > VOUCHER_VERSIONS_MAX or size + added_bytes > VOTE_REQUEST_BYTES_MAX
        )
        if batch and (check.onward != onward or is_full):
            yield batch
            batch = {}
            versions = 0
            size = 0
        batch[entry], onward, versions, size = (
            check,
            check.onward,
            versions + added_versions,
            size + added_bytes,
        )
    if batch:
        yield batch
