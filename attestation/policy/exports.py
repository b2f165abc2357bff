"""Applies an export's allowlist, withholding the columns that aren't on it.

A column of the class `personal` is withheld too, unless an export setting, such as a mask, explicitly allows it. Both
checks apply regardless of a policy's Cedar rules.

Spec: docs/spec/policy.md section 6.7.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from comity.protocol.bodies.execution import ColumnAnnotation
from comity.protocol.bodies.governance import Export
from comity.protocol.decision_inputs.column_classes import fold_case

CACHED_EXPORTS_MAX: Final = 1_024
"""The number of exports whose case-folded column names are cached, which is as many as one policy can have."""


@dataclass(frozen=True, slots=True)
class ExportSettings:
    """An export's column settings, as sets of case-folded column names."""

    export: Export
    columns: frozenset[str]
    plain: frozenset[str]
    personal: frozenset[str]
    replaced: frozenset[str]

    def is_allowlisted(self, column: str) -> bool:
        return self.export.any_column or fold_case(column) in self.columns

    def is_replaced(
        self, column: str, classes: Collection[str], notes: Iterable[ColumnAnnotation] = ()
    ) -> bool:
        """Check whether an export replaces a column's values, for example by masking them.

        The export's settings may select the column by name or by class. A copy of a column that they select by name is
        replaced too.
        """
        if fold_case(column) in self.replaced:
            return True
        if any(name in classes for name in self.export.replaced_classes):
            return True
        own_notes = (note for note in notes if note.copy_of and fold_case(note.name) == fold_case(column))
        return any(fold_case(source) in self.replaced for note in own_notes for source in note.copy_of)

    def is_exempt_from_scan(self, column: str) -> bool:
        """Check whether a column is exempt from the scan of an export's values for PII.

        A column is exempt if the export's settings mark it as not personal (`plain`), or explicitly allow it as
        personal data.
        """
        return fold_case(column) in self.plain or fold_case(column) in self.personal

    def allows_classified_column(
        self, column: str, classes: Collection[str], notes: Iterable[ColumnAnnotation] = ()
    ) -> bool:
        """Check whether an export setting allows `column` to be exported even though it has a class."""
        return self.is_exempt_from_scan(column) or self.is_replaced(column, classes, notes)


@lru_cache(maxsize=CACHED_EXPORTS_MAX)
def get_export_settings(export: Export) -> ExportSettings:
    names = (export.columns, export.plain, export.personal, export.replaced)
    return ExportSettings(export, *(frozenset(map(fold_case, columns)) for columns in names))
