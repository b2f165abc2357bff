"""Tests verification of the epoch chain: required signatures, and epochs that are invalid whoever signs them."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.attestation.authority.epochs import (
    EpochState,
    compute_fault_tolerance,
    compute_quorum_size,
    find_epoch_problem,
    list_non_signers,
    select_quorum_commits,
    verify_epoch_chain,
    verify_genesis,
    verify_successor,
)
from comity.attestation.authority.signing import add_signature, compute_key_id
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.governance import Commit, Epoch, Member, PublicKey
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import MEMBERS_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import (
    SignedRecord,
    assemble_record,
    build_body_reference,
    encode_header,
)
from sample_records import (
    SALT,
    T0,
    SampleSigner,
    build_sample_records,
    derive_sample_digest,
    derive_sample_key,
)

A = "a.example"
B = "b.example"
C = "c.example"
D = "d.example"


def member(name: str, *keys: str, namespaces: tuple[str, ...] = ()) -> Member:
    return Member(
        name, tuple(derive_sample_key(k).public_key for k in keys or (name,)), namespaces or (name,)
    )


def body_of(*members: Member, **changes: Any) -> Epoch:
    body = Epoch(
        salt=SALT,
        coalition_name="four",
        started=T0,
        certificate="unanimous",
        members=members,
        suites=("ed25519",),
        engines=(derive_sample_digest("engine"),),
        vectors=derive_sample_digest("vectors"),
        taxonomy=derive_sample_digest("taxonomy"),
        policies=(derive_sample_digest("policy"),),
    )
    return msgspec.structs.replace(body, **changes)


def signed(
    body: Epoch, *signers: str, author: str = A, pen: str | None = None, **header: Any
) -> SignedRecord:
    """An epoch signed by exactly these keys."""
    record = SampleSigner(author, pen or author).write("epoch", body, T0, **header)
    for name in signers:
        record = add_signature(record, derive_sample_key(name))
    wanted = {derive_sample_key(name).key_id for name in signers}
    return assemble_record(
        record.header_bytes, record.body_bytes, tuple(s for s in record.signatures if s.key in wanted)
    )


def genesis(*names: str, **changes: Any) -> SignedRecord:
    return signed(body_of(*(member(name) for name in names), **changes), *names)


def after(current: EpochState, body: Epoch, *signers: str, **header: Any) -> SignedRecord:
    linked = msgspec.structs.replace(body, previous=body.previous or current.id)
    fields: dict[str, Any] = {"coalition": current.coalition, "number": current.number + 1, **header}
    return signed(linked, *signers, **fields)


def refused(record: SignedRecord, reason: str, current: EpochState | None = None) -> None:
    with pytest.raises(VerificationError) as caught:
        verify_successor(current, record) if current is not None else verify_genesis(record)
    assert caught.value.reason == reason


FIRST = verify_genesis(genesis(A, B, C))

# Counting


@pytest.mark.parametrize("n", range(1, MEMBERS_MAX + 1))
def test_quorums_are_reachable_and_share_an_honest_member(n: int) -> None:
    f = compute_fault_tolerance(n)
    q = compute_quorum_size(n)
    assert n - f >= q, "those that are left decide"
    assert 2 * q - n > f, "two quorums share an honest member"
    assert q > f
    assert 3 * f < n <= 3 * f + 3


def test_quorum_and_fault_tolerance_match_member_count() -> None:
    assert [(n, compute_quorum_size(n), compute_fault_tolerance(n)) for n in (1, 2, 3, 4, 7, 10, 13)] == [
        (1, 1, 0),
        (2, 2, 0),
        (3, 3, 0),
        (4, 3, 1),
        (7, 5, 2),
        (10, 7, 3),
        (13, 9, 4),
    ]


@pytest.mark.parametrize(
    ("n", "quorum", "counted", "faults"), [(4, 0, 3, 1), (4, 3, 3, 1), (4, 4, 4, 0), (7, 6, 6, 1)]
)
def test_stricter_quorum_tolerates_fewer_faults(n: int, quorum: int, counted: int, faults: int) -> None:
    names = [f"m{i}.example" for i in range(n)]
    state = verify_genesis(signed(body_of(*map(member, names), quorum=quorum), *names, author=names[0]))
    assert (state.quorum, state.faults) == (counted, faults)


@pytest.mark.parametrize("quorum", [1, 2, 5])
def test_rejects_quorum_below_two_thirds_or_above_member_count(quorum: int) -> None:
    refused(genesis(A, B, C, D, quorum=quorum), "quorum_low")


# A genesis


def test_genesis_signed_by_all_members_verifies() -> None:
    state = verify_genesis(genesis(A, B, C))
    assert state.coalition == state.id
    assert (state.number, state.quorum, state.faults) == (0, 3, 0)
    assert list(state.members) == [A, B, C]
    assert not state.has_single_member
    assert verify_genesis(genesis(A)).has_single_member
    assert verify_genesis(build_sample_records()["epoch"]).quorum == 2


@pytest.mark.parametrize("missing", [A, B, C])
def test_error_identifies_member_whose_signature_is_missing(missing: str) -> None:
    signers = [name for name in (A, B, C) if name != missing]
    record = signed(body_of(member(A), member(B), member(C)), *signers, author=signers[0])
    refused(record, "epoch_unsigned")
    with pytest.raises(VerificationError, match=missing):
        verify_genesis(record)
    assert list_non_signers(record, (member(A), member(B), member(C))) == (missing,)


def test_rejects_signature_by_non_member_key() -> None:
    refused(signed(body_of(member(A), member(B)), A, B, "stranger"), "key_unknown")


def test_rejects_forged_signature() -> None:
    record = genesis(A, B)
    forged = tuple(
        type(s)(s.key, s.suite, bytes(64)) if s.key == derive_sample_key(B).key_id else s
        for s in record.signatures
    )
    refused(assemble_record(record.header_bytes, record.body_bytes, forged), "signature_wrong")


def test_rejects_redundant_signature() -> None:
    """Else two copies of one certificate would differ in a byte that nothing checks."""
    two_keys = body_of(member(A, A, "a2"), member(B))
    assert verify_genesis(signed(two_keys, A, B)).number == 0
    assert verify_genesis(signed(two_keys, "a2", B, pen="a2")).number == 0
    refused(signed(two_keys, A, "a2", B), "epoch_wrong")


@pytest.mark.parametrize(("author", "pen"), [("stranger.example", A), (B, A), (A, "a2")])
def test_epoch_author_must_be_signing_member(author: str, pen: str) -> None:
    body = body_of(member(A, A, "a2"), member(B))
    refused(signed(body, A, B, author=author, pen=pen), "author_wrong")


def test_rejects_epoch_with_authority_header() -> None:
    body = body_of(member(A), member(B))
    refused(signed(body, A, B, authority=derive_sample_digest("certificate")), "author_wrong")


def test_rejects_genesis_with_predecessor() -> None:
    refused(genesis(A, B, previous=derive_sample_digest("before")), "epoch_wrong")
    refused(signed(body_of(member(A)), A, coalition=FIRST.id, number=1), "epoch_wrong")


def test_rejects_genesis_chosen_by_ballot() -> None:
    refused(genesis(A, B, certificate="ballot"), "epoch_wrong")


def test_rejects_other_record_kind_as_epoch() -> None:
    vote = build_sample_records()["vote"]
    refused(vote, "epoch_wrong")
    refused(vote, "epoch_wrong", FIRST)


def test_rejects_swapped_epoch_body() -> None:
    record = genesis(A, B)
    other = encode(body_of(member(A), member(B), coalition_name="five"))
    with pytest.raises(DecodeError):
        assemble_record(record.header_bytes, other, record.signatures)
    swapped = msgspec.structs.replace(record.header, body=build_body_reference(other))
    refused(assemble_record(encode_header(swapped), other, record.signatures), "signature_wrong")


# What may not stand


def test_rejects_epoch_with_duplicate_key() -> None:
    """One key for two members would be two votes of one organization."""
    refused(signed(body_of(member(A), member(B, A)), A), "key_duplicate")
    refused(signed(body_of(member(A, A, A)), A), "key_duplicate")
    refused(signed(body_of(member(A), member(B, B, A)), A, B), "key_duplicate")


def test_members_must_be_sorted_and_unique() -> None:
    refused(signed(body_of(member(B), member(A)), A, B), "epoch_wrong")
    refused(signed(body_of(member(A), member(A, "a2")), A, "a2"), "epoch_wrong")


def test_rejects_epoch_with_duplicate_namespace() -> None:
    refused(signed(body_of(member(A), member(B, namespaces=(A, B))), A, B), "epoch_wrong")
    refused(signed(body_of(member(A, namespaces=(A, A))), A), "epoch_wrong")


def test_writer_is_looked_up_by_namespace_not_member_name() -> None:
    state = verify_genesis(signed(body_of(member(A, namespaces=("x.example", "y.example")), member(B)), A, B))
    assert state.find_asset_writer("x.example/released") == state.find_asset_writer("y.example/a/b") == A
    assert state.find_asset_writer(f"{B}/released") == B
    assert state.find_asset_writer(f"{A}/released") is None
    assert state.find_asset_writer("sub.x.example/released") is None


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (PublicKey("ed25519", (1).to_bytes(32, "little")), "key_inadmissible"),
        (PublicKey("ed25519", b"k" * 31), "key_inadmissible"),
        (PublicKey("ml-dsa-65", b"k" * 32), "key_inadmissible"),
    ],
    ids=["identity", "short", "suite"],
)
def test_rejects_inadmissible_member_key(bad: PublicKey, reason: str) -> None:
    refused(signed(body_of(Member(A, (derive_sample_key(A).public_key, bad), (A,))), A), reason)


def test_rejects_unlisted_or_unknown_signature_suite() -> None:
    refused(genesis(A, suites=("ml-dsa-65",)), "key_inadmissible")
    refused(genesis(A, suites=("ed25519", "ml-dsa-65")), "suite_unknown")


def test_rejects_council_and_non_member_publishers() -> None:
    refused(genesis(A, B, council=(A,)), "epoch_wrong")
    refused(genesis(A, B, publishers=("stranger.example",)), "epoch_wrong")
    assert verify_genesis(genesis(A, B, publishers=(A, B))).body.publishers == (A, B)


def test_rejects_epoch_with_too_many_members() -> None:
    names = [f"m{i:02}.example" for i in range(MEMBERS_MAX + 1)]
    record = signed(body_of(*map(member, names)), *names, author=names[0])
    with pytest.raises(DecodeError, match="not a Epoch"):
        verify_genesis(record)


# Successors


def test_successor_requires_signatures_of_all_old_and_new_members() -> None:
    body = body_of(member(A), member(B), member(D))
    state = verify_successor(FIRST, after(FIRST, body, A, B, C, D))
    assert (state.number, state.coalition) == (1, FIRST.id)
    assert list(state.members) == [A, B, D]
    for missing in (A, B, C, D):
        signers = [name for name in (A, B, C, D) if name != missing]
        refused(after(FIRST, body, *signers, author=signers[0]), "epoch_unsigned", FIRST)


def test_departing_member_can_author_successor() -> None:
    body = body_of(member(A), member(B))
    assert list(verify_successor(FIRST, after(FIRST, body, A, B, C, author=C)).members) == [A, B]


def test_key_rotation_requires_old_and_new_key_signatures() -> None:
    body = body_of(member(A, "a2"), member(B), member(C))
    assert verify_successor(FIRST, after(FIRST, body, A, "a2", B, C)).get_organization_key_ids(A) == {
        derive_sample_key("a2").key_id
    }
    refused(after(FIRST, body, "a2", B, C, pen="a2"), "epoch_unsigned", FIRST)
    refused(after(FIRST, body, A, B, C), "epoch_unsigned", FIRST)


def test_successor_must_reference_its_predecessor() -> None:
    body = body_of(member(A), member(B), member(C))
    assert verify_successor(FIRST, after(FIRST, body, A, B, C)).number == 1
    wrong: dict[str, dict[str, Any]] = {
        "epoch_foreign": {"coalition": derive_sample_digest("another")},
        "epoch_wrong": {"number": 2},
    }
    for reason, header in wrong.items():
        refused(after(FIRST, body, A, B, C, **header), reason, FIRST)
    refused(
        after(FIRST, body_of(*body.members, previous=derive_sample_digest("x")), A, B, C),
        "epoch_wrong",
        FIRST,
    )


def test_rejects_genesis_as_successor() -> None:
    refused(genesis(A, B, C), "epoch_foreign", FIRST)


def test_rejects_ballot_successor_when_epoch_has_no_ballot_keys() -> None:
    refused(
        after(FIRST, body_of(member(A), member(B), member(C), certificate="ballot"), A, B, C),
        "epoch_wrong",
        FIRST,
    )


def test_successor_cannot_start_before_predecessor() -> None:
    members = (member(A), member(B), member(C))
    refused(after(FIRST, body_of(*members, started=T0 - 1), A, B, C), "epoch_wrong", FIRST)
    assert verify_successor(FIRST, after(FIRST, body_of(*members, started=T0), A, B, C)).number == 1


def test_new_member_signature_cannot_be_replayed_from_another_chain() -> None:
    """D consented to epoch 1 of this chain, and to nothing that follows another genesis."""
    other = verify_genesis(genesis(A, B, C, coalition_name="other"))
    body = body_of(member(A), member(B), member(C), member(D))
    there = after(other, body, A, B, C, D)
    here = after(FIRST, body, A, B, C)
    stolen = next(s for s in there.signatures if s.key == derive_sample_key(D).key_id)
    record = assemble_record(here.header_bytes, here.body_bytes, tuple(sorted((*here.signatures, stolen))))
    refused(record, "signature_wrong", FIRST)


def test_chain_must_be_contiguous_from_genesis() -> None:
    second = after(FIRST, body_of(member(A), member(B), member(C)), A, B, C)
    third = after(verify_successor(FIRST, second), body_of(member(A), member(B)), A, B, C)
    records = (genesis(A, B, C), second, third)
    assert [state.number for state in verify_epoch_chain(records)] == [0, 1, 2]
    for wrong in (records[1:], records[::2], records[:2] + records[1:], ()):
        with pytest.raises(VerificationError):
            verify_epoch_chain(wrong)


# Whatever the members


@pytest.mark.slow
@given(
    st.lists(st.sampled_from([f"m{i}.example" for i in range(6)]), min_size=1, max_size=6), st.integers(0, 8)
)
def test_valid_epoch_has_sorted_unique_members_and_overlapping_quorums(names: list[str], quorum: int) -> None:
    body = body_of(*map(member, names), quorum=quorum)
    problem = find_epoch_problem(body)
    n = len(names)
    stands = names == sorted(set(names)) and (quorum == 0 or compute_quorum_size(n) <= quorum <= n)
    assert (problem is None) == stands
    if stands:
        counted = quorum or compute_quorum_size(n)
        assert 2 * counted - n > compute_fault_tolerance(n)
        assert len({compute_key_id(k) for m in body.members for k in m.keys}) == n


# Chosen in a ballot


def with_ballots(*members: Member, **changes: Any) -> Epoch:
    keys = tuple(derive_sample_key(f"{m.id}/node").public_key for m in members)
    fields = {"ballot_keys": keys, "critical": ("ballot_keys",), **changes}
    return body_of(*members, **fields)


FOUR = (A, B, C, D)
BALLOTING = verify_genesis(signed(with_ballots(*map(member, FOUR)), *FOUR))


def commits(record: SignedRecord, *members: str, ballot: int = 7, **changes: Any) -> tuple[SignedRecord, ...]:
    """Commits by the members' nodes, in the order of the members."""
    header = {"coalition": BALLOTING.coalition, "subject": (record.id,), **changes}
    body = Commit(SALT, header.pop("previous", BALLOTING.id), ballot, header.pop("epoch", record.id))
    return tuple(SampleSigner(name, f"{name}/node").write("commit", body, T0, **header) for name in members)


def next_one(*signers: str, members: tuple[Member, ...] = (), **changes: Any) -> SignedRecord:
    body = with_ballots(*(members or map(member, FOUR)), certificate="ballot", **changes)
    return after(BALLOTING, body, *signers, author=signers[0])


@pytest.mark.parametrize(
    "changes",
    [
        {"ballot_keys": (derive_sample_key("x").public_key,)},
        {"critical": ()},
        {"ballot_keys": (derive_sample_key("x").public_key, derive_sample_key("x").public_key)},
        {"ballot_keys": (derive_sample_key("x").public_key, derive_sample_key(A).public_key)},
        {"ballot_keys": (derive_sample_key("x").public_key, PublicKey("ed25519", b"k" * 31))},
    ],
    ids=["too few", "not critical", "one for two", "an organization's", "short"],
)
def test_each_member_needs_distinct_ballot_key(changes: dict[str, Any]) -> None:
    members = (member(A), member(B))
    assert find_epoch_problem(with_ballots(*members)) is None
    assert find_epoch_problem(with_ballots(*members, **changes)) is not None


def test_ballot_requires_quorum_of_signatures_and_commits() -> None:
    record = next_one(A, B, C)
    state = verify_successor(BALLOTING, record, commits(record, *FOUR))
    assert [commit.header.member for commit in state.commits] == [A, B, C]
    for too_few in ((), commits(record, A, B), (*commits(record, A, B), *commits(record, A, name="again"))):
        with pytest.raises(VerificationError) as caught:
            verify_successor(BALLOTING, record, too_few)
        assert caught.value.reason == "epoch_uncommitted"
    refused(next_one(A, B), "epoch_unsigned", BALLOTING)


def test_commits_from_other_ballots_or_epochs_do_not_count_toward_quorum() -> None:
    record = next_one(A, B, C)
    two = commits(record, A, B)
    others = {
        "another ballot": commits(record, C, ballot=8),
        "another epoch": commits(record, C, epoch=derive_sample_digest("other")),
        "another subject": commits(record, C, subject=(derive_sample_digest("other"),)),
        "another predecessor": commits(record, C, previous=derive_sample_digest("other")),
        "another coalition": commits(record, C, coalition=derive_sample_digest("other")),
        "a key of the organization": (
            SampleSigner(C, C, None, BALLOTING.coalition).write(
                "commit", Commit(SALT, BALLOTING.id, 7, record.id), T0, subject=(record.id,)
            ),
        ),
    }
    for why, third in others.items():
        assert not select_quorum_commits(BALLOTING, record.id, (*two, *third)), why
    assert select_quorum_commits(BALLOTING, record.id, (*two, *commits(record, C)))


def test_commit_selection_is_order_independent() -> None:
    record = next_one(A, B, C)
    said = (*commits(record, *FOUR, ballot=9), *commits(record, B, C, D, ballot=8), *commits(record, A, B))
    chosen = select_quorum_commits(BALLOTING, record.id, said)
    assert (
        chosen
        == select_quorum_commits(BALLOTING, record.id, said[::-1])
        == commits(record, B, C, D, ballot=8)
    )


def test_new_or_changed_member_must_sign_ballot_epoch() -> None:
    new = member("e.example")
    changed = member(D, "d2")
    kept = tuple(map(member, (A, B, C)))
    for members, signer in (((*kept, member(D), new), "e.example"), ((*kept, changed), "d2")):
        refused(next_one(A, B, C, members=members), "epoch_unsigned", BALLOTING)
        record = next_one(A, B, C, signer, members=members)
        assert verify_successor(BALLOTING, record, commits(record, A, B, C)).number == 1
    without = next_one(A, B, C, members=kept)
    assert list(verify_successor(BALLOTING, without, commits(without, A, B, C)).members) == [A, B, C]


def test_rejects_unanimous_successor_when_ballots_are_enabled() -> None:
    """With keys for ballots a ballot chooses its successor, and without them all members do."""
    unanimous = after(BALLOTING, with_ballots(*map(member, FOUR)), *FOUR)
    refused(unanimous, "epoch_wrong", BALLOTING)
    with pytest.raises(VerificationError):
        verify_successor(BALLOTING, unanimous, commits(unanimous, *FOUR))


def test_chain_requires_commits_for_every_ballot_epoch() -> None:
    first = next_one(A, B, C)
    state = verify_successor(BALLOTING, first, commits(first, A, B, C))
    second = after(state, with_ballots(*map(member, FOUR), certificate="ballot"), B, C, D, author=B)
    said = (*commits(second, B, C, D, previous=state.id), *commits(first, A, B, C))
    records = (BALLOTING.verified.record, first, second)
    assert [len(each.commits) for each in verify_epoch_chain(records, said)] == [0, 3, 3]
    with pytest.raises(VerificationError, match="not approved in a member ballot"):
        verify_epoch_chain(records, said[1:])


def test_adopting_an_epoch_does_not_disturb_a_thread_that_iterates_over_domains() -> None:
    record_set = RecordSet(ENGINES)
    in_progress = iter(record_set.domains)
    record_set.adopt_epoch(signed(body_of(member(A), member(B)), A, B))
    assert list(in_progress) == []
    assert record_set.domains == {A, B}
