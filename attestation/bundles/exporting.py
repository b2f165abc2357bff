"""Makes a bundle from the targets, everything that they depend on, and the epoch chain.

Spec: docs/spec/bundle.md section 2.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise

from comity.attestation.authority.epochs import commits_of
from comity.attestation.machines.holdings import Holdings
from comity.protocol.bundle import Bundle, close, governing_bodies
from comity.protocol.envelope import SignedRecord
from comity.protocol.errors import VerificationError
from comity.protocol.execution import Vote
from comity.protocol.verified import AnyRecord


def export_bundle(targets: Iterable[bytes], holdings: Holdings) -> Bundle:
    """A complete bundle of the targets.

    Raises:
        VerificationError: `record_missing`: something that a target depends on is not held.
    """
    wanted = tuple(sorted(set(targets)))
    records = {i: record.record for i, record in records_behind(wanted, holdings).items()}
    records |= {commit.id: commit for commit in _commits(holdings)}
    return Bundle(
        coalition=holdings.epoch.coalition,
        targets=wanted,
        epochs=holdings.epoch_records(),
        records=tuple(records[i] for i in sorted(records)),
    )


def records_behind(targets: Iterable[bytes], holdings: Holdings) -> dict[bytes, AnyRecord]:
    """The targets, all that they depend on, and the taxonomies and policies under which their votes were cast.

    Raises:
        VerificationError: `record_missing`.
    """
    held, missing = close(targets, holdings.get)
    if missing:
        raise VerificationError("record_missing", "a target depends on it", missing[0])
    used = {record.body.epoch for record in held.values() if isinstance(record.body, Vote)}
    bodies = governing_bodies({i: state.body for i, state in holdings.epochs.items()}, used)
    governing: list[bytes] = []
    for kind, digest in sorted(bodies):
        record = holdings.with_body(kind, digest)
        if record is None:
            raise VerificationError("record_missing", f"the epoch's {kind} {digest.hex()[:16]}")
        governing.append(record.id)
    more, missing = close(governing, holdings.get)
    if missing:
        raise VerificationError("record_missing", "a governing record depends on it", missing[0])
    return held | more


def _commits(holdings: Holdings) -> Iterator[SignedRecord]:
    """The commits that chose the epochs.

    They are chosen among all that are held, as a reader chooses among those of the bundle. So a commit that is a target
    changes nothing.
    """
    held = [record.record for record in holdings.state.of_kind("commit")]
    for before, state in pairwise(holdings.epochs.values()):
        if before.has_ballots:
            yield from commits_of(before, state.id, (*state.commits, *held))
