"""Tests that a witness cosigns only append-only growth of a log, and that only a fork yields a misbehavior proof."""

from __future__ import annotations

from itertools import combinations_with_replacement, product

import pytest
from msgspec.structs import replace

from comity.attestation.logs.notes import Checkpoint
from comity.attestation.logs.tree import EMPTY_ROOT, build_consistency_proof, compute_roots_from_proof
from comity.attestation.logs.witness import (
    AddCheckpointRequest,
    build_fork_proof,
    can_cosign,
    parse_add_checkpoint_request,
    verify_fork_proof,
)
from comity.protocol.errors import DecodeError
from merkle_reference import (
    ORIGIN,
    OTHER_KEY,
    build_corrupted_proofs,
    build_node_certificate,
    build_signed_checkpoint,
    compute_rfc_consistency_proof,
    compute_rfc_root,
    flip_bit,
    generate_record_ids,
)

LEAVES = generate_record_ids(9)
SIZES = list(combinations_with_replacement(range(1, len(LEAVES) + 1), 2))
KNOWN = [build_node_certificate()]


def sign_checkpoint(leaves, **changes):
    return build_signed_checkpoint(len(leaves), compute_rfc_root(leaves), **changes)


def fork_leaves(size, fork_index):
    return [flip_bit(leaf) if index == fork_index else leaf for index, leaf in enumerate(LEAVES[:size])]


def build_proof_against(stored_checkpoint, leaves, **changes):
    old = stored_checkpoint.checkpoint.size
    return build_fork_proof(
        stored_checkpoint,
        sign_checkpoint(leaves, **changes),
        compute_rfc_consistency_proof(old, leaves),
        compute_rfc_root(leaves[:old]),
    )


def test_witness_cosigns_only_tree_that_extends_stored_checkpoint():
    for old, size in SIZES:
        stored_checkpoint = sign_checkpoint(LEAVES[:old]).checkpoint
        for fork_index in range(size + 1):
            leaves = fork_leaves(size, fork_index)
            request = AddCheckpointRequest(old, tuple(compute_rfc_consistency_proof(old, leaves)), b"")
            new = sign_checkpoint(leaves).checkpoint
            assert can_cosign(stored_checkpoint, request, new) == (fork_index >= old)
        assert not can_cosign(stored_checkpoint, AddCheckpointRequest(0, (), b""), new)
        assert not can_cosign(
            new, AddCheckpointRequest(size, (), b""), sign_checkpoint(LEAVES[: size - 1]).checkpoint
        )


def test_first_checkpoint_must_start_from_size_zero_with_empty_proof():
    new = sign_checkpoint(LEAVES).checkpoint
    first = AddCheckpointRequest(0, (), b"")
    assert can_cosign(None, first, new)
    assert can_cosign(None, first, Checkpoint(ORIGIN, 0, EMPTY_ROOT))
    assert not can_cosign(None, first, Checkpoint(ORIGIN, 0, new.root))
    assert not can_cosign(None, AddCheckpointRequest(0, (new.root,), b""), new)
    assert not can_cosign(None, AddCheckpointRequest(new.size, (), b""), new)


def test_a_request_has_at_most_63_hashes():
    longest_request = AddCheckpointRequest(1, tuple(generate_record_ids(63)), b"note")
    assert parse_add_checkpoint_request(longest_request.to_bytes()) == longest_request
    with pytest.raises(DecodeError):
        parse_add_checkpoint_request(
            AddCheckpointRequest(1, tuple(generate_record_ids(64)), b"note").to_bytes()
        )


@pytest.mark.slow
def test_any_changed_leaf_yields_valid_fork_proof():
    for old, size in SIZES:
        stored_checkpoint = sign_checkpoint(LEAVES[:old])
        for fork_index in range(old):
            assert (
                verify_fork_proof(
                    build_proof_against(stored_checkpoint, fork_leaves(size, fork_index)), KNOWN
                )
                == stored_checkpoint
            )


def test_no_fork_proof_is_built_or_accepted_for_consistent_log():
    fork_proof = build_proof_against(sign_checkpoint(LEAVES), fork_leaves(9, 0))
    for old, size in SIZES:
        stored_checkpoint = sign_checkpoint(LEAVES[:old])
        new = sign_checkpoint(LEAVES[:size])
        right = compute_rfc_consistency_proof(old, LEAVES[:size])
        proofs = [
            right,
            compute_rfc_consistency_proof(old, fork_leaves(size, 0)),
            *build_corrupted_proofs(right),
        ]
        roots = [
            stored_checkpoint.checkpoint.root,
            new.checkpoint.root,
            compute_rfc_root(fork_leaves(old, 0)),
        ]
        for proof, root in product(proofs, roots):
            assert build_fork_proof(stored_checkpoint, new, proof, root) is None
            assert build_fork_proof(new, stored_checkpoint, proof, root) is None
        for proof, root in product(proofs[:2], roots):
            request = AddCheckpointRequest(old, (root, *proof), new.note.to_bytes())
            assert not verify_fork_proof(
                replace(fork_proof, records=(stored_checkpoint.note.to_bytes(), request.to_bytes())), KNOWN
            )


def test_fork_proof_requires_same_origin_and_log_key_signatures():
    stored_checkpoint = sign_checkpoint(LEAVES[:5])
    other = fork_leaves(9, 2)
    proof = build_proof_against(stored_checkpoint, other)
    assert build_proof_against(stored_checkpoint, other, origin=f"{ORIGIN}/1800000000") is None
    both_certificates = [*KNOWN, build_node_certificate(OTHER_KEY)]
    assert verify_fork_proof(proof, both_certificates) == stored_checkpoint
    assert verify_fork_proof(proof, both_certificates[1:]) is None
    for invalid_proof in (
        build_proof_against(stored_checkpoint, other, key=OTHER_KEY),
        build_proof_against(sign_checkpoint(LEAVES[:5], key=OTHER_KEY), other),
        replace(proof, rule="two_votes"),
        replace(proof, records=proof.records[::-1]),
        replace(
            proof,
            records=(
                proof.records[0],
                AddCheckpointRequest(5, (), sign_checkpoint(other).note.to_bytes()).to_bytes(),
            ),
        ),
    ):
        assert verify_fork_proof(invalid_proof, both_certificates) is None


@pytest.mark.parametrize(("depth", "is_built"), [(62, True), (63, False)])
def test_does_not_build_fork_proof_too_long_to_parse(depth, is_built):
    """A liar needs only one path of a huge tree. A witness would publish an unreadable proof for each request."""
    size = 2 ** (depth - 1) + 1
    root, stored_root = generate_record_ids(2)
    path = build_consistency_proof(1, size, lambda *_: root)
    new = build_signed_checkpoint(size, compute_roots_from_proof(1, size, path, root)[1])
    proof = build_fork_proof(build_signed_checkpoint(1, stored_root), new, path, root)
    assert len(path) == depth
    assert verify_fork_proof(proof, KNOWN) if is_built else proof is None
