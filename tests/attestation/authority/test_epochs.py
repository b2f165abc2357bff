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


def build_member(name: str, *keys: str, namespaces: tuple[str, ...] = ()) -> Member:
    return Member(
        name, tuple(derive_sample_key(k).public_key for k in keys or (name,)), namespaces or (name,)
    )


def build_epoch_body(*members: Member, **changes: Any) -> Epoch:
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


def sign_epoch(
    body: Epoch, *signers: str, author: str = A, author_key: str | None = None, **header: Any
) -> SignedRecord:
    """An epoch signed by exactly these keys."""
    record = SampleSigner(author, author_key or author).write("epoch", body, T0, **header)
    for name in signers:
        record = add_signature(record, derive_sample_key(name))
    signer_key_ids = {derive_sample_key(name).key_id for name in signers}
    return assemble_record(
        record.header_bytes, record.body_bytes, tuple(s for s in record.signatures if s.key in signer_key_ids)
    )


def build_genesis(*names: str, **changes: Any) -> SignedRecord:
    return sign_epoch(build_epoch_body(*(build_member(name) for name in names), **changes), *names)


def build_successor(current: EpochState, body: Epoch, *signers: str, **header: Any) -> SignedRecord:
    linked = msgspec.structs.replace(body, previous=body.previous or current.id)
    fields: dict[str, Any] = {"coalition": current.coalition, "number": current.number + 1, **header}
    return sign_epoch(linked, *signers, **fields)


def assert_rejected(record: SignedRecord, reason: str, current: EpochState | None = None) -> None:
    with pytest.raises(VerificationError) as caught:
        verify_successor(current, record) if current is not None else verify_genesis(record)
    assert caught.value.reason == reason


FIRST = verify_genesis(build_genesis(A, B, C))

# Counting


@pytest.mark.parametrize("n", range(1, MEMBERS_MAX + 1))
def test_quorums_are_reachable_and_share_an_honest_member(n: int) -> None:
    f = compute_fault_tolerance(n)
    quorum = compute_quorum_size(n)
    assert n - f >= quorum, "those that are left decide"
    assert 2 * quorum - n > f, "two quorums share an honest member"
    assert quorum > f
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
    state = verify_genesis(
        sign_epoch(build_epoch_body(*map(build_member, names), quorum=quorum), *names, author=names[0])
    )
    assert (state.quorum, state.faults) == (counted, faults)


@pytest.mark.parametrize("quorum", [1, 2, 5])
def test_rejects_quorum_below_two_thirds_or_above_member_count(quorum: int) -> None:
    assert_rejected(build_genesis(A, B, C, D, quorum=quorum), "quorum_low")


# A genesis


def test_genesis_signed_by_all_members_verifies() -> None:
    state = verify_genesis(build_genesis(A, B, C))
    assert state.coalition == state.id
    assert (state.number, state.quorum, state.faults) == (0, 3, 0)
    assert list(state.members) == [A, B, C]
    assert not state.has_single_member
    assert verify_genesis(build_genesis(A)).has_single_member
    assert verify_genesis(build_sample_records()["epoch"]).quorum == 2


@pytest.mark.parametrize("missing", [A, B, C])
def test_error_identifies_member_whose_signature_is_missing(missing: str) -> None:
    signers = [name for name in (A, B, C) if name != missing]
    record = sign_epoch(
        build_epoch_body(build_member(A), build_member(B), build_member(C)), *signers, author=signers[0]
    )
    assert_rejected(record, "epoch_unsigned")
    with pytest.raises(VerificationError, match=missing):
        verify_genesis(record)
    assert list_non_signers(record, (build_member(A), build_member(B), build_member(C))) == (missing,)


def test_rejects_signature_by_non_member_key() -> None:
    assert_rejected(
        sign_epoch(build_epoch_body(build_member(A), build_member(B)), A, B, "stranger"), "key_unknown"
    )


def test_rejects_forged_signature() -> None:
    record = build_genesis(A, B)
    forged_signatures = tuple(
        type(s)(s.key, s.suite, bytes(64)) if s.key == derive_sample_key(B).key_id else s
        for s in record.signatures
    )
    assert_rejected(
        assemble_record(record.header_bytes, record.body_bytes, forged_signatures), "signature_wrong"
    )


def test_rejects_redundant_signature() -> None:
    """Else two copies of one certificate would differ in a byte that nothing checks."""
    two_key_body = build_epoch_body(build_member(A, A, "a2"), build_member(B))
    assert verify_genesis(sign_epoch(two_key_body, A, B)).number == 0
    assert verify_genesis(sign_epoch(two_key_body, "a2", B, author_key="a2")).number == 0
    assert_rejected(sign_epoch(two_key_body, A, "a2", B), "epoch_wrong")


@pytest.mark.parametrize(("author", "author_key"), [("stranger.example", A), (B, A), (A, "a2")])
def test_epoch_author_must_be_signing_member(author: str, author_key: str) -> None:
    body = build_epoch_body(build_member(A, A, "a2"), build_member(B))
    assert_rejected(sign_epoch(body, A, B, author=author, author_key=author_key), "author_wrong")


def test_rejects_epoch_with_authority_header() -> None:
    body = build_epoch_body(build_member(A), build_member(B))
    assert_rejected(sign_epoch(body, A, B, authority=derive_sample_digest("certificate")), "author_wrong")


def test_rejects_genesis_with_predecessor() -> None:
    assert_rejected(build_genesis(A, B, previous=derive_sample_digest("before")), "epoch_wrong")
    assert_rejected(
        sign_epoch(build_epoch_body(build_member(A)), A, coalition=FIRST.id, number=1), "epoch_wrong"
    )


def test_rejects_genesis_chosen_by_ballot() -> None:
    assert_rejected(build_genesis(A, B, certificate="ballot"), "epoch_wrong")


def test_rejects_other_record_kind_as_epoch() -> None:
    vote = build_sample_records()["vote"]
    assert_rejected(vote, "epoch_wrong")
    assert_rejected(vote, "epoch_wrong", FIRST)


def test_rejects_swapped_epoch_body() -> None:
    record = build_genesis(A, B)
    other = encode(build_epoch_body(build_member(A), build_member(B), coalition_name="five"))
    with pytest.raises(DecodeError):
        assemble_record(record.header_bytes, other, record.signatures)
    swapped_header = msgspec.structs.replace(record.header, body=build_body_reference(other))
    assert_rejected(
        assemble_record(encode_header(swapped_header), other, record.signatures), "signature_wrong"
    )


# What may not stand


def test_rejects_epoch_with_duplicate_key() -> None:
    """One key for two members would be two votes of one organization."""
    assert_rejected(sign_epoch(build_epoch_body(build_member(A), build_member(B, A)), A), "key_duplicate")
    assert_rejected(sign_epoch(build_epoch_body(build_member(A, A, A)), A), "key_duplicate")
    assert_rejected(
        sign_epoch(build_epoch_body(build_member(A), build_member(B, B, A)), A, B), "key_duplicate"
    )


def test_members_must_be_sorted_and_unique() -> None:
    assert_rejected(sign_epoch(build_epoch_body(build_member(B), build_member(A)), A, B), "epoch_wrong")
    assert_rejected(
        sign_epoch(build_epoch_body(build_member(A), build_member(A, "a2")), A, "a2"), "epoch_wrong"
    )


def test_rejects_epoch_with_duplicate_namespace() -> None:
    assert_rejected(
        sign_epoch(build_epoch_body(build_member(A), build_member(B, namespaces=(A, B))), A, B), "epoch_wrong"
    )
    assert_rejected(sign_epoch(build_epoch_body(build_member(A, namespaces=(A, A))), A), "epoch_wrong")


def test_writer_is_looked_up_by_namespace_not_member_name() -> None:
    state = verify_genesis(
        sign_epoch(
            build_epoch_body(build_member(A, namespaces=("x.example", "y.example")), build_member(B)), A, B
        )
    )
    assert state.find_asset_writer("x.example/released") == state.find_asset_writer("y.example/a/b") == A
    assert state.find_asset_writer(f"{B}/released") == B
    assert state.find_asset_writer(f"{A}/released") is None
    assert state.find_asset_writer("sub.x.example/released") is None


@pytest.mark.parametrize(
    ("bad_key", "reason"),
    [
        (PublicKey("ed25519", (1).to_bytes(32, "little")), "key_inadmissible"),
        (PublicKey("ed25519", b"k" * 31), "key_inadmissible"),
        (PublicKey("ml-dsa-65", b"k" * 32), "key_inadmissible"),
    ],
    ids=["identity", "short", "suite"],
)
def test_rejects_inadmissible_member_key(bad_key: PublicKey, reason: str) -> None:
    assert_rejected(
        sign_epoch(build_epoch_body(Member(A, (derive_sample_key(A).public_key, bad_key), (A,))), A), reason
    )


def test_rejects_unlisted_or_unknown_signature_suite() -> None:
    assert_rejected(build_genesis(A, suites=("ml-dsa-65",)), "key_inadmissible")
    assert_rejected(build_genesis(A, suites=("ed25519", "ml-dsa-65")), "suite_unknown")


def test_rejects_council_and_non_member_publishers() -> None:
    assert_rejected(build_genesis(A, B, council=(A,)), "epoch_wrong")
    assert_rejected(build_genesis(A, B, publishers=("stranger.example",)), "epoch_wrong")
    assert verify_genesis(build_genesis(A, B, publishers=(A, B))).body.publishers == (A, B)


def test_rejects_epoch_with_too_many_members() -> None:
    names = [f"m{i:02}.example" for i in range(MEMBERS_MAX + 1)]
    record = sign_epoch(build_epoch_body(*map(build_member, names)), *names, author=names[0])
    with pytest.raises(DecodeError, match="not a Epoch"):
        verify_genesis(record)


# Successors


def test_successor_requires_signatures_of_all_old_and_new_members() -> None:
    body = build_epoch_body(build_member(A), build_member(B), build_member(D))
    state = verify_successor(FIRST, build_successor(FIRST, body, A, B, C, D))
    assert (state.number, state.coalition) == (1, FIRST.id)
    assert list(state.members) == [A, B, D]
    for missing in (A, B, C, D):
        signers = [name for name in (A, B, C, D) if name != missing]
        assert_rejected(build_successor(FIRST, body, *signers, author=signers[0]), "epoch_unsigned", FIRST)


def test_departing_member_can_author_successor() -> None:
    body = build_epoch_body(build_member(A), build_member(B))
    assert list(verify_successor(FIRST, build_successor(FIRST, body, A, B, C, author=C)).members) == [A, B]


def test_key_rotation_requires_old_and_new_key_signatures() -> None:
    body = build_epoch_body(build_member(A, "a2"), build_member(B), build_member(C))
    assert verify_successor(FIRST, build_successor(FIRST, body, A, "a2", B, C)).get_organization_key_ids(
        A
    ) == {derive_sample_key("a2").key_id}
    assert_rejected(build_successor(FIRST, body, "a2", B, C, author_key="a2"), "epoch_unsigned", FIRST)
    assert_rejected(build_successor(FIRST, body, A, B, C), "epoch_unsigned", FIRST)


def test_successor_must_reference_its_predecessor() -> None:
    body = build_epoch_body(build_member(A), build_member(B), build_member(C))
    assert verify_successor(FIRST, build_successor(FIRST, body, A, B, C)).number == 1
    invalid_changes: dict[str, dict[str, Any]] = {
        "epoch_foreign": {"coalition": derive_sample_digest("another")},
        "epoch_wrong": {"number": 2},
    }
    for reason, header in invalid_changes.items():
        assert_rejected(build_successor(FIRST, body, A, B, C, **header), reason, FIRST)
    assert_rejected(
        build_successor(FIRST, build_epoch_body(*body.members, previous=derive_sample_digest("x")), A, B, C),
        "epoch_wrong",
        FIRST,
    )


def test_rejects_genesis_as_successor() -> None:
    assert_rejected(build_genesis(A, B, C), "epoch_foreign", FIRST)


def test_rejects_ballot_successor_when_epoch_has_no_ballot_keys() -> None:
    assert_rejected(
        build_successor(
            FIRST,
            build_epoch_body(build_member(A), build_member(B), build_member(C), certificate="ballot"),
            A,
            B,
            C,
        ),
        "epoch_wrong",
        FIRST,
    )


def test_successor_cannot_start_before_predecessor() -> None:
    members = (build_member(A), build_member(B), build_member(C))
    assert_rejected(
        build_successor(FIRST, build_epoch_body(*members, started=T0 - 1), A, B, C), "epoch_wrong", FIRST
    )
    assert (
        verify_successor(
            FIRST, build_successor(FIRST, build_epoch_body(*members, started=T0), A, B, C)
        ).number
        == 1
    )


def test_new_member_signature_cannot_be_replayed_from_another_chain() -> None:
    """D consented to epoch 1 of this chain, and to nothing that follows another genesis."""
    other = verify_genesis(build_genesis(A, B, C, coalition_name="other"))
    body = build_epoch_body(build_member(A), build_member(B), build_member(C), build_member(D))
    other_epoch = build_successor(other, body, A, B, C, D)
    own_epoch = build_successor(FIRST, body, A, B, C)
    stolen_signature = next(s for s in other_epoch.signatures if s.key == derive_sample_key(D).key_id)
    record = assemble_record(
        own_epoch.header_bytes, own_epoch.body_bytes, tuple(sorted((*own_epoch.signatures, stolen_signature)))
    )
    assert_rejected(record, "signature_wrong", FIRST)


def test_chain_must_be_contiguous_from_genesis() -> None:
    second = build_successor(
        FIRST, build_epoch_body(build_member(A), build_member(B), build_member(C)), A, B, C
    )
    third = build_successor(
        verify_successor(FIRST, second), build_epoch_body(build_member(A), build_member(B)), A, B, C
    )
    records = (build_genesis(A, B, C), second, third)
    assert [state.number for state in verify_epoch_chain(records)] == [0, 1, 2]
    for broken_chain in (records[1:], records[::2], records[:2] + records[1:], ()):
        with pytest.raises(VerificationError):
            verify_epoch_chain(broken_chain)


# Whatever the members


@pytest.mark.slow
@given(
    st.lists(st.sampled_from([f"m{i}.example" for i in range(6)]), min_size=1, max_size=6), st.integers(0, 8)
)
def test_valid_epoch_has_sorted_unique_members_and_overlapping_quorums(names: list[str], quorum: int) -> None:
    body = build_epoch_body(*map(build_member, names), quorum=quorum)
    problem = find_epoch_problem(body)
    n = len(names)
    is_valid = names == sorted(set(names)) and (quorum == 0 or compute_quorum_size(n) <= quorum <= n)
    assert (problem is None) == is_valid
    if is_valid:
        counted = quorum or compute_quorum_size(n)
        assert 2 * counted - n > compute_fault_tolerance(n)
        assert len({compute_key_id(k) for m in body.members for k in m.keys}) == n


# Chosen in a ballot


def with_ballots(*members: Member, **changes: Any) -> Epoch:
    keys = tuple(derive_sample_key(f"{m.id}/node").public_key for m in members)
    fields = {"ballot_keys": keys, "critical": ("ballot_keys",), **changes}
    return build_epoch_body(*members, **fields)


FOUR = (A, B, C, D)
BALLOTING = verify_genesis(sign_epoch(with_ballots(*map(build_member, FOUR)), *FOUR))


def sign_commits(
    record: SignedRecord, *members: str, ballot: int = 7, **changes: Any
) -> tuple[SignedRecord, ...]:
    """Commits by the members' nodes, in the order of the members."""
    header = {"coalition": BALLOTING.coalition, "subject": (record.id,), **changes}
    body = Commit(SALT, header.pop("previous", BALLOTING.id), ballot, header.pop("epoch", record.id))
    return tuple(SampleSigner(name, f"{name}/node").write("commit", body, T0, **header) for name in members)


def build_next_epoch(*signers: str, members: tuple[Member, ...] = (), **changes: Any) -> SignedRecord:
    body = with_ballots(*(members or map(build_member, FOUR)), certificate="ballot", **changes)
    return build_successor(BALLOTING, body, *signers, author=signers[0])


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
    members = (build_member(A), build_member(B))
    assert find_epoch_problem(with_ballots(*members)) is None
    assert find_epoch_problem(with_ballots(*members, **changes)) is not None


def test_ballot_requires_quorum_of_signatures_and_commits() -> None:
    record = build_next_epoch(A, B, C)
    state = verify_successor(BALLOTING, record, sign_commits(record, *FOUR))
    assert [commit.header.member for commit in state.commits] == [A, B, C]
    for too_few in (
        (),
        sign_commits(record, A, B),
        (*sign_commits(record, A, B), *sign_commits(record, A, name="again")),
    ):
        with pytest.raises(VerificationError) as caught:
            verify_successor(BALLOTING, record, too_few)
        assert caught.value.reason == "epoch_uncommitted"
    assert_rejected(build_next_epoch(A, B), "epoch_unsigned", BALLOTING)


def test_commits_from_other_ballots_or_epochs_do_not_count_toward_quorum() -> None:
    record = build_next_epoch(A, B, C)
    two_commits = sign_commits(record, A, B)
    others = {
        "another ballot": sign_commits(record, C, ballot=8),
        "another epoch": sign_commits(record, C, epoch=derive_sample_digest("other")),
        "another subject": sign_commits(record, C, subject=(derive_sample_digest("other"),)),
        "another predecessor": sign_commits(record, C, previous=derive_sample_digest("other")),
        "another coalition": sign_commits(record, C, coalition=derive_sample_digest("other")),
        "a key of the organization": (
            SampleSigner(C, C, None, BALLOTING.coalition).write(
                "commit", Commit(SALT, BALLOTING.id, 7, record.id), T0, subject=(record.id,)
            ),
        ),
    }
    for why, third in others.items():
        assert not select_quorum_commits(BALLOTING, record.id, (*two_commits, *third)), why
    assert select_quorum_commits(BALLOTING, record.id, (*two_commits, *sign_commits(record, C)))


def test_commit_selection_is_order_independent() -> None:
    record = build_next_epoch(A, B, C)
    commit_records = (
        *sign_commits(record, *FOUR, ballot=9),
        *sign_commits(record, B, C, D, ballot=8),
        *sign_commits(record, A, B),
    )
    chosen = select_quorum_commits(BALLOTING, record.id, commit_records)
    assert (
        chosen
        == select_quorum_commits(BALLOTING, record.id, commit_records[::-1])
        == sign_commits(record, B, C, D, ballot=8)
    )


def test_new_or_changed_member_must_sign_ballot_epoch() -> None:
    new = build_member("e.example")
    changed = build_member(D, "d2")
    remaining_members = tuple(map(build_member, (A, B, C)))
    for members, signer in (
        ((*remaining_members, build_member(D), new), "e.example"),
        ((*remaining_members, changed), "d2"),
    ):
        assert_rejected(build_next_epoch(A, B, C, members=members), "epoch_unsigned", BALLOTING)
        record = build_next_epoch(A, B, C, signer, members=members)
        assert verify_successor(BALLOTING, record, sign_commits(record, A, B, C)).number == 1
    reduced_epoch = build_next_epoch(A, B, C, members=remaining_members)
    assert list(verify_successor(BALLOTING, reduced_epoch, sign_commits(reduced_epoch, A, B, C)).members) == [
        A,
        B,
        C,
    ]


def test_rejects_unanimous_successor_when_ballots_are_enabled() -> None:
    """With keys for ballots a ballot chooses its successor, and without them all members do."""
    unanimous_epoch = build_successor(BALLOTING, with_ballots(*map(build_member, FOUR)), *FOUR)
    assert_rejected(unanimous_epoch, "epoch_wrong", BALLOTING)
    with pytest.raises(VerificationError):
        verify_successor(BALLOTING, unanimous_epoch, sign_commits(unanimous_epoch, *FOUR))


def test_chain_requires_commits_for_every_ballot_epoch() -> None:
    first = build_next_epoch(A, B, C)
    state = verify_successor(BALLOTING, first, sign_commits(first, A, B, C))
    second = build_successor(
        state, with_ballots(*map(build_member, FOUR), certificate="ballot"), B, C, D, author=B
    )
    commit_records = (*sign_commits(second, B, C, D, previous=state.id), *sign_commits(first, A, B, C))
    records = (BALLOTING.verified.record, first, second)
    assert [len(epoch.commits) for epoch in verify_epoch_chain(records, commit_records)] == [0, 3, 3]
    with pytest.raises(VerificationError, match="not approved in a member ballot"):
        verify_epoch_chain(records, commit_records[1:])


def test_adopting_an_epoch_does_not_disturb_a_thread_that_iterates_over_domains() -> None:
    record_set = RecordSet(ENGINES)
    in_progress = iter(record_set.domains)
    record_set.adopt_epoch(sign_epoch(build_epoch_body(build_member(A), build_member(B)), A, B))
    assert list(in_progress) == []
    assert record_set.domains == {A, B}
