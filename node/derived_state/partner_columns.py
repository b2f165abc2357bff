"""Traces the columns of a version to the versions of other members that they were derived from.

A stricter policy for an owner's table doesn't mention the tables that partners derived from it, although they contain
the same values. A column is followed by its name, and by the sources that its intent declares. A new column without
declared sources may have come from any column that its step read.

Spec: docs/spec/policy.md section 8.1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import product
from typing import Final, TypeAlias

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.invalidation import VersionRecord
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.stricter_policies import find_newly_withheld_columns
from comity.node.derived_state.newly_masked_columns import find_newly_masked_columns
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.serialization.name_escaping import unescape_column_name

TRACED_VERSIONS_MAX: Final = 1_000
"""The number of derived versions to follow from one version, nearest first. An incremental table has a long history,
and votes wait for the trace.
"""
_Pairs: TypeAlias = frozenset[tuple[frozenset[str], str]]
"""Pairs of some columns of the traced version, and the folded name of a column that they may be derived from."""


def find_inherited_columns(
    record_set: RecordSet, version: VersionRecord, find_withheld: Callable[[VersionRecord], Iterable[str]]
) -> tuple[str, ...]:
    """Return a version's columns that may come from those that `find_withheld` lists for another member's version."""
    columns = set[str]()
    for source, pairs in _iter_partner_sources(record_set, version):
        withheld = set(map(_fold_name, find_withheld(source)))
        columns.update(*(traced for traced, name in pairs if name in withheld))
    return tuple(name for name in version.body.content.columns if name in columns)


def find_newly_protected_columns(
    record_set: RecordSet, governance: Governance, version: VersionRecord
) -> tuple[str, ...]:
    """Return the columns of a version that `governance` drops or replaces, although its permit didn't."""
    dropped = find_newly_withheld_columns(record_set, governance, version)
    return dropped + find_newly_masked_columns(record_set, governance, version)


def find_newly_protected_inherited_columns(
    record_set: RecordSet, governance: Governance, version: VersionRecord
) -> tuple[str, ...]:
    """Return a version's columns whose sources at other members `governance` newly drops or replaces."""
    permit = record_set.get(version.body.permit, Permit)
    epoch = record_set.epochs.get(permit.body.epoch) if permit is not None else None
    # A step that was permitted under these policies could not pass such columns on.
    if epoch is not None and set(epoch.body.policies) == {bundle.digest for bundle in governance.policies}:
        return ()
    return find_inherited_columns(
        record_set, version, lambda source: find_newly_protected_columns(record_set, governance, source)
    )


def _fold_name(column: str) -> str:
    return unescape_column_name(column).casefold()


def _iter_partner_sources(
    record_set: RecordSet, version: VersionRecord
) -> Iterator[tuple[VersionRecord, _Pairs]]:
    """Yield each version in the lineage that another member read, if it has a column that `version` may have."""
    own_pairs = frozenset((frozenset([name]), _fold_name(name)) for name in version.body.content.columns)
    pending = deque([(version, own_pairs)])
    seen = set[tuple[bytes, _Pairs]]()
    for _ in range(TRACED_VERSIONS_MAX):
        if not pending:
            return
        derived, pairs = pending.popleft()
        if not _has_other_owners(derived):
            continue
        inputs = list(record_set.get_all(derived.body.inputs, MaterializationRecord))
        pairs = _add_possible_sources(pairs, _read_declared_sources(record_set, derived), inputs)
        for source in inputs:
            names = set(map(_fold_name, source.body.content.columns))
            found = frozenset(pair for pair in pairs if pair[1] in names or not names)
            if not found or (source.id, found) in seen:
                continue
            seen.add((source.id, found))
            if source.member != derived.member:
                yield source, found
            if _has_other_owners(source):
                pending.append((source, found))


def _has_other_owners(version: VersionRecord) -> bool:
    state = version.header.governance
    return state is not None and any(owner != version.member for owner in state.owners)


def _read_declared_sources(record_set: RecordSet, version: VersionRecord) -> dict[str, set[str]]:
    intent = record_set.get(version.body.intent, Intent)
    sources = dict[str, set[str]]()
    for group in intent.body.classes if intent is not None else ():
        for note in group.column_notes if group.asset == version.body.asset else ():
            names = sources.setdefault(_fold_name(note.name), set())
            names.update(map(_fold_name, (*note.sources, *note.copy_of)))
    return sources


def _add_possible_sources(
    pairs: _Pairs, declared: Mapping[str, set[str]], inputs: Iterable[VersionRecord]
) -> _Pairs:
    """Add each column's declared sources, or every input column if nothing says where the column came from."""
    input_names = {_fold_name(name) for source in inputs for name in source.body.content.columns}
    extended = set(pairs)
    untraced = set[str]()
    for traced, name in pairs:
        if sources := declared.get(name):
            extended.update((traced, source) for source in sources)
        elif name not in input_names:
            untraced.update(traced)
    if untraced:
        extended.update(product([frozenset(untraced)], input_names))
    return frozenset(extended)
