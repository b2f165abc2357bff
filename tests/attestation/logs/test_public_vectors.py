"""Tests Merkle proofs and signed notes against public test vectors, which are read from their upstream sources.

The vectors for Certificate Transparency and Go's `sumdb/note` come from Debian packages. To run more vectors, set
`COMITY_LOG_VECTORS` to a directory with checkouts of github.com/transparency-dev/merkle and github.com/C2SP/C2SP.
"""

from __future__ import annotations

import base64
import json
import os
import re
import textwrap
from pathlib import Path

import pytest

from comity.attestation.authority.signing import SigningKey
from comity.attestation.logs.notes import parse_checkpoint, parse_note, parse_verifier, sign_note
from comity.attestation.logs.tree import (
    IncrementalMerkleTree,
    build_consistency_proof,
    build_inclusion_proof,
    hash_leaf,
    is_consistent,
    is_included,
)
from comity.attestation.logs.witness import parse_add_checkpoint_request
from comity.protocol.errors import DecodeError
from merkle_reference import make_subtree_hasher
from system_tools import ROOT, skip_or_fail_in_ci

pytestmark = pytest.mark.slow
GO_STRING = r'"((?:[^"\\]|\\.)*)"'


def read_go_functions(name, package):
    """The text of each function in a Go file of a Debian package."""
    candidate_paths = (
        base_dir / "usr/share/gocode/src" / name for base_dir in (Path("/"), ROOT / ".venv-merkle-vectors")
    )
    path = next(filter(Path.exists, candidate_paths), None) or skip_or_fail_in_ci(
        f"no {name} is here: apt-get install {package}"
    )
    return dict(re.findall(r"^func (\w+)(.*?)^}$", path.read_text("utf-8"), re.MULTILINE | re.DOTALL))


def parse_hashes(text):
    return [bytes.fromhex(hex_digest) for hex_digest in re.findall(r'dh\("(\w*)"\)', text)]


def test_roots_and_proofs_match_certificate_transparency_vectors():
    source = read_go_functions(
        "github.com/google/certificate-transparency/go/merkletree/merkle_verifier_test.go",
        "golang-github-google-certificate-transparency-dev",
    )

    def parse_proofs(function):
        rows = re.findall(r"\{(\d+),\s+(\d+),\s+(\d+),(.*?)\}\}", source[function], re.DOTALL)
        return [
            (int(index), int(size), parse_hashes(rest)[: int(count)]) for index, size, count, rest in rows
        ]

    leaves = parse_hashes(source["getInputs"])
    roots = [IncrementalMerkleTree().compute_root(), *parse_hashes(source["getRoots"])]
    paths = parse_proofs("getInclusionTestVector")
    consistency_proofs = parse_proofs("getConsistencyProofs")
    assert (len(leaves), len(paths), len(consistency_proofs)) == (8, 6, 4)
    assert [IncrementalMerkleTree(leaves[:size]).compute_root() for size in range(9)] == roots
    # These vectors count leaves from 1, and the first one is invalid.
    for number, size, proof in paths:
        assert is_included(hash_leaf(leaves[number - 1]), number - 1, size, proof, roots[size]) == (size > 0)
        assert build_inclusion_proof(number - 1, size, make_subtree_hasher(leaves)) == proof
    for old, size, proof in consistency_proofs:
        assert is_consistent(old, size, proof, roots[old], roots[size])
        assert build_consistency_proof(old, size, make_subtree_hasher(leaves)) == proof


@pytest.fixture(scope="module")
def go_notes():
    return read_go_functions("golang.org/x/mod/sumdb/note/note_test.go", "golang-golang-x-mod-dev")


def parse_go_string(function, name):
    """The string that a Go function first gives to a variable."""
    quoted, raw = re.search(rf"\b{name} := (?:{GO_STRING}|`([^`]*)`)", function).groups()
    return raw or quoted.replace(r"\n", "\n")


def test_verifier_key_parsing_matches_go_vectors(go_notes):
    function = go_notes["TestNewVerifier"]
    key = parse_go_string(function, "vkey")
    listed_bad_keys = re.findall(rf"badKey\({GO_STRING}\)", function)
    assert str(parse_verifier(key)) == key
    assert len(listed_bad_keys) == 2
    parts = {key[first:end] for end in range(len(key) + 1) for first in range(end)} - {key}
    changed = [key[:index] + chr(ord(key[index]) + 1) + key[index + 1 :] for index in range(len(key))]
    for bad_key in (*listed_bad_keys, *parts, *changed):
        with pytest.raises(DecodeError):
            parse_verifier(bad_key)


def test_note_signing_matches_go_vector(go_notes):
    *_, name, _, secret = parse_go_string(go_notes["TestSign"], "skey").split("+", 4)
    key = SigningKey.from_seed(base64.b64decode(secret)[1:])
    expected = parse_go_string(go_notes["TestSign"], "want")
    assert sign_note(expected.partition("\n\n")[0] + "\n", name, key).to_bytes() == expected.encode()


def test_accepts_and_rejects_same_notes_as_go(go_notes):
    names = ("text", "peterSig", "enochSig", "peterKey", "enochKey")
    text, first, other, *written = (parse_go_string(go_notes["TestOpen"], name) for name in names)
    keys = [parse_verifier(verifier_text) for verifier_text in written]
    start = f"{text}\n"
    for lines, signers in (
        (first + other, [True, True]),
        (other, [False, True]),
        (first[:60] + "ABCD" + first[60:], [False, False]),
        (first * 2 + other * 2 + other[:60] + "ABCD" + other[60:], [True, True]),
    ):
        note = parse_note((start + lines).encode())
        assert (note.text, [note.is_signed_by(key) for key in keys]) == (text, signers)
    for bad_note in (
        *(text, start, start + first[:-1], start + first * 101, f"{start}{first}Another line.\n"),
        *(f"\x01{start}{first}", f"\udcff{start}{first}", start + first.replace("— ", "— Two ")),
    ):
        with pytest.raises(DecodeError):
            parse_note(bad_note.encode(errors="surrogateescape"))


@pytest.fixture
def checkouts():
    return Path(os.environ.get("COMITY_LOG_VECTORS") or pytest.skip("COMITY_LOG_VECTORS names no folder"))


@pytest.mark.parametrize(
    ("kind", "verify", "fields"),
    [
        ("inclusion", is_included, ("leafHash", "leafIdx", "treeSize", "proof", "root")),
        ("consistency", is_consistent, ("size1", "size2", "proof", "root1", "root2")),
    ],
)
def test_proof_verification_matches_transparency_dev_vectors(checkouts, kind, verify, fields):
    def decode_value(value):
        if isinstance(value, str):
            return base64.b64decode(value)
        return value if isinstance(value, int) else [decode_value(element) for element in value or ()]

    cases = [json.loads(path.read_bytes()) for path in (checkouts / "merkle/testdata" / kind).rglob("*.json")]
    assert len(cases) >= 98
    assert [
        case for case in cases if verify(*(decode_value(case[name]) for name in fields)) == case["wantErr"]
    ] == []


def test_c2sp_examples_parse_and_round_trip(checkouts):
    def read_spec_page(name):
        return (checkouts / "C2SP" / f"{name}.md").read_text("utf-8")

    def parse_example_notes(name):
        blocks = re.findall(r"^```\n(.*?)^```", read_spec_page(name), re.MULTILINE | re.DOTALL)
        assert [parse_note(block.encode()).to_bytes().decode() for block in blocks] == blocks
        return [parse_note(block.encode()) for block in blocks]

    key = parse_verifier(
        re.search(r"^    (example\.com/foo\+\S+)$", read_spec_page("signed-note"), re.MULTILINE)[1]
    )
    assert [signed_note.is_signed_by(key) for signed_note in parse_example_notes("signed-note")] == [
        False,
        True,
    ]
    (plain,) = parse_example_notes("tlog-checkpoint")
    (cosigned_note,) = parse_example_notes("tlog-cosignature")
    body = textwrap.dedent(
        re.search(r"Example request body:\n\n(.*?\n)\n(?=\S)", read_spec_page("tlog-witness"), re.DOTALL)[1]
    )
    request = parse_add_checkpoint_request(body.encode())
    assert (request.to_bytes().decode(), len(request.proof)) == (body, 4)
    assert {
        str(parse_checkpoint(signed_note)) for signed_note in (plain, cosigned_note, parse_note(request.note))
    } == {plain.text}
