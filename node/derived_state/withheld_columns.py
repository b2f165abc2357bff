"""Selects which withheld columns a materialization record lists by name.

Every member can read the record, so it must not disclose new column names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from comity.attestation.evaluation.claims import PermittedPartition
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import fold_case
from comity.protocol.serialization.name_escaping import escape_column_name


def select_recordable_withheld_columns(
    core: CoalitionCore, permitted: PermittedPartition, inputs: Iterable[bytes], withheld: Sequence[str]
) -> tuple[str, ...]:
    """Return the withheld column names that are safe to list in a materialization record.

    A name is safe if it already appears in the coalition's records, or if the permit withholds the column's class. Any
    other name could be a data value, as in a pivot table, or could reveal an unlisted column to a partner.
    """
    names = sorted({escape_column_name(name) for name in withheld if name})
    unknown = {fold_case(name) for name in names if not permitted.find_withholding_classes(name)}
    for known in _iter_known_column_names(core, permitted, inputs):
        if not unknown:
            break
        unknown.difference_update(map(fold_case, known))
    return tuple(name for name in names if fold_case(name) not in unknown)


def _iter_known_column_names(
    core: CoalitionCore, permitted: PermittedPartition, inputs: Iterable[bytes]
) -> Iterator[Sequence[str]]:
    group = permitted.group
    governance = core.record_set.get_governance()
    yield group.columns
    yield [note.name for note in group.column_notes]
    if governance is not None:
        yield from (export.withheld for export in governance.list_exports(group.asset))
    yield from {
        version.body.content.columns for version in core.record_set.get_all(inputs, MaterializationRecord)
    }
