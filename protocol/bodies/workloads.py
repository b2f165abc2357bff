"""Defines the observation in which a node states which workload committed some of its asset versions.

The observation is about the versions, rather than their intent or start, because a different caller may have submitted
the intent or started the work.

Spec: docs/spec/execution.md section 3.1.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple, Protocol

from comity.protocol.bodies.execution import MaterializationRecord, Observation
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.identifiers import ShortText, matches_type, sha256

WORKLOAD_CLAIM: Final = "workload"


class Workload(NamedTuple):
    """A caller that a node authenticated by its platform token. `pod` and `image` are empty unless it checked them."""

    name: str
    issuer: str
    subject: str
    pod: str = ""
    image: str = ""

    def to_parameters(self) -> dict[str, Parameter]:
        return {name: _fit_text(text) for name, text in self._asdict().items() if text}


def _fit_text(text: str) -> str:
    """Return `text` if a record can contain it, and otherwise an escaped prefix followed by the digest of all of it."""
    data = text.encode(errors="backslashreplace")
    if len(data) <= NAME_BYTES_MAX and data.decode() == text and matches_type(text, ShortText):
        return text
    suffix = f"... sha256:{sha256(data).hex()}"
    return text.encode("unicode_escape").decode()[: NAME_BYTES_MAX - len(suffix)] + suffix


class _Header(Protocol):
    @property
    def member(self) -> str: ...
    @property
    def authority(self) -> bytes | None: ...
    @property
    def outcome(self) -> str | None: ...
    @property
    def subject(self) -> tuple[bytes, ...]: ...


class VerifiedRecordLike(Protocol):
    """A record whose signature was verified, as either a node or an audit report represents it."""

    @property
    def id(self) -> bytes: ...
    @property
    def header(self) -> _Header: ...
    @property
    def body(self) -> object: ...


def has_workload_claim(record: VerifiedRecordLike | None) -> bool:
    """Check whether `record` is an observation about a workload, regardless of who signed it."""
    return record is not None and isinstance(record.body, Observation) and record.body.claim == WORKLOAD_CLAIM


def select_workload_observations[RecordT: VerifiedRecordLike](
    version: VerifiedRecordLike, candidates: Iterable[RecordT]
) -> list[RecordT]:
    """Return the workload observations about a committed version that were signed by the node that wrote it.

    A version's `authority` is the certificate of the writer's node, and no other key's signature verifies under it.
    """
    if not isinstance(version.body, MaterializationRecord) or version.header.outcome != "promoted":
        return []
    return [
        record
        for record in candidates
        if has_workload_claim(record)
        and record.header.authority == version.header.authority
        and record.header.outcome == "observed"
        and version.id in record.header.subject
    ]


def find_workload(version: VerifiedRecordLike, candidates: Iterable[VerifiedRecordLike]) -> Workload | None:
    """Return the workload that committed a version, or `None` unless the writer's node reported exactly one."""
    workloads = {
        Workload(*(str(record.body.parameters.get(name, "")) for name in Workload._fields))
        for record in select_workload_observations(version, candidates)
        if isinstance(record.body, Observation)
    }
    if len(workloads) != 1:
        return None
    (workload,) = workloads
    return workload if workload.name and workload.issuer and workload.subject else None
