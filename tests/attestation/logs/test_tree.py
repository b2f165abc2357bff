"""Roots and proofs are those of the recursive definitions of RFC 9162, and no other proof is accepted."""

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
from made_logs import flipped, hashes_of, ids, rfc_path, rfc_proof, rfc_root, wrong_proofs
from older_stores import sql


@pytest.fixture
def places(thorough):
    """Leaves with an index: each one of the small trees, and some of larger trees."""
    chance, leaves = Random(1), ids(300)
    small = [(size, index) for size in range(1, 70 if thorough else 18) for index in range(size)]
    large = [(size, chance.randrange(size)) for size in (127, 128, 129, *chance.sample(range(18, 300), 20))]
    return [(leaves[:size], index) for size, index in small + large]


@pytest.mark.slow
def test_a_growing_tree_has_the_root_of_the_rfc_at_each_size():
    tree, leaves = IncrementalMerkleTree(), ids(130)
    for size, leaf in enumerate(leaves):
        assert (tree.size, tree.compute_root()) == (size, rfc_root(leaves[:size]))
        tree.add(leaf)


def test_only_the_path_of_the_rfc_proves_inclusion(places):
    for leaves, index in places:
        size, root, leaf = len(leaves), rfc_root(leaves), hash_leaf(leaves[index])
        proof = build_inclusion_proof(index, size, hashes_of(leaves))
        assert proof == rfc_path(index, leaves)
        assert is_included(leaf, index, size, proof, root)
        assert not any(is_included(leaf, index, size, each, root) for each in wrong_proofs(proof))
        assert [at for at in range(-1, size + 2) if is_included(leaf, at, size, proof, root)] == [index]
        assert not is_included(flipped(leaf), index, size, proof, root)
        assert not is_included(leaf, index, size, proof, flipped(root))


@pytest.mark.slow
def test_only_the_proof_of_the_rfc_shows_consistency(places):
    for leaves, index in places:
        old, size = index + 1, len(leaves)
        roots = rfc_root(leaves[:old]), rfc_root(leaves)
        proof = build_consistency_proof(old, size, hashes_of(leaves))
        assert proof == rfc_proof(old, leaves)
        assert is_consistent(old, size, proof, *roots)
        assert not any(is_consistent(old, size, each, *roots) for each in wrong_proofs(proof))
        assert [at for at in range(-1, size + 2) if is_consistent(at, size, proof, *roots)] == [old]
        assert not is_consistent(old, size, proof, flipped(roots[0]), roots[1])
        assert not is_consistent(old, size, proof, roots[0], flipped(roots[1]))


def test_every_tree_continues_the_empty_tree_which_has_one_root():
    (root,) = ids(1)
    assert is_consistent(0, 5, [], EMPTY_ROOT, root)
    assert is_consistent(0, 0, [], EMPTY_ROOT, EMPTY_ROOT)
    assert not is_consistent(0, 5, [root], EMPTY_ROOT, root)
    assert not is_consistent(0, 5, [], root, root)
    assert not is_consistent(0, 0, [], EMPTY_ROOT, root)


def test_a_byte_cannot_move_from_one_hash_to_its_neighbour():
    """The parent would be the same, so an honest log would seem to have a second root for the size 1."""
    leaves = ids(2)
    left, right = map(hash_leaf, leaves)
    assert compute_roots_from_proof(1, 2, [left[-1:] + right], left[:-1]) is None
    assert not is_included(left[:-1], 0, 2, [left[-1:] + right], rfc_root(leaves))


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 37])
def test_the_tree_of_a_store_is_that_of_the_rfc_with_and_without_stored_roots(tmp_path, first):
    path, leaves, chance = tmp_path / "store", ids(600), Random(first)
    Store(path).close()
    rows = list(enumerate(ids(first, seed=1) + leaves))
    sql(path, "INSERT INTO leaves VALUES " + ",".join(f"({at}, x'{leaf.hex()}')" for at, leaf in rows))
    with closing(Store(path)) as store:
        # An earlier log of the store has subtrees over the same positions.
        LogTree(store, 0).compute_root(0, 256)
        hash_of = LogTree(store, first).compute_root
        for size in (1, 63, 64, 65, 512, 600, *chance.sample(range(1, 600), 10)):
            index = chance.randrange(size)
            assert hash_of(0, size) == rfc_root(leaves[:size])
            assert build_inclusion_proof(index, size, hash_of) == rfc_path(index, leaves[:size])
            assert build_consistency_proof(index + 1, size, hash_of) == rfc_proof(index + 1, leaves[:size])
    assert sql(path, "SELECT root FROM subtrees WHERE count = 512") == [(rfc_root(leaves[:512]),)]
