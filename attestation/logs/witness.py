"""The rule for when a witness cosigns a log (C2SP tlog-witness), and proofs that a node forked its log.

A fork proof shows that a node signed two conflicting histories of the same log.

Spec: docs/spec/logs.md sections 3 and 4.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.logs.notes import NUMBER, Checkpoint, from_base64, to_base64
from comity.attestation.logs.origins import SignedCheckpoint, verify_checkpoint
from comity.attestation.logs.tree import EMPTY_ROOT, compute_roots_from_proof, is_consistent
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.identifiers import DIGEST_BYTES

TWO_HISTORIES: Final = "two_histories"
"""The `rule` value of a proof that a node signed two conflicting histories of its log."""
_HASHES_MAX: Final = 63
"""The maximum number of hashes in a request, as set by tlog-witness."""
_REQUEST: Final = re.compile(rf"old {NUMBER}\n((?:[!-~]{{44}}\n){{0,{_HASHES_MAX}}})\n".encode())


@dataclass(frozen=True, slots=True)
class AddCheckpointRequest:
    """A request to cosign a log checkpoint, with proof that its tree extends the tree of size `old_size`."""

    old_size: int
    proof: tuple[bytes, ...]
    note: bytes

    def to_bytes(self) -> bytes:
        lines = (f"old {self.old_size}", *map(to_base64, self.proof), "")
        return "".join(f"{line}\n" for line in lines).encode() + self.note


def parse_add_checkpoint_request(data: bytes) -> AddCheckpointRequest:
    """Parse the body of a tlog-witness `add-checkpoint` request.

    Raises:
        `DecodeError`: if `data` isn't a valid request body.
    """
    match = _REQUEST.match(data)
    if match is None:
        raise DecodeError(
            f"a request must consist of the old size, at most {_HASHES_MAX} hashes, an empty line, and a"
            " signed note (the log checkpoint that the witness is asked to cosign)"
        )
    proof = tuple(from_base64(line, DIGEST_BYTES) for line in match[2].decode().split())
    return AddCheckpointRequest(int(match[1]), proof, data[match.end() :])


def can_cosign(previous: Checkpoint | None, request: AddCheckpointRequest, new: Checkpoint) -> bool:
    """Check whether a witness may cosign the checkpoint `new`, because it provably extends `previous`.

    `previous` is the latest checkpoint of the same log that the witness has cosigned, if any.
    """
    size, root = (previous.size, previous.root) if previous is not None else (0, EMPTY_ROOT)
    return request.old_size == size and is_consistent(size, new.size, request.proof, root, new.root)


def build_fork_proof(
    previous: SignedCheckpoint, new: SignedCheckpoint, proof: Sequence[bytes] = (), old_root: bytes = b""
) -> MisbehaviorProof | None:
    """Return a proof that two checkpoints of one log conflict, or `None` if they don't.

    `previous` is the earlier checkpoint, and `new` is the later one. They conflict if the log in `new`, truncated to
    the size of `previous`, has a different root hash than `previous` states.

    Args:
        proof, old_root: the Merkle consistency proof between the two sizes, as for `compute_roots_from_proof`. These
            arguments are needed only if `new` is larger.
    """
    first = previous.checkpoint
    second = new.checkpoint
    if first.size == second.size:
        proof = ()
        old_root = second.root
    # The old root uses one line of the request, so readers couldn't verify a longer proof.
    roots = (
        compute_roots_from_proof(first.size, second.size, proof, old_root)
        if len(proof) < _HASHES_MAX
        else None
    )
    if roots is None or first.origin != second.origin or roots[1] != second.root or roots[0] == first.root:
        return None
    request = AddCheckpointRequest(first.size, (roots[0], *proof), new.note.to_bytes())
    return MisbehaviorProof(
        salt=NO_SALT, rule=TWO_HISTORIES, records=(previous.note.to_bytes(), request.to_bytes())
    )


def verify_fork_proof(
    body: MisbehaviorProof, certificates: Sequence[NodeCertificate]
) -> SignedCheckpoint | None:
    """Verify a proof that a node signed two conflicting histories of its log.

    Return the first of the proof's two checkpoints, or `None` if the proof is invalid. Any code that reads such a proof
    must call this function, because nodes store these proofs without verifying them. Earlier Comity releases do the
    same.
    """
    if body.rule != TWO_HISTORIES:
        return None
    try:
        request = parse_add_checkpoint_request(body.records[1])
    except DecodeError:
        return None
    previous, new = (verify_checkpoint(note, certificates) for note in (body.records[0], request.note))
    if previous is None or new is None or not request.proof:
        return None
    return (
        previous if build_fork_proof(previous, new, request.proof[1:], request.proof[0]) is not None else None
    )
