"""Traces the columns of a version to the versions of other members that they were derived from.

A stricter policy for an owner's table doesn't mention the tables that partners derived from it, although they contain
the same values. A column is followed by its name, and by the sources that its intent declares.

Spec: docs/spec/policy.md section 8.1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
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
_Pairs: TypeAlias = frozenset[tuple[str, str]]
"""Pairs of a column of the traced version, and the folded name of a column that it may have been derived from."""


def find_inherited_columns(
    record_set: RecordSet, version: VersionRecord, find_withheld: Callable[[VersionRecord], Iterable[str]]
) -> tuple[str, ...]:
    """Return a version's columns that come from columns that `find_withheld` lists for another member's version."""
    columns = set[str]()
    for source, pairs in _iter_partner_sources(record_set, version):
        withheld = set(map(_fold_name, find_withheld(source)))
        columns.update(column for column, name in pairs if name in withheld)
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
    pending = deque([(version, frozenset((name, _fold_name(name)) for name in version.body.content.columns))])
    seen = set[tuple[bytes, _Pairs]]()
    for _ in range(TRACED_VERSIONS_MAX):
        if not pending:
            return
        derived, pairs = pending.popleft()
        if not _has_other_owners(derived):
            continue
        pairs = _add_declared_sources(record_set, derived, pairs)
        for source in record_set.get_all(derived.body.inputs, MaterializationRecord):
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


def _add_declared_sources(record_set: RecordSet, version: VersionRecord, pairs: _Pairs) -> _Pairs:
    intent = record_set.get(version.body.intent, Intent)
    sources = dict[str, set[str]]()
    for group in intent.body.classes if intent is not None else ():
        for note in group.column_notes if group.asset == version.body.asset else ():
            names = sources.setdefault(_fold_name(note.name), set())
            names.update(map(_fold_name, (*note.sources, *note.copy_of)))
    return pairs | {(column, source) for column, name in pairs for source in sources.get(name, ())}
