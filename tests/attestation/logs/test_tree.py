"""Tests that Merkle roots and proofs match RFC 9162's recursive definitions, and that no other proof is accepted."""

from __future__ import annotations

from contextlib import closing
from random import Random

import pytest

from comity.attestation.logs.tree import (
    EMPTY_ROOT,
    IncrementalMerkleTree,
    build_consistency_proof,
    build_inclusion_proof,
    compute_roots_from_proof,
    hash_leaf,
    is_consistent,
    is_included,
)
from comity.node.store.log_tree import LogTree
from comity.node.store.queries import Store
from merkle_reference import (
    build_corrupted_proofs,
    compute_rfc_consistency_proof,
    compute_rfc_inclusion_proof,
    compute_rfc_root,
    flip_bit,
    generate_record_ids,
    make_subtree_hasher,
)
from older_stores import execute_sql


@pytest.fixture
def leaf_positions(thorough):
    """Leaves with an index: each one of the small trees, and some of larger trees."""
    rng = Random(1)
    leaves = generate_record_ids(300)
    small_positions = [(size, index) for size in range(1, 70 if thorough else 18) for index in range(size)]
    large = [(size, rng.randrange(size)) for size in (127, 128, 129, *rng.sample(range(18, 300), 20))]
    return [(leaves[:size], index) for size, index in small_positions + large]


@pytest.mark.slow
def test_incremental_tree_root_matches_rfc_at_every_size():
    tree = IncrementalMerkleTree()
    leaves = generate_record_ids(130)
    for size, leaf in enumerate(leaves):
        assert (tree.size, tree.compute_root()) == (size, compute_rfc_root(leaves[:size]))
        tree.add(leaf)


def test_accepts_only_rfc_inclusion_proof(leaf_positions):
    for leaves, index in leaf_positions:
        size, root, leaf = len(leaves), compute_rfc_root(leaves), hash_leaf(leaves[index])
        proof = build_inclusion_proof(index, size, make_subtree_hasher(leaves))
        assert proof == compute_rfc_inclusion_proof(index, leaves)
        assert is_included(leaf, index, size, proof, root)
        assert not any(
            is_included(leaf, index, size, corrupted_proof, root)
            for corrupted_proof in build_corrupted_proofs(proof)
        )
        assert [index for index in range(-1, size + 2) if is_included(leaf, index, size, proof, root)] == [
            index
        ]
        assert not is_included(flip_bit(leaf), index, size, proof, root)
        assert not is_included(leaf, index, size, proof, flip_bit(root))


@pytest.mark.slow
def test_accepts_only_rfc_consistency_proof(leaf_positions):
    for leaves, index in leaf_positions:
        old, size = index + 1, len(leaves)
        roots = compute_rfc_root(leaves[:old]), compute_rfc_root(leaves)
        proof = build_consistency_proof(old, size, make_subtree_hasher(leaves))
        assert proof == compute_rfc_consistency_proof(old, leaves)
        assert is_consistent(old, size, proof, *roots)
        assert not any(
            is_consistent(old, size, corrupted_proof, *roots)
            for corrupted_proof in build_corrupted_proofs(proof)
        )
        assert [
            other_size for other_size in range(-1, size + 2) if is_consistent(other_size, size, proof, *roots)
        ] == [old]
        assert not is_consistent(old, size, proof, flip_bit(roots[0]), roots[1])
        assert not is_consistent(old, size, proof, roots[0], flip_bit(roots[1]))


def test_any_tree_is_consistent_with_canonical_empty_tree():
    (root,) = generate_record_ids(1)
    assert is_consistent(0, 5, [], EMPTY_ROOT, root)
    assert is_consistent(0, 0, [], EMPTY_ROOT, EMPTY_ROOT)
    assert not is_consistent(0, 5, [root], EMPTY_ROOT, root)
    assert not is_consistent(0, 5, [], root, root)
    assert not is_consistent(0, 0, [], EMPTY_ROOT, root)


def test_rejects_proof_with_byte_shifted_between_sibling_hashes():
    """The parent would be the same, so an honest log would seem to have a second root for the size 1."""
    leaves = generate_record_ids(2)
    left, right = map(hash_leaf, leaves)
    assert compute_roots_from_proof(1, 2, [left[-1:] + right], left[:-1]) is None
    assert not is_included(left[:-1], 0, 2, [left[-1:] + right], compute_rfc_root(leaves))


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 37])
def test_stored_tree_matches_rfc_with_and_without_cached_subtrees(tmp_path, first):
    path = tmp_path / "store"
    leaves = generate_record_ids(600)
    rng = Random(first)
    Store(path).close()
    rows = list(enumerate(generate_record_ids(first, seed=1) + leaves))
    execute_sql(
        path, "INSERT INTO leaves VALUES " + ",".join(f"({index}, x'{leaf.hex()}')" for index, leaf in rows)
    )
    with closing(Store(path)) as store:
        # An earlier log of the store has subtrees over the same positions.
        LogTree(store, 0).compute_root(0, 256)
        compute_root = LogTree(store, first).compute_root
        for size in (1, 63, 64, 65, 512, 600, *rng.sample(range(1, 600), 10)):
            index = rng.randrange(size)
            assert compute_root(0, size) == compute_rfc_root(leaves[:size])
            assert build_inclusion_proof(index, size, compute_root) == compute_rfc_inclusion_proof(
                index, leaves[:size]
            )
            assert build_consistency_proof(index + 1, size, compute_root) == compute_rfc_consistency_proof(
                index + 1, leaves[:size]
            )
    assert execute_sql(path, "SELECT root FROM subtrees WHERE count = 512") == [
        (compute_rfc_root(leaves[:512]),)
    ]
