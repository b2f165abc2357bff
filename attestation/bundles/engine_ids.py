"""Computes the IDs of evaluation engines, and looks up which edition an engine ID stands for.

An edition is a version of the rules for evaluating intents, and an engine is an implementation of one edition. An
engine's ID is the digest of its results on the published test cases (conformance vectors). Two engines are therefore
the same if they produce byte-identical results on those cases, whatever their package versions. An epoch specifies the
digest of the test cases, and at most two engines that it accepts (docs/spec/judgement.md section 4).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from importlib import resources
from typing import Final

from comity.attestation.bundles.offline import build_vote_context, read_bundle_without_roots
from comity.attestation.evaluation.evaluation_context import EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.protocol.bodies.execution import Vote
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import LocalProtocolError, VerificationError
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import filter_by_body_type

NEWEST_EDITION: Final = max(Edition)
_RELEASED_ENGINE_IDS: Final = {
    bytes.fromhex("0c4d864b6295807d41ca21173aa42b8f24efcb9d3dce6b8fa80fba16c155e35b"): Edition.FIRST,
    bytes.fromhex("c994ec159152df0ed37a72004b6b29620476d3b2412ee781e5b6ce6161385ceb"): Edition.SECOND,
    bytes.fromhex("19d82c3ed28e48a98ac015fd32522990290271129ab5aca60a2752f83962864d"): Edition.THIRD,
    bytes.fromhex("1701ed005089f7d1465bbb6a5278032c8532392665d7a0ad58bbd9d1f47e9b37"): Edition.FOURTH,
    bytes.fromhex("12a6510648676c39e2f7d99732576ad0c7a0f3c76869d334ef5b736f7577419d"): Edition.FIFTH,
    bytes.fromhex("e2f51900a9e5bad22aa905f44f7c6121adc5d064b2b8a27b0e1484ec956d924f"): Edition.SIXTH,
    bytes.fromhex("789ca4dce1d2349a599f197e7d8e3dfd9f95255d43b11fdc6cda6b9f281ef048"): Edition.SEVENTH,
}
"""The engine ID that each edition had when it was released. For a node, this is only a hint about which ID to compute
first.
"""


def get_vectors_filename(edition: Edition) -> str:
    """Return the name of the file in this package that contains an edition's conformance test vectors."""
    return f"conformance-{edition}.bundle"


def read_conformance_vectors(edition: Edition = NEWEST_EDITION) -> bytes:
    """Read an edition's conformance test vectors, which are a bundle of votes to re-evaluate."""
    return resources.files("comity.attestation.bundles").joinpath(get_vectors_filename(edition)).read_bytes()


@cache
def compute_vectors_digest(edition: Edition = NEWEST_EDITION) -> bytes:
    return sha256(read_conformance_vectors(edition))


@cache
def compute_engine_id(edition: Edition = NEWEST_EDITION) -> bytes:
    """Compute the ID of an edition's evaluation engine by hashing its results on the conformance test vectors.

    The results are hashed in order of vote ID.

    Raises:
        `LocalProtocolError`: if the engine can't evaluate a vector. Such an engine must not vote.
    """
    return compute_results_digest(read_conformance_vectors(edition), edition)


def compute_results_digest(data: bytes, edition: Edition = NEWEST_EDITION) -> bytes:
    """Re-evaluate every vote in a bundle, in ID order, and return the SHA-256 of the results."""
    records, governances = read_bundle_without_roots(data, edition)
    results: list[bytes] = []
    for vote in filter_by_body_type(Vote, map(records.get, sorted(records))):
        evaluation = evaluate_vote_request(build_vote_context(vote, records, governances[vote.body.epoch]))
        if isinstance(evaluation, EvaluationFault):
            raise LocalProtocolError(
                f"cannot evaluate the conformance vector {vote.id.hex()[:16]}: {evaluation.code}"
            )
        results.append(encode({"expires": evaluation.expires, "working": evaluation.trace}))
    return sha256(b"".join(results))


class _LazyEngineMap(Mapping[bytes, Edition]):
    """A mapping from evaluation engine ID to edition that computes each ID on first use.

    Computing one ID takes about a third of a second.
    """

    def __getitem__(self, engine: bytes) -> Edition:
        for edition in (_RELEASED_ENGINE_IDS.get(engine, NEWEST_EDITION), *reversed(Edition)):
            if compute_engine_id(edition) == engine:
                return edition
        raise KeyError(engine)

    def __iter__(self) -> Iterator[bytes]:
        return map(compute_engine_id, reversed(Edition))

    def __len__(self) -> int:
        return len(Edition)


class _PinnedEngineMap(_LazyEngineMap):
    def __getitem__(self, engine: bytes) -> Edition:
        return _RELEASED_ENGINE_IDS.get(engine) or super().__getitem__(engine)


ENGINES: Final[Mapping[bytes, Edition]] = _LazyEngineMap()
"""The edition of each evaluation engine that this release supports, keyed by engine ID."""


def verify_with_pinned_engines[T](verify: Callable[[Mapping[bytes, Edition]], T]) -> T:
    """Run an offline verification, and compute engine IDs only if it meets an unknown ID or fails.

    Every vote is still re-evaluated. A mismatch may be the fault of this installation, whose computed ID then differs
    from the pinned one, so the second attempt reports an unsupported engine instead of an invalid bundle.
    """
    try:
        return verify(_PinnedEngineMap())
    except VerificationError:
        return verify(ENGINES)
