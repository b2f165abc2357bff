"""Tests that Go's `x/mod/sumdb` accepts a report's checkpoint and a node's proofs, and rejects forgeries.

The Go program is in `verifier.go`.
"""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from api_calls import materialize_output
from audit_scenario import run_audit_scenario
from comity.attestation.logs.notes import (
    SignedNote,
    from_base64,
    parse_checkpoint,
    parse_note,
    parse_verifier,
)
from comity.attestation.logs.origins import build_cosigner_verifier
from comity.attestation.logs.tree import (
    build_consistency_proof,
    build_inclusion_proof,
    hash_leaf,
    is_consistent,
    is_included,
)
from comity.node.store.log_tree import LogTree
from comity.node.store.queries import Store
from in_process_nodes import read_node_card
from merkle_reference import build_corrupted_proofs, compute_rfc_root, flip_bit
from system_tools import TOOL_TIMEOUT_S, require_tool, skip_or_fail_in_ci

pytestmark = pytest.mark.slow
GOPATH = Path("/usr/share/gocode")


@pytest.fixture
def go(tmp_path):
    """Runs the verifier over some cases. It is built without a network."""
    words = [require_tool("go", "golang-go"), "run", Path(__file__).with_name("verifier.go")]
    if not (GOPATH / "src/golang.org/x/mod/sumdb").is_dir():
        skip_or_fail_in_ci("Go's x/mod is not on this machine: apt-get install golang-golang-x-mod-dev")
    settings = {"GO111MODULE": "off", "GOPATH": str(GOPATH), "GOCACHE": str(tmp_path), "GOFLAGS": ""}

    def answers(cases):
        given = msgspec.json.encode(cases)
        ran = subprocess.run(
            words,
            input=given,
            env=os.environ | settings,
            capture_output=True,
            timeout=TOOL_TIMEOUT_S,
            check=False,
        )
        assert ran.returncode == 0, ran.stderr.decode()
        return json.loads(ran.stdout)

    return answers


@pytest.fixture
async def log(go, place):
    """The files of a real report, with every proof that the node's store gives under its checkpoint."""
    async with run_audit_scenario(place, busy=False) as made:
        await materialize_output(made.north, await made.submit_named_step("one", "patients"), b"a\n")
        report, _ = await made.generate_report()
    ids = (report / "log/1.ids").read_bytes()
    card = read_node_card(made.north.home)
    witnesses = json.loads((report / "statement.json").read_bytes())["log"]["witnesses"]
    assert [parse_verifier(each).key for each in witnesses] == [read_node_card(made.south.home).node_key]
    with closing(Store(made.north.home.store)) as store:
        size = len(ids) // 32
        hash_of = LogTree(store, 0).compute_root
        return {
            "note": (report / "log/1.checkpoint").read_text("utf-8"),
            "key": (report / "log/1.vkey").read_text("utf-8").strip(),
            "cosigners": [str(build_cosigner_verifier(card.node, card.node_key)), *witnesses],
            "leaves": [ids[at : at + 32] for at in range(0, len(ids), 32)],
            "inclusion": {index: build_inclusion_proof(index, size, hash_of) for index in range(size)},
            "consistency": {old: build_consistency_proof(old, size, hash_of) for old in range(1, size + 1)},
        }


def forgeries(log):
    """Changes of a case, each with the problem that the verifier has to name."""
    note = parse_note(log["note"].encode())
    leaves = log["leaves"]
    shorter = replace(parse_checkpoint(note), size=len(leaves) - 1, root=compute_rfc_root(leaves[:-1]))
    notes = [SignedNote(str(shorter), note.lines)]
    for at, line in enumerate(note.lines):
        # The eighth byte of a cosignature is the last one of its time.
        others = ((), (replace(line, signature=flip_bit(line.signature, 7)),))
        notes += (SignedNote(note.text, (*note.lines[:at], *each, *note.lines[at + 1 :])) for each in others)
    yield from (("signature", {"note": each.to_bytes().decode()}) for each in notes)
    for other in (leaves[:-1], leaves[1:], leaves[::-1], [flip_bit(leaves[0]), *leaves[1:]]):
        yield "root", {"leaves": other}
    for kind in ("inclusion", "consistency"):
        yield from ((kind, {kind: {3: each}}) for each in build_corrupted_proofs(log[kind][3]))


async def test_go_and_comity_accept_each_others_checkpoints_and_proofs(go, log):
    wrong = list(forgeries(log))
    leaves = log["leaves"]
    right, *refused = go([log, *(log | change for _, change in wrong)])
    assert right["Problem"] == ""
    assert [each["Problem"] for each in refused] == [problem for problem, _ in wrong]

    own = right["Own"]
    note = parse_note(own["Note"].encode())
    assert note.is_signed_by(parse_verifier(own["Key"]))
    size = parse_checkpoint(note).size
    root = parse_checkpoint(note).root
    assert size == len(leaves) > 6
    for index, leaf in enumerate(leaves):
        path = own["Inclusion"][str(index)]
        proof = own["Consistency"][str(index + 1)]
        assert is_included(hash_leaf(leaf), index, size, [*map(from_base64, path)], root)
        assert is_consistent(
            index + 1, size, [*map(from_base64, proof)], compute_rfc_root(leaves[: index + 1]), root
        )
