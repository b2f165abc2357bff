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


def go_functions(name, package):
    """The text of each function in a Go file of a Debian package."""
    places = (top / "usr/share/gocode/src" / name for top in (Path("/"), ROOT / ".venv-merkle-vectors"))
    path = next(filter(Path.exists, places), None) or skip_or_fail_in_ci(
        f"no {name} is here: apt-get install {package}"
    )
    return dict(re.findall(r"^func (\w+)(.*?)^}$", path.read_text("utf-8"), re.MULTILINE | re.DOTALL))


def hashes_in(text):
    return [bytes.fromhex(each) for each in re.findall(r'dh\("(\w*)"\)', text)]


def test_roots_and_proofs_match_certificate_transparency_vectors():
    source = go_functions(
        "github.com/google/certificate-transparency/go/merkletree/merkle_verifier_test.go",
        "golang-github-google-certificate-transparency-dev",
    )

    def proofs(function):
        rows = re.findall(r"\{(\d+),\s+(\d+),\s+(\d+),(.*?)\}\}", source[function], re.DOTALL)
        return [(int(at), int(size), hashes_in(rest)[: int(count)]) for at, size, count, rest in rows]

    leaves = hashes_in(source["getInputs"])
    roots = [IncrementalMerkleTree().compute_root(), *hashes_in(source["getRoots"])]
    paths = proofs("getInclusionTestVector")
    consistent = proofs("getConsistencyProofs")
    assert (len(leaves), len(paths), len(consistent)) == (8, 6, 4)
    assert [IncrementalMerkleTree(leaves[:size]).compute_root() for size in range(9)] == roots
    # These vectors count leaves from 1, and the first one is invalid.
    for number, size, proof in paths:
        assert is_included(hash_leaf(leaves[number - 1]), number - 1, size, proof, roots[size]) == (size > 0)
        assert build_inclusion_proof(number - 1, size, make_subtree_hasher(leaves)) == proof
    for old, size, proof in consistent:
        assert is_consistent(old, size, proof, roots[old], roots[size])
        assert build_consistency_proof(old, size, make_subtree_hasher(leaves)) == proof


@pytest.fixture(scope="module")
def go_notes():
    return go_functions("golang.org/x/mod/sumdb/note/note_test.go", "golang-golang-x-mod-dev")


def go_value(function, name):
    """The string that a Go function first gives to a variable."""
    quoted, raw = re.search(rf"\b{name} := (?:{GO_STRING}|`([^`]*)`)", function).groups()
    return raw or quoted.replace(r"\n", "\n")


def test_verifier_key_parsing_matches_go_vectors(go_notes):
    function = go_notes["TestNewVerifier"]
    key = go_value(function, "vkey")
    named = re.findall(rf"badKey\({GO_STRING}\)", function)
    assert str(parse_verifier(key)) == key
    assert len(named) == 2
    parts = {key[first:end] for end in range(len(key) + 1) for first in range(end)} - {key}
    changed = [key[:at] + chr(ord(key[at]) + 1) + key[at + 1 :] for at in range(len(key))]
    for wrong in (*named, *parts, *changed):
        with pytest.raises(DecodeError):
            parse_verifier(wrong)


def test_note_signing_matches_go_vector(go_notes):
    *_, name, _, secret = go_value(go_notes["TestSign"], "skey").split("+", 4)
    key = SigningKey.from_seed(base64.b64decode(secret)[1:])
    wanted = go_value(go_notes["TestSign"], "want")
    assert sign_note(wanted.partition("\n\n")[0] + "\n", name, key).to_bytes() == wanted.encode()


def test_accepts_and_rejects_same_notes_as_go(go_notes):
    names = ("text", "peterSig", "enochSig", "peterKey", "enochKey")
    text, one, other, *written = (go_value(go_notes["TestOpen"], name) for name in names)
    keys = [parse_verifier(each) for each in written]
    start = f"{text}\n"
    for lines, signers in (
        (one + other, [True, True]),
        (other, [False, True]),
        (one[:60] + "ABCD" + one[60:], [False, False]),
        (one * 2 + other * 2 + other[:60] + "ABCD" + other[60:], [True, True]),
    ):
        note = parse_note((start + lines).encode())
        assert (note.text, [note.is_signed_by(key) for key in keys]) == (text, signers)
    for wrong in (
        *(text, start, start + one[:-1], start + one * 101, f"{start}{one}Another line.\n"),
        *(f"\x01{start}{one}", f"\udcff{start}{one}", start + one.replace("— ", "— Two ")),
    ):
        with pytest.raises(DecodeError):
            parse_note(wrong.encode(errors="surrogateescape"))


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
    def read(value):
        if isinstance(value, str):
            return base64.b64decode(value)
        return value if isinstance(value, int) else [read(each) for each in value or ()]

    cases = [json.loads(path.read_bytes()) for path in (checkouts / "merkle/testdata" / kind).rglob("*.json")]
    assert len(cases) >= 98
    assert [case for case in cases if verify(*(read(case[name]) for name in fields)) == case["wantErr"]] == []


def test_c2sp_examples_parse_and_round_trip(checkouts):
    def page(name):
        return (checkouts / "C2SP" / f"{name}.md").read_text("utf-8")

    def notes(name):
        blocks = re.findall(r"^```\n(.*?)^```", page(name), re.MULTILINE | re.DOTALL)
        assert [parse_note(each.encode()).to_bytes().decode() for each in blocks] == blocks
        return [parse_note(each.encode()) for each in blocks]

    key = parse_verifier(re.search(r"^    (example\.com/foo\+\S+)$", page("signed-note"), re.MULTILINE)[1])
    assert [each.is_signed_by(key) for each in notes("signed-note")] == [False, True]
    (plain,) = notes("tlog-checkpoint")
    (cosigned,) = notes("tlog-cosignature")
    body = textwrap.dedent(
        re.search(r"Example request body:\n\n(.*?\n)\n(?=\S)", page("tlog-witness"), re.DOTALL)[1]
    )
    request = parse_add_checkpoint_request(body.encode())
    assert (request.to_bytes().decode(), len(request.proof)) == (body, 4)
    assert {str(parse_checkpoint(each)) for each in (plain, cosigned, parse_note(request.note))} == {
        plain.text
    }
