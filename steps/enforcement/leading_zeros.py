"""Finds IDs that are on a filter list only with a different number of leading zeros, or without their prefix.

Filter lists treat `020` and `20` as different IDs, but spreadsheets and `pandas.read_csv` remove leading zeros, from a
list or from a table. Such an ID is refused even if the column also contains the listed form, because the union of a
string column and an integer column has both forms of the same person's ID. Importing this module imports pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import fields
from typing import Any, Final, Literal, TypeAlias

import numpy as np

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import ONLY_LISTED, ColumnObligation
from comity.steps.enforcement.nested_fields import InspectedOutput
from comity.steps.enforcement.obligations import build_invalid_column_error
from comity.steps.tables.arrow import pc
from comity.steps.tables.formats import UnwritableError

MismatchResponse: TypeAlias = Literal["fail", "fail_without_count", "remove_rows"]
"""What a list filter does about such IDs. An AI agent must not learn anything about who is on the list."""
_STRAY_SHARE_MAX: Final = 0.1
"""The fraction of a column's IDs, such as `GUEST` among numbers, that may differ from the column's format."""


class _AgentResultOutput(PermittedOutput):
    """A permit for an agent's query result. The agent may select one person, whom a failure would expose."""


def mark_as_agent_result(permitted: PermittedOutput) -> PermittedOutput:
    return _AgentResultOutput(**{term.name: getattr(permitted, term.name) for term in fields(permitted)})


def choose_mismatch_response(permitted: PermittedOutput) -> MismatchResponse:
    if isinstance(permitted, _AgentResultOutput):
        return "remove_rows"
    return "fail_without_count" if isinstance(permitted, InspectedOutput) else "fail"


def flag_listed_with_other_zeros(
    ids: Any, padded_widths: Sequence[int], is_listed: Callable[[list[bytes]], Any]
) -> Any:
    """Return a NumPy mask of the strings in `ids` that are listed with more or fewer leading zeros.

    A step has only the hashes of a list, so it looks up each ID without zeros, and at each of the list's
    `padded_widths`. Nothing is hashed if neither side has a leading zero.
    """
    found = np.zeros(len(ids), bool)
    if not padded_widths and not pc.any(pc.starts_with(ids, "0")).as_py():
        return found
    positions = pc.indices_nonzero(pc.ascii_is_decimal(ids)).to_numpy()
    numbers = ids.take(positions)
    unpadded = pc.ascii_ltrim(numbers, "0")
    # The width 1 gives the form without leading zeros, which is `0` for `000`.
    for width in (1, *padded_widths):
        variants = pc.ascii_lpad(unpadded, width, "0")
        is_new = pc.not_equal(variants, numbers)
        if width > 1:
            is_new = pc.and_(is_new, pc.starts_with(variants, "0"))
        texts = variants.filter(is_new).cast("large_binary").to_numpy(zero_copy_only=False).tolist()
        found[positions[is_new.to_numpy(zero_copy_only=False)]] |= is_listed(texts)
    return found


def _measure_share_of_numbers(ids: Any) -> float:
    """Return the fraction of the non-empty strings in `ids` that are plain numbers."""
    present = ids.filter(pc.not_equal(ids, ""))
    return float(pc.mean(pc.ascii_is_decimal(present)).as_py() or 0)


def flag_listed_without_prefix(ids: Any, is_listed: Callable[[list[bytes]], Any]) -> Any:
    """Return a NumPy mask of the strings in `ids`, such as `M-1004` or `1004-A`, whose bare number is listed.

    If more than a few of the IDs are plain numbers, a prefix or suffix is taken to mark a different kind of ID, and
    nothing is flagged.
    """
    found = np.zeros(len(ids), bool)
    if _measure_share_of_numbers(ids) > _STRAY_SHARE_MAX:
        return found
    has_affix = pc.match_substring_regex(ids, "^([^0-9]+[0-9]+|[0-9]+[-_ /][^0-9]+)$")
    # A minus sign isn't a prefix. Warehouses often use the ID -1 for an unknown person.
    is_negative = pc.match_substring_regex(ids, "^-[0-9]+$")
    positions = pc.indices_nonzero(pc.and_not(has_affix, is_negative)).to_numpy()
    numbers = pc.replace_substring_regex(ids.take(positions), "[^0-9]+", "")
    for variants in (numbers, pc.ascii_ltrim(numbers, "0")):
        found[positions] |= is_listed(variants.cast("large_binary").to_numpy(zero_copy_only=False).tolist())
    return found


def require_more_than_numbers(ids: Any, obligation: ColumnObligation) -> None:
    """Refuse a column of plain numbers. Call this for a list that has entries, but no such number."""
    if _measure_share_of_numbers(ids) >= 1 - _STRAY_SHARE_MAX:
        raise build_invalid_column_error(
            obligation,
            f"its IDs are plain numbers, but none of those in the list {obligation.value} is, so nobody would be"
            " removed. Use the same format in the list and in the table.",
        )


def build_prefix_error(obligation: ColumnObligation) -> UnwritableError:
    return build_invalid_column_error(
        obligation,
        f"its IDs have a prefix or suffix that the list {obligation.value} omits, so the listed people would not be"
        " removed. Use the same format in the list and in the table.",
    )


def build_mismatch_error(obligation: ColumnObligation, count: int | None) -> UnwritableError:
    """Build the error for `count` such IDs in one batch of a column. Pass `None` if an agent will read the error."""
    advice = "Read the IDs as strings, both in the list and in the table (in pandas, pass `dtype=str`)."
    if count is None:
        return build_invalid_column_error(
            obligation, f"the column and the list {obligation.value} differ in leading zeros. {advice}"
        )
    if obligation.code == ONLY_LISTED:
        effect = "would be removed although they are listed"
        alternative = ""
    else:
        effect = "would not be removed"
        alternative = "list both forms to remove both people, or "
    return build_invalid_column_error(
        obligation,
        f"the list {obligation.value} has at least {count:,} of the column's IDs only with a different number of"
        f" leading zeros, so those people {effect}. {advice} If such IDs belong to different people,"
        f" {alternative}add a letter to the IDs in both places.",
    )
