"""Rejects an offered table whose person IDs differ from those in a withdrawal list only by leading zeros.

Filter lists treat `011` and `11` as different IDs. An offered CSV file preserves leading zeros, but most programs that
produce a list drop them.
"""

from __future__ import annotations

from typing import Final

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import WITHOUT_LISTED
from comity.protocol.errors import ConfigError
from comity.steps.enforcement.column_names import resolve_column_obligations
from comity.steps.enforcement.masking import build_row_filter, normalize_person_ids
from comity.steps.tables.arrow import Table, replace_view_types
from comity.steps.tables.pandas_types import decode_dictionary, pa, pc

DIGITS_MAX: Final = 12
"""The longest zero-padded ID width to try. A filter list contains only hashes, so each width must be tried separately.
"""


def require_matching_leading_zeros(table: Table, permitted: PermittedOutput) -> None:
    """Check that no person escapes an exclusion list because their ID has a different number of leading zeros.

    Raises:
        `ConfigError`: if an ID in a list appears in the table only with different leading zeros.
    """
    if permitted.values is None:
        return
    for obligation in resolve_column_obligations(table.column_names, permitted):
        if obligation.code != WITHOUT_LISTED:
            continue
        cells = decode_dictionary(replace_view_types(table.select([obligation.column])).column(0))
        if pa.types.is_null(cells.type) or isinstance(cells.type, pa.BaseExtensionType):
            continue
        ids = normalize_person_ids(pc.unique(cells), obligation.column)
        ids = ids.filter(pc.ascii_is_decimal(ids))
        if not len(ids):
            continue
        is_row_kept = build_row_filter(obligation, permitted.values)
        unpadded = pc.ascii_ltrim(ids.filter(is_row_kept(ids)), "0")
        for width in range(1, DIGITS_MAX + 1):
            short = unpadded if width == 1 else unpadded.filter(pc.less(pc.binary_length(unpadded), width))
            padded = pc.ascii_lpad(short, width, "0")
            absent = padded.filter(pc.invert(pc.is_in(padded, value_set=ids)))
            if is_row_kept(absent).false_count:
                raise ConfigError(
                    f"An ID in the list {obligation.value} appears in column {obligation.column} with a different"
                    " number of leading zeros, so that person would not be excluded. Store the IDs as"
                    " strings, in the same format in both places."
                )
