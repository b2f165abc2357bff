"""Finds IDs that a filter list would miss: those with other leading zeros, punctuation, or affixes, or of another kind.

Filter lists treat `020` and `20` as different IDs, but spreadsheets and `pandas.read_csv` remove leading zeros, from a
list or from a table. Such an ID is refused even if the column also contains the listed form, because the union of a
string column and an integer column has both forms of the same person's ID. Importing this module imports pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import fields
from typing import Any, Final, Literal, TypeAlias

import numpy as np

from comity.libraries.data_subjects import id_formats
from comity.libraries.data_subjects.id_formats import (
    AFFIX,
    CODE,
    EMAIL,
    NUMBER,
    PHONE,
    PHRASE,
    PUNCTUATED,
    UUID,
    WORD,
)
from comity.node.client import PermittedOutput
from comity.node.client.permit_values import FilterListValues
from comity.protocol.decision_inputs.value_obligations import ONLY_LISTED, ColumnObligation
from comity.steps.enforcement.nested_fields import InspectedOutput
from comity.steps.enforcement.obligations import build_invalid_column_error
from comity.steps.tables.arrow import pc
from comity.steps.tables.formats import UnwritableError

MismatchResponse: TypeAlias = Literal["fail", "fail_without_count", "remove_rows"]
"""What a list filter does about such IDs. An AI agent must not learn anything about who is on the list."""
_STRAY_SHARE_MAX: Final = 0.1
"""The fraction of a column's IDs, such as `GUEST` among numbers, that may differ from the column's format."""
_UNIFORM_CODES_MIN: Final = 10
"""The number of codes with one outline, such as `c-9`, that shows that a column doesn't contain usernames."""
_SAMPLED_CODES: Final = 1_000
"""The number of codes whose outlines are compared, which is enough to meet a second format."""
_DOTTED_THOUSANDS: Final = r"^[1-9][0-9]{0,2}(\.[0-9]{3})+$"
_KIND_NAMES: Final = {
    NUMBER: "plain numbers",
    PHONE: "phone numbers with a country code",
    EMAIL: "email addresses",
    UUID: "UUIDs",
    PUNCTUATED: "numbers with punctuation, such as dates or phone numbers",
    CODE: "codes with letters and digits",
    PHRASE: "several words, such as names or notes",
    WORD: "other text, such as a word or a malformed address",
}

IsListed: TypeAlias = Callable[[list[bytes]], Any]
"""Returns a NumPy mask of the strings that are on a list."""


class _AgentResultOutput(PermittedOutput):
    """A permit for an agent's query result. The agent may select one person, whom a failure would expose."""


def mark_as_agent_result(permitted: PermittedOutput) -> PermittedOutput:
    return _AgentResultOutput(**{term.name: getattr(permitted, term.name) for term in fields(permitted)})


def choose_mismatch_response(permitted: PermittedOutput) -> MismatchResponse:
    if isinstance(permitted, _AgentResultOutput):
        return "remove_rows"
    return "fail_without_count" if isinstance(permitted, InspectedOutput) else "fail"


def flag_mismatched_ids(
    written: Any,
    ids: Any,
    listed: Any,
    is_listed: IsListed,
    value_list: FilterListValues,
    obligation: ColumnObligation,
    response: MismatchResponse,
) -> Any:
    """Return a NumPy mask of the strings in `ids` that aren't `listed`, but are on the list in another format.

    `written` has the IDs as they were before their spelling was normalized.

    Raises:
        `UnwritableError`: if there is such an ID, or the list has a kind of ID that the column lacks, unless `response`
            is to remove the rows.
    """
    should_fail = response != "remove_rows"
    mismatched = ~listed & _flag_listed_with_other_zeros(ids, value_list.padded_widths, is_listed)
    if should_fail and mismatched.any():
        raise _build_zeros_error(obligation, int(mismatched.sum()) if response == "fail" else None)
    # Any other mismatch with a consent list only removes rows.
    if obligation.code == ONLY_LISTED or not value_list.hashes:
        return mismatched

    kinds = _flag_kinds(written, ids)
    mismatched |= ~listed & _flag_listed_with_other_punctuation(ids, kinds, value_list, is_listed)
    mismatched |= ~listed & _flag_listed_with_other_affix(ids, kinds, value_list, is_listed)
    if not should_fail:
        return mismatched
    is_misformatted = _has_dotted_thousands(ids, kinds, value_list) or _lacks_punctuation_of_list(
        ids, kinds, value_list
    )
    if mismatched.any() or is_misformatted:
        raise build_invalid_column_error(
            obligation,
            f"its IDs and those in the list {obligation.value} differ in punctuation, leading zeros, a prefix, or a"
            " suffix, as in `1.001`, `C01001`, and `C-1001`, so listed people would not be removed. Use the same format"
            " in the list and in the table. If IDs have several parts, pad each part to a fixed width in both.",
        )
    _require_kinds_of_list(ids, kinds, value_list, obligation)
    _require_comparable_cells(written, kinds, value_list, obligation)
    return mismatched


def _flag_listed_with_other_zeros(ids: Any, padded_widths: Sequence[int], is_listed: IsListed) -> Any:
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
        found[positions[_to_mask(is_new)]] |= _look_up(variants.filter(is_new), is_listed)
    return found


def _to_mask(flags: Any) -> Any:
    return flags.to_numpy(zero_copy_only=False)


def _look_up(texts: Any, is_listed: IsListed, id_format: str = "") -> Any:
    """Return a NumPy mask of the strings that are on the list, or that have a format entry in `id_format`."""
    if id_format:
        texts = pc.utf8_replace_slice(texts, 0, 0, id_formats.get_entry_prefix(id_format))
    return is_listed(texts.cast("large_binary").to_numpy(zero_copy_only=False).tolist())


def _flag_kinds(written: Any, ids: Any) -> dict[str, Any]:
    """Return a NumPy mask of the IDs of each kind. An empty string has no kind."""
    kinds = {kind: np.zeros(len(ids), bool) for kind in id_formats.KIND_PATTERNS}
    # Most columns have only digits, which need no regular expression.
    kinds[NUMBER] |= _to_mask(pc.ascii_is_decimal(ids))
    remaining: Any = np.flatnonzero(_to_mask(pc.not_equal(ids, "")) & ~kinds[NUMBER])
    for kind, pattern in id_formats.KIND_PATTERNS.items():
        matches = _to_mask(pc.match_substring_regex(ids.take(remaining), pattern))
        kinds[kind][remaining[matches]] = True
        remaining = remaining[~matches]
    if pc.any(pc.starts_with(written, "+")).as_py():
        kinds[PHONE] = _to_mask(pc.match_substring_regex(written, id_formats.KIND_PATTERNS[PHONE]))
        kinds[NUMBER] &= ~kinds[PHONE]
    return kinds


def _measure_share(kinds: dict[str, Any], kind: str) -> float:
    total = sum(mask.sum() for mask in kinds.values())
    return float(kinds[kind].sum() / total) if total else 0.0


def _may_have_numbers(value_list: FilterListValues) -> bool:
    return NUMBER in value_list.kinds or not value_list.kinds


def _flag_listed_with_other_punctuation(
    ids: Any, kinds: dict[str, Any], value_list: FilterListValues, is_listed: IsListed
) -> Any:
    """Return a NumPy mask of the IDs, such as `C-1007`, that are listed with other punctuation or leading zeros."""
    found = np.zeros(len(ids), bool)
    # An index that names no formats can still be searched for IDs without punctuation.
    formats = [id_format for id_format in value_list.formats or [""] if id_format != AFFIX]
    candidates = kinds[CODE] | kinds[PUNCTUATED]
    if any(formats):
        # A minus sign isn't punctuation. Warehouses often use the ID -1 for an unknown person.
        candidates = candidates | _to_mask(pc.ascii_is_decimal(ids))
    positions = np.flatnonzero(candidates)
    texts = ids.take(positions)
    bare = pc.replace_substring_regex(texts, id_formats.PUNCTUATION, "")
    unpadded = pc.replace_substring_regex(bare, id_formats.PADDING, r"\1\2")
    widths = pc.if_else(pc.equal(unpadded, bare), "", pc.utf8_length(texts).cast("string"))
    own_formats = pc.binary_join_element_wise(_extract_punctuation(texts).cast("string"), widths, "")
    for id_format in formats:
        differs = pc.not_equal(own_formats, id_format)
        found[positions[_to_mask(differs)]] |= _look_up(unpadded.filter(differs), is_listed, id_format)
    return found


def _extract_punctuation(texts: Any) -> Any:
    return pc.replace_substring_regex(texts, id_formats.NOT_PUNCTUATION, "")


def _flag_listed_with_other_affix(
    ids: Any, kinds: dict[str, Any], value_list: FilterListValues, is_listed: IsListed
) -> Any:
    """Return a NumPy mask of the IDs whose number is listed, with a prefix or suffix on only one of the two sides.

    An affix is taken to mark a different kind of ID if the column has more than a few of both kinds. So is that of a
    few IDs among numbers, if the list has such IDs too.
    """
    found = np.zeros(len(ids), bool)
    share_of_numbers = _measure_share(kinds, NUMBER)
    if share_of_numbers >= 1 - _STRAY_SHARE_MAX and AFFIX in value_list.formats:
        numbers = pc.ascii_ltrim(ids.filter(kinds[NUMBER]), "0")
        found[kinds[NUMBER]] = _look_up(numbers, is_listed, AFFIX)
    has_strays = 1 - _STRAY_SHARE_MAX <= share_of_numbers < 1 and AFFIX not in value_list.formats
    if (share_of_numbers <= _STRAY_SHARE_MAX or has_strays) and _may_have_numbers(value_list):
        has_affix = (
            _to_mask(pc.match_substring_regex(ids, id_formats.AFFIXED_NUMBER))
            & ~kinds[NUMBER]
            & ~kinds[EMAIL]
        )
        numbers = pc.replace_substring_regex(ids.filter(has_affix), "[^0-9]+", "")
        found[has_affix] = _look_up(numbers, is_listed) | _look_up(pc.ascii_ltrim(numbers, "0"), is_listed)
    return found


def _has_dotted_thousands(ids: Any, kinds: dict[str, Any], value_list: FilterListValues) -> bool:
    """Check for IDs such as `1.001`. No lookup is enough, because `1.000` has already been read as the number 1."""
    if not _may_have_numbers(value_list) or "." in value_list.formats:
        return False
    return bool(pc.any(pc.match_substring_regex(ids.filter(kinds[PUNCTUATED]), _DOTTED_THOUSANDS)).as_py())


def _lacks_punctuation_of_list(ids: Any, kinds: dict[str, Any], value_list: FilterListValues) -> bool:
    """Check whether the column's IDs have one punctuation, as in `415-555-0105`, and a listed ID has another.

    No lookup is enough, because such an ID may differ in its digits too, as `1 (415) 555-0105` does.
    """
    if value_list.has_pseudonyms or value_list.filters_several_columns:
        return False
    kind = max((PUNCTUATED, CODE), key=lambda kind: kinds[kind].sum())
    texts = ids.filter(kinds[kind])
    if _measure_share(kinds, kind) < 1 or (kind == CODE and not _have_one_outline(texts)):
        return False
    own = set(pc.unique(_extract_punctuation(texts)).to_pylist())
    listed = {id_format.rstrip("0123456789") for id_format in value_list.formats if id_format != AFFIX}
    return len(own) == 1 and not listed <= own


def _require_kinds_of_list(
    ids: Any, kinds: dict[str, Any], value_list: FilterListValues, obligation: ColumnObligation
) -> None:
    """Refuse a column that has nearly only one kind of ID, if the list has a kind that can't occur in it."""
    kind = max(kinds, key=lambda kind: kinds[kind].sum())
    share = _measure_share(kinds, kind)
    if kind in (CODE, WORD):
        # Usernames are of both kinds.
        share = _measure_share(kinds, CODE) + _measure_share(kinds, WORD)
    if value_list.has_pseudonyms or share < 1 - _STRAY_SHARE_MAX:
        return

    # Set aside the kinds that the column has, or that it could have on another day.
    possible = {other for other, mask in kinds.items() if mask.any()}
    if kind == NUMBER and NUMBER in value_list.kinds:
        # The list's few codes have been compared by their digits.
        possible.add(CODE)
    elif kind == PUNCTUATED:
        # The list's plain numbers have been compared without the punctuation.
        possible.add(NUMBER)
    elif kind == PHRASE:
        possible.update((CODE, WORD))
    elif kind in (CODE, WORD):
        possible.add(CODE)
        is_uniform = _have_one_outline(ids.filter(kinds[CODE]))
        if not is_uniform:
            possible.add(WORD)
        if value_list.kinds != [NUMBER] or (kind == CODE and not is_uniform):
            possible.add(NUMBER)
    foreign = [other for other in value_list.kinds if other not in possible]

    # The step's other filtered columns may have those IDs.
    if value_list.filters_several_columns and len(foreign) < len(value_list.kinds):
        return
    if foreign:
        raise build_invalid_column_error(
            obligation,
            f"its IDs are {_KIND_NAMES[kind]}. The list {obligation.value} has {_KIND_NAMES[foreign[0]]}, which"
            " would match nobody. Replace those entries with the people's IDs, or remove those that are about nobody.",
        )


def _require_comparable_cells(
    written: Any, kinds: dict[str, Any], value_list: FilterListValues, obligation: ColumnObligation
) -> None:
    """Refuse a column that has a cell which could be a listed ID, although no lookup would find it."""
    if value_list.has_non_ascii and pc.any(pc.match_substring_regex(written, id_formats.GARBLED)).as_py():
        raise build_invalid_column_error(
            obligation,
            "some of its IDs have garbled characters, such as `?` in place of a letter, so they can't be compared with"
            f" the list {obligation.value}. Correct them, and save the table in UTF-8.",
        )
    if value_list.filters_several_columns:
        return

    # The same phone number has different digits with and without its country code.
    if PHONE in value_list.kinds:
        is_mixed = (kinds[PUNCTUATED] | kinds[NUMBER]).any()
    elif PUNCTUATED in value_list.kinds and not any("+" in each for each in value_list.formats):
        has_country_code = _to_mask(pc.starts_with(written, "+"))
        is_mixed = (has_country_code & (kinds[PUNCTUATED] | kinds[PHONE])).any()
    else:
        is_mixed = False
    if is_mixed:
        raise build_invalid_column_error(
            obligation,
            f"some of its phone numbers aren't written like those in the list {obligation.value}, so listed people"
            " would not be removed. Write every number in both places with its country code, as in `+14155550105`.",
        )


def _have_one_outline(codes: Any) -> bool:
    """Check whether there are enough codes to judge, and they differ only in their digits."""
    if len(codes) < _UNIFORM_CODES_MIN:
        return False
    sample = codes[:: len(codes) // _SAMPLED_CODES + 1]
    return bool(pc.count_distinct(pc.replace_substring_regex(sample, "[0-9]+", "9")).as_py() == 1)


def _build_zeros_error(obligation: ColumnObligation, count: int | None) -> UnwritableError:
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
        f" {alternative}give them different letters in both places.",
    )
