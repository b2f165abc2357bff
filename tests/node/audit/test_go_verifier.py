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
def run_verifier(tmp_path):
    """Runs the verifier over some cases. It is built without a network."""
    arguments = [require_tool("go", "golang-go"), "run", Path(__file__).with_name("verifier.go")]
    if not (GOPATH / "src/golang.org/x/mod/sumdb").is_dir():
        skip_or_fail_in_ci("Go's x/mod is not on this machine: apt-get install golang-golang-x-mod-dev")
    settings = {"GO111MODULE": "off", "GOPATH": str(GOPATH), "GOCACHE": str(tmp_path), "GOFLAGS": ""}

    def verify_cases(cases):
        input_json = msgspec.json.encode(cases)
        process = subprocess.run(
            arguments,
            input=input_json,
            env=os.environ | settings,
            capture_output=True,
            timeout=TOOL_TIMEOUT_S,
            check=False,
        )
        assert process.returncode == 0, process.stderr.decode()
        return json.loads(process.stdout)

    return verify_cases


@pytest.fixture
async def log(run_verifier, temp_dir):
    """The files of a real report, with every proof that the node's store gives under its checkpoint."""
    async with run_audit_scenario(temp_dir, with_activity=False) as scenario:
        await materialize_output(scenario.north, await scenario.submit_named_step("one", "patients"), b"a\n")
        report, _ = await scenario.generate_report()
    ids = (report / "log/1.ids").read_bytes()
    card = read_node_card(scenario.north.home)
    witnesses = json.loads((report / "statement.json").read_bytes())["log"]["witnesses"]
    assert [parse_verifier(witness).key for witness in witnesses] == [
        read_node_card(scenario.south.home).node_key
    ]
    with closing(Store(scenario.north.home.store)) as store:
        size = len(ids) // 32
        compute_root = LogTree(store, 0).compute_root
        return {
            "note": (report / "log/1.checkpoint").read_text("utf-8"),
            "key": (report / "log/1.vkey").read_text("utf-8").strip(),
            "cosigners": [str(build_cosigner_verifier(card.node, card.node_key)), *witnesses],
            "leaves": [ids[offset : offset + 32] for offset in range(0, len(ids), 32)],
            "inclusion": {index: build_inclusion_proof(index, size, compute_root) for index in range(size)},
            "consistency": {
                old: build_consistency_proof(old, size, compute_root) for old in range(1, size + 1)
            },
        }


def iter_forgeries(log):
    """Changes of a case, each with the problem that the verifier has to name."""
    note = parse_note(log["note"].encode())
    leaves = log["leaves"]
    shorter_checkpoint = replace(
        parse_checkpoint(note), size=len(leaves) - 1, root=compute_rfc_root(leaves[:-1])
    )
    notes = [SignedNote(str(shorter_checkpoint), note.lines)]
    for index, line in enumerate(note.lines):
        # The eighth byte of a cosignature is the last one of its time.
        others = ((), (replace(line, signature=flip_bit(line.signature, 7)),))
        notes += (
            SignedNote(note.text, (*note.lines[:index], *lines, *note.lines[index + 1 :])) for lines in others
        )
    yield from (("signature", {"note": forged_note.to_bytes().decode()}) for forged_note in notes)
    for other in (leaves[:-1], leaves[1:], leaves[::-1], [flip_bit(leaves[0]), *leaves[1:]]):
        yield "root", {"leaves": other}
    for kind in ("inclusion", "consistency"):
        yield from ((kind, {kind: {3: proof}}) for proof in build_corrupted_proofs(log[kind][3]))


async def test_go_and_comity_accept_each_others_checkpoints_and_proofs(run_verifier, log):
    forgeries = list(iter_forgeries(log))
    leaves = log["leaves"]
    valid_result, *rejected_results = run_verifier([log, *(log | change for _, change in forgeries)])
    assert valid_result["Problem"] == ""
    assert [result["Problem"] for result in rejected_results] == [problem for problem, _ in forgeries]

    own_log = valid_result["Own"]
    note = parse_note(own_log["Note"].encode())
    assert note.is_signed_by(parse_verifier(own_log["Key"]))
    size = parse_checkpoint(note).size
    root = parse_checkpoint(note).root
    assert size == len(leaves) > 6
    for index, leaf in enumerate(leaves):
        path = own_log["Inclusion"][str(index)]
        proof = own_log["Consistency"][str(index + 1)]
        assert is_included(hash_leaf(leaf), index, size, [*map(from_base64, path)], root)
        assert is_consistent(
            index + 1, size, [*map(from_base64, proof)], compute_rfc_root(leaves[: index + 1]), root
        )
