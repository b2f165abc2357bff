"""Pseudonymizes, masks, and generalizes values, and filters rows by a filter list or a flag column.

No error message contains a data value. Each function works on a column's distinct values, so that a database can apply
the same transformation with a join. Importing this module imports pandas and pyarrow. See section 6.6 of
docs/spec/policy.md.
"""

from __future__ import annotations

import contextlib
import json
import math
import random
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, date, datetime, time
from decimal import Decimal, InvalidOperation
from functools import partial
from typing import Any, Final

import numpy as np

from comity.libraries.data_subjects.person_hashes import PERSON_HASH_BYTES
from comity.libraries.data_subjects.subject_index import (
    LIST_HASH_BYTES,
    canonicalize_subject,
    list_contained_ids,
    normalize_spelling,
)
from comity.node.client import PermittedOutput, WithheldData
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.protocol.decision_inputs.masked_columns import (
    KEYS_DIFFER,
    MaskedColumn,
    find_column_pseudonyms,
    format_list_filter,
    suggest_key_mismatch_fix,
)
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import (
    COARSER,
    FIXED,
    ONLY_LISTED,
    PSEUDONYM,
    ROW_FILTERS,
    SHARED,
    WITHOUT_FLAGGED,
    WITHOUT_LISTED,
    ColumnObligation,
)
from comity.steps.enforcement.column_names import fold_case, plan_column_obligations
from comity.steps.enforcement.id_mismatches import (
    MismatchResponse,
    choose_mismatch_response,
    flag_mismatched_ids,
)
from comity.steps.enforcement.obligations import (
    MIN_GROUP_ROWS,
    CountObligation,
    build_invalid_column_error,
    map_person_id_columns,
)
from comity.steps.tables.arrow import Table, pa, pc, redact_errors
from comity.steps.tables.csv_cells import get_id_column, with_empty_cells_as_null
from comity.steps.tables.formats import UnwritableError, as_sentence, build_unwritable_error
from comity.steps.tables.infinite_dates import replace_infinite_dates
from comity.steps.tables.pandas_types import STRING_TYPES, concatenate_string_bytes, decode_dictionary
from comity.steps.tables.subjects import ROUNDED_IDS_PROBLEM, has_rounded_ids

PSEUDONYM_BYTES: Final = 16
SEVERAL_IDS: Final = "[ ;,|/(<*]"
"""Matches in a cell that may have an ID next to a note or another ID."""
_PSEUDONYM: Final = re.compile(r"p_[0-9a-f]{32}")
_PSEUDONYM_CHARS: Final = len("p_") + 2 * PSEUDONYM_BYTES
_DATE: Final = re.compile(r"([0-9]{4})(?:-(0[1-9]|1[0-2])(?:-[0-3][0-9](?:[T ].*)?)?)?")
_ZONED_TIMESTAMP: Final = re.compile(r"[0-9-]{10}[T ][0-9:.]+[+-][0-9:]+")
_CANONICAL: Final = "^([!-*,/-~-]*|[!-~]*[!-*,/:-df-~][!-~]*)$"
"""Matches IDs that are already canonical: ASCII strings without spaces that can't be a float.

Such a string either has neither `.` nor `+`, or has a character that no float contains.
"""
_PLAIN_ID_CHARACTERS: Final = bytes(range(ord("!"), ord("~") + 1)).translate(None, b".+")
"""The characters of the first alternative in `_CANONICAL`."""
_FALSE_FLAG_VALUES: Final = frozenset({"", "0", "f", "false", "n", "no"})
_YEARS: Final = range(1, 10_000)
_HASH_BATCH: Final = 8_192
"""The number of strings to hash at a time, chosen so that they stay in the CPU cache."""
_REPEAT_SAMPLE: Final = 2_048
"""The number of values in which to look for a repeat. A batch with every value twice would show about 30."""
_HASH_TYPE: Final = f"S{LIST_HASH_BYTES}"


class BatchMasker:
    """A callable that applies a permit's row filters and value replacements to each batch of a table.

    The `withheld` property reports the rows that have been removed from all batches so far.

    If the permit sets a minimum group size, the masker also prepares each batch for counting the groups:

    - It replaces the values in the grouping columns, even in those that are dropped later, because rows are grouped by
      their replaced values.
    - It adds temporary ID columns for counting people. `add_person_id_columns` computes them from the original values.

    Args:
        groups: the permit's minimum group size obligations.
    """

    def __init__(
        self, permitted: PermittedOutput, names: Sequence[str], groups: Sequence[CountObligation] = ()
    ) -> None:
        self._groups = groups
        grouped = (name for group in groups for name in group.group_columns)
        self.changes = plan_column_obligations(
            names, permitted, {*permitted.filter_allowed_columns(names), *grouped}
        )
        self.conditions = [obligation for obligation in self.changes if obligation.code in ROW_FILTERS]
        self._values = (permitted.values or PermitValues()).for_output(permitted.asset)
        self._on_mismatch: MismatchResponse = choose_mismatch_response(permitted)
        self._row_filters = {
            obligation: build_row_filter(obligation, self._values, self._on_mismatch)
            for obligation in self.conditions
        }
        self._hash_columns: dict[ColumnObligation, str] = {}
        self._removed_row_counts = Counter[tuple[str, str]]()

    @property
    def withheld(self) -> list[WithheldData]:
        return [
            WithheldData(code, column, rows, [])
            for (code, column), rows in self._removed_row_counts.items()
            if rows
        ]

    def append_id_hashes(self, obligation: ColumnObligation, name: str) -> None:
        """Have a list filter append its hashes to each batch, as a column like the result of `hash_id_column`."""
        self._hash_columns[obligation] = name
        self._row_filters[obligation] = build_row_filter(
            obligation, self._values, self._on_mismatch, with_hashes=True
        )

    @redact_errors
    def __call__(self, table: Table) -> Table:
        """Filter a batch's rows and then replace its values, so that the filters see the original values."""
        for obligation, row_filter in self._row_filters.items():
            rows_before = table.num_rows
            is_kept = _map_distinct_values(_get_column(table, obligation), obligation, row_filter)
            if obligation in self._hash_columns:
                table = table.append_column(self._hash_columns[obligation], is_kept.field("ids"))
                is_kept = is_kept.field("is_kept")
            table = table.filter(is_kept)
            self._removed_row_counts[obligation.code, obligation.column] += rows_before - table.num_rows
        for group in self._groups:
            # A file that quotes every cell writes a missing value as `""`, which must not form a group.
            table = with_empty_cells_as_null(table, group.group_columns)
        table = add_person_id_columns(table, self._groups)
        for obligation in self.changes:
            if obligation.code not in ROW_FILTERS and obligation.column in table.column_names:
                column = _apply_replacement(
                    _retype_empty_column(_get_column(table, obligation), obligation),
                    obligation,
                    self._values,
                )
                table = _replace_column(table, obligation.column, column)
        return table


def _get_column(table: Table, obligation: ColumnObligation) -> Any:
    has_ids = obligation.code not in (COARSER, FIXED, WITHOUT_FLAGGED)
    return get_id_column(table, obligation.column) if has_ids else table.column(obligation.column)


@redact_errors
def add_person_id_columns(table: Table, obligations: Iterable[CountObligation]) -> Table:
    """Return the table with extra columns of normalized person IDs, for counting distinct people in a group.

    One column is added for each ID column that the obligations refer to. Equal values in an added column identify the
    same person.
    """
    for name, person_column in map_person_id_columns(obligations).items():
        ids = decode_dictionary(get_id_column(table, name))
        if not pa.types.is_integer(ids.type):
            ids = _map_distinct_values(
                ids, ColumnObligation(MIN_GROUP_ROWS, name), partial(normalize_person_ids, column=name)
            )
        table = table.append_column(person_column, ids)
    return table


def normalize_person_ids(distinct: Any, column: str) -> Any:
    """Normalize person IDs in the way that filter lists compare them, turning missing or empty IDs into null.

    Raises:
        `UnwritableError`: if a value isn't a valid ID.
    """
    texts = _canonicalize_values(distinct, ColumnObligation(MIN_GROUP_ROWS, column))
    return pa.array([normalize_spelling((text or b"").decode()) or None for text in texts], pa.string())


def hash_id_column(column: Any, name: str, key: bytes) -> Any:
    """Return a struct for each ID: as `written`, as `spelled` once normalized, its `hash`, and `is_pseudonym`.

    Raises:
        `UnwritableError`: if a value isn't a valid ID.
    """
    obligation = ColumnObligation(WITHOUT_LISTED, name)

    def hash_distinct(distinct: Any) -> Any:
        texts = _canonicalize_values(distinct, obligation)
        plain = texts if pa.types.is_integer(distinct.type) else _normalize_spellings(texts)
        hashes = _compute_hmacs(plain, key, LIST_HASH_BYTES)
        return _build_id_structs(_to_strings(texts), _to_strings(plain), hashes, _flag_pseudonyms(texts))

    return _map_distinct_values(column, obligation, partial(_map_slices, hash_distinct))


def _build_id_structs(written: Any, spelled: Any, hashes: bytes, is_pseudonym: Any) -> Any:
    prefixes = np.frombuffer(hashes, "<u8")[:: LIST_HASH_BYTES // PERSON_HASH_BYTES]
    fields = {
        "written": written,
        "spelled": spelled,
        "hash": pa.array(prefixes),
        "is_pseudonym": is_pseudonym,
    }
    return pa.StructArray.from_arrays(list(fields.values()), list(fields))


def _normalize_spellings(texts: Sequence[bytes | None]) -> list[bytes | None]:
    return [text and normalize_spelling(text.decode()).encode() for text in texts]


def _to_strings(texts: Sequence[bytes | None]) -> Any:
    return pa.array(texts, pa.large_string()).fill_null("")


def _replace_column(table: Table, name: str, column: Any) -> Table:
    """Return the table with one column's values replaced.

    If the type changes, the column's pandas metadata is removed, so that pandas doesn't restore the old type.
    """
    metadata = table.schema.pandas_metadata
    if metadata is not None and column.type != table.column(name).type:
        columns = [field for field in metadata.get("columns", ()) if field.get("field_name") != name]
        pandas = json.dumps({**metadata, "columns": columns})
        table = table.replace_schema_metadata({**table.schema.metadata, b"pandas": pandas})
    return table.set_column(table.column_names.index(name), name, column)


def _map_distinct_values(column: Any, obligation: ColumnObligation, function: Callable[[Any], Any]) -> Any:
    """Call `function` once on a column's distinct values, including null, and return the result for each row."""
    column = decode_dictionary(column)
    if pa.types.is_null(column.type) or pa.types.is_string_view(column.type):
        column = column.cast(pa.string())
    if isinstance(column.type, pa.BaseExtensionType) and column.type.extension_name == "arrow.uuid":
        column = pa.chunked_array([[value and str(value) for value in column.to_pylist()]], pa.string())
    try:
        encoded = column.combine_chunks().dictionary_encode(null_encoding="encode")
    except pa.ArrowException:
        raise build_invalid_column_error(obligation, f"its type is {column.type}") from None
    return function(replace_infinite_dates(encoded.dictionary)).take(encoded.indices)


def _map_slices(function: Callable[[Any], Any], values: Any) -> Any:
    """Call `function` on small slices of an array, so that only a few values are Python objects at a time."""
    starts = range(0, len(values) or 1, _HASH_BATCH)
    return pa.concat_arrays([function(values.slice(start, _HASH_BATCH)) for start in starts])


def _retype_empty_column(column: Any, obligation: ColumnObligation) -> Any:
    """Cast an empty float column to strings if the obligation can't be applied to floats.

    pandas defaults to floats when a column has no values from which to infer a type.
    """
    if len(column) or not pa.types.is_float64(column.type):
        return column
    try:
        (get_mask_value if obligation.code == FIXED else require_compatible_type)(column.type, obligation)
    except UnwritableError:
        return column.cast(pa.string())
    return column


def _apply_replacement(column: Any, obligation: ColumnObligation, values: PermitValues) -> Any:
    if obligation.code == FIXED:
        return pa.repeat(get_mask_value(decode_dictionary(column).type, obligation), len(column))
    if obligation.code == PSEUDONYM and _has_few_repeats(column):
        # Finding the distinct values would cost more than it saves.
        return replace_values(column.combine_chunks(), obligation, values)
    return _map_distinct_values(
        column, obligation, lambda distinct: replace_values(distinct, obligation, values)
    )


def _has_few_repeats(column: Any) -> bool:
    """Check whether a large column of strings or integers has no repeat in a sample."""
    if len(column) <= _HASH_BATCH or not (column.type in STRING_TYPES or pa.types.is_integer(column.type)):
        return False
    # Evenly spaced positions would miss both neighbors and cycles.
    positions = random.Random(0).sample(range(len(column)), _REPEAT_SAMPLE)  # noqa: S311  # not a secret
    return len(pc.unique(column.take(positions))) == _REPEAT_SAMPLE


def get_mask_value(kind: Any, obligation: ColumnObligation) -> Any:
    """Return the constant that replaces every value in a masked column.

    The constant is the value that the masking rule specifies, or null if the rule specifies none. A string column
    accepts any value, and a numeric column accepts an integer that fits its type. Other columns accept only null.

    Raises:
        `UnwritableError`: with the cause `obligation_column_invalid`, if the column's type can't store the value.
    """
    if not obligation.option:
        return pa.scalar(None, kind)
    if _is_text(kind) or pa.types.is_null(kind):
        return pa.scalar(str(obligation.value))
    if isinstance(obligation.value, int) and _is_number(kind):
        try:
            return pa.array(
                [Decimal(obligation.value) if pa.types.is_decimal(kind) else obligation.value], kind
            )[0]
        except (pa.ArrowException, OverflowError):
            pass
    advice = (
        "Convert the column to strings, or remove `value=` or `text=` from the rule to mask it with nulls."
    )
    raise build_invalid_column_error(
        obligation, f"its type, {kind}, cannot store {obligation.value}. {advice}"
    )


def replace_values(distinct: Any, obligation: ColumnObligation, values: PermitValues) -> Any:
    """Pseudonymize or generalize an array of distinct values as an obligation requires.

    Depending on the obligation, generalizing keeps a value's first characters, reduces a date to its year or month, or
    rounds a number down to a multiple of a given size.

    Raises:
        `UnwritableError`: if the obligation can't be applied to the array's type or to one of its values.
            Pseudonymizing also fails if the key is missing, if an AI agent wrote the values, or if
            `can_reuse_pseudonyms` rejects pseudonyms that were created with another key.
    """
    was_coarsened = any(
        (prior.code, prior.column) == (COARSER, fold_case(obligation.column))
        for prior in values.list_replaced_columns()
    )
    if was_coarsened and obligation.option == "first" and pa.types.is_integer(distinct.type):
        # In an untyped file format, truncated strings of digits are read back as numbers.
        distinct = distinct.cast(pa.string())
    kind = distinct.type
    require_compatible_type(kind, obligation)
    if obligation.code == PSEUDONYM:
        return _map_slices(
            lambda part: _pseudonymize(_canonicalize_values(part, obligation), obligation, values), distinct
        )
    if obligation.option == "first":
        return pc.utf8_slice_codeunits(distinct.cast(pa.string()), 0, obligation.value)
    if obligation.option == "to":
        periods = [_truncate_date(value, obligation) for value in distinct.to_pylist()]
        return pa.array(periods, pa.int64() if obligation.value == "year" else pa.string())
    rounded = [_round_down(value, obligation) for value in distinct.to_pylist()]
    try:
        return pa.array(rounded, kind)
    except (pa.ArrowException, OverflowError):
        raise build_invalid_column_error(
            obligation, f"a rounded value is out of range for its type, {kind}"
        ) from None


def _pseudonymize(texts: list[bytes | None], obligation: ColumnObligation, values: PermitValues) -> Any:
    """Return the pseudonym of each string, leaving pseudonyms that already use the required key unchanged.

    A pseudonym that was created with another key is pseudonymized again, except where `can_reuse_pseudonyms` forbids
    that by raising an error. An empty string becomes null.

    Creating a new pseudonym fails if the key is missing. It also fails if an AI agent wrote the values, because the
    agent could then learn who is behind a pseudonym.
    """
    reused = None
    if values.earlier:
        is_hashed = _flag_pseudonyms(texts)
        if pc.any(is_hashed).as_py() and can_reuse_pseudonyms(obligation, values):
            reused = pc.if_else(is_hashed, pa.array(texts, pa.binary()).cast(pa.string()), None)
            texts = _set_none_where(texts, is_hashed)
    key = values.keys.get(str(obligation.value))
    if any(texts):
        _require_not_chosen_by_agent(obligation, values)
        if key is None:
            raise build_unwritable_error(
                "obligation_unmet", "The node did not provide a pseudonymization key."
            )
    new = _compute_pseudonyms(texts, key or b"")
    return new if reused is None else pc.coalesce(reused, new)


def _set_none_where(texts: Sequence[bytes | None], mask: Any) -> list[bytes | None]:
    return [None if is_masked else text for text, is_masked in zip(texts, mask.to_pylist(), strict=True)]


def can_reuse_pseudonyms(obligation: ColumnObligation, values: PermitValues) -> bool:
    """Check whether values that already look like pseudonyms can be kept, instead of being pseudonymized again.

    The result depends on what the records of the step's inputs say about the column:

    - It was pseudonymized only with the key that the obligation requires: return `True`.
    - It was never pseudonymized: return `True` only if an AI agent wrote the values. Keeping them tells the agent
      nothing new.
    - It was pseudonymized with another key: return `False`, except in the error cases below.

    Raises:
        `UnwritableError`: with the cause `pseudonyms_differ`, if another key was used and an agent wrote the values.
            Also if this member created the pseudonyms and should recreate them. That is the case if the key is
            outdated, if it is unclear which key was used, or if the obligation requires a key that is shared with
            partners.
    """
    pseudonyms = find_column_pseudonyms(values.list_replaced_columns(), obligation.column)
    of_other_keys = [prior for prior in pseudonyms if not (prior.stays and prior.kind == obligation.value)]
    if not of_other_keys:
        # An agent already knows the values that it wrote.
        return bool(pseudonyms or values.find_agent_written_input())
    for prior in of_other_keys:
        needs_shared_key = prior.stays and obligation.value == SHARED
        is_unclear = len(of_other_keys) < len(pseudonyms) or prior.column != fold_case(obligation.column)
        should_be_remade = prior.is_stale or needs_shared_key or is_unclear
        if values.find_agent_written_input() or (prior.is_own and should_be_remade):
            advice = (
                prior.cure
                or f"set `key={obligation.value}` in the rule for {prior.asset}, and materialize"
                f" {prior.format_assets_to_rematerialize()} again"
            )
            message = (
                f"The permit requires pseudonyms in column {obligation.column!r}, which already contains"
                f" pseudonyms that {prior.via} created with a different key. Pseudonymizing them a second"
                f" time would break joins. To fix this, {as_sentence(advice)}"
            )
            raise build_unwritable_error(KEYS_DIFFER, message, column=obligation.column)
    return False


def _require_not_chosen_by_agent(obligation: ColumnObligation, values: PermitValues) -> None:
    if asset := values.find_agent_written_input():
        raise build_agent_values_error(obligation, f"an agent chose its values in {asset}")


def build_agent_values_error(obligation: ColumnObligation, reason: str) -> UnwritableError:
    """Build the error that refuses to apply a pseudonym key or filter list to values that an AI agent wrote.

    The agent knows those values, so the result could tell it who is behind a pseudonym or who is on the list.
    """
    revealed = "who is behind a pseudonym" if obligation.code == PSEUDONYM else "who is on the list"
    return build_invalid_column_error(
        obligation, f"{reason}. Applying the rule to such values could reveal {revealed}."
    )


def _flag_pseudonyms(texts: Sequence[bytes | None]) -> Any:
    return pc.match_substring_regex(pa.array(texts, pa.binary()), f"^{_PSEUDONYM.pattern}$").fill_null(False)


def is_pseudonym(text: bytes) -> bool:
    return text.startswith(b"p_") and _PSEUDONYM.fullmatch(text.decode()) is not None


def _has_only_pseudonyms(texts: Any) -> bool:
    """Check that every string is null, empty, or a pseudonym, four times as fast as `_PSEUDONYM` would."""
    texts = texts.drop_null()
    if not {0, _PSEUDONYM_CHARS}.issuperset(pc.unique(pc.binary_length(texts)).to_pylist()):
        return False
    data = concatenate_string_bytes(texts)
    count = len(data) // _PSEUDONYM_CHARS
    has_prefixes = data[::_PSEUDONYM_CHARS] == b"p" * count and data[1::_PSEUDONYM_CHARS] == b"_" * count
    return has_prefixes and data.translate(None, b"0123456789abcdef") == b"p_" * count


def has_pseudonyms(column: Any) -> bool:
    """Check whether a column contains any string in the format of a pseudonym."""
    column = decode_dictionary(column)
    if not _is_text(column.type):
        return False
    return bool(
        pc.any(pc.match_substring_regex(column.cast(pa.large_string()), f"^{_PSEUDONYM.pattern}$")).as_py()
    )


@redact_errors
def collect_canonical_ids(column: Any, obligation: ColumnObligation) -> set[bytes]:
    """Return the set of a column's IDs as canonical byte strings, excluding missing values.

    Raises:
        `UnwritableError`: if a value isn't a valid ID.
    """
    texts: set[bytes] = set()

    def collect_texts(distinct: Any) -> Any:
        texts.update(filter(None, _canonicalize_values(distinct, obligation)))
        return pa.nulls(len(distinct))

    _map_distinct_values(column, obligation, collect_texts)
    return texts


def require_compatible_type(kind: Any, obligation: ColumnObligation) -> None:
    """Raise `UnwritableError` unless a column of this type can be pseudonymized or generalized as required.

    Strings and nulls always can. Dates can be pseudonymized or reduced to a year or month. Numbers can be
    pseudonymized, treated as years, or rounded.
    """
    is_day = pa.types.is_date(kind) or pa.types.is_timestamp(kind)
    # pandas stores integers as floats if any value is missing, and stores dates as timestamps.
    fits = {
        "key": is_day or _is_number(kind),
        "to": is_day or (obligation.value == "year" and _is_number(kind)),
        "step": _is_number(kind),
    }
    if _is_text(kind) or pa.types.is_null(kind) or fits.get(obligation.option):
        return
    has_lost_zeros = obligation.option == "first" and _is_number(kind)
    hint = ", and numbers lose their leading zeros. Convert the column to strings" if has_lost_zeros else ""
    raise build_invalid_column_error(obligation, f"its type is {kind}{hint}")


def _is_text(kind: Any) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind) or pa.types.is_string_view(kind))


def _is_number(kind: Any) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def _canonicalize_values(distinct: Any, obligation: ColumnObligation) -> list[bytes | None]:
    """Return each value's canonical byte string, as used in the index of data subjects.

    A missing value becomes `None` or an empty string.

    Raises:
        `UnwritableError`: if a value isn't a valid ID, or may have been rounded.
    """
    if has_rounded_ids(distinct):
        raise build_invalid_column_error(obligation, f"it {ROUNDED_IDS_PROBLEM}")
    if pa.types.is_integer(distinct.type):
        distinct = distinct.cast(pa.string())
    if _is_text(distinct.type) and _is_canonical(distinct):
        # Fast path, because most identifiers are already canonical.
        texts: list[bytes | None] = distinct.cast(pa.large_binary()).to_numpy(zero_copy_only=False).tolist()
        return texts
    return [_canonicalize_value(value, obligation).encode() for value in distinct.to_pylist()]


def _is_canonical(texts: Any) -> bool:
    if not concatenate_string_bytes(texts).translate(None, _PLAIN_ID_CHARACTERS):
        return True
    return bool(pc.all(pc.match_substring_regex(texts, _CANONICAL)).as_py())


def _canonicalize_value(value: object, obligation: ColumnObligation) -> str:
    """Return the canonical string for an ID value.

    A naive timestamp at midnight counts as a date, because that is how pandas stores dates.
    """
    if isinstance(value, datetime):
        value = value.date() if value.tzinfo is None and value.time() == time() else value
    text = value.isoformat() if type(value) is date else canonicalize_subject(value)
    if text is None:
        raise build_invalid_column_error(
            obligation, "it contains a value that is not a string, integer, UUID, or date"
        )
    return text


def _compute_hmacs(texts: Iterable[bytes | None], key: bytes, size: int) -> bytes:
    """Return the first `size` bytes of each string's HMAC-SHA256, concatenated.

    Copying a keyed HMAC is faster in `cryptography` than in the standard library.
    """
    from cryptography.hazmat.primitives import hashes, hmac

    start_hmac = hmac.HMAC(key, hashes.SHA256()).copy
    digests: list[bytes] = []
    for text in texts:
        state = start_hmac()
        state.update(text or b"")
        digests.append(state.finalize())
    return np.frombuffer(b"".join(digests), "uint8").reshape(-1, 32)[:, :size].tobytes()


def _compute_pseudonyms(texts: Sequence[bytes | None], key: bytes) -> Any:
    digits = _compute_hmacs(texts, key, PSEUDONYM_BYTES).hex(" ", PSEUDONYM_BYTES).encode()
    joined = pa.py_buffer(b"p_" + digits.replace(b" ", b"p_"))
    pseudonyms = pa.Array.from_buffers(pa.binary(_PSEUDONYM_CHARS), len(texts), [None, joined]).cast(
        pa.string()
    )
    if all(texts):
        return pseudonyms
    return pc.if_else(pa.array(list(map(bool, texts)), pa.bool_()), pseudonyms, None)


def _truncate_date(value: object, obligation: ColumnObligation) -> int | str | None:
    """Reduce a date to its year (an integer) or its month (a `YYYY-MM` string), converting zoned times to UTC."""
    if isinstance(value, str) and _ZONED_TIMESTAMP.fullmatch(value.strip()):
        with contextlib.suppress(ValueError):
            value = datetime.fromisoformat(value.strip())
    if isinstance(value, date):
        day = value.astimezone(UTC) if isinstance(value, datetime) and value.tzinfo is not None else value
        return day.year if obligation.value == "year" else f"{day.year:04}-{day.month:02}"
    text = canonicalize_subject(value)
    if text == "":
        return None
    if obligation.value == "year" and text is not None and text.isdecimal() and int(text) in _YEARS:
        return int(text)
    match = _DATE.fullmatch(text or "")
    if match is None or match[2] is None:
        raise build_invalid_column_error(
            obligation, "it contains a value that is not a date in the format 1984-03-12"
        )
    return int(match[1]) if obligation.value == "year" else f"{match[1]}-{match[2]}"


def _round_down(value: Any, obligation: ColumnObligation) -> object:
    """Round a number down to a multiple of the size that an obligation specifies. A numeric string stays a string."""
    step = int(obligation.value)
    if not isinstance(value, str):
        if value is None or not math.isfinite(value):
            return value
        return type(value)(math.floor(value) // step * step)
    if not value.strip():
        return None
    if value == "NaN":
        return value
    try:
        number = Decimal(value)
    except InvalidOperation:
        number = Decimal("NaN")
    if not (number.is_finite() and math.isfinite(number)):
        raise build_invalid_column_error(obligation, "it contains a value that is not a number")
    return str(math.floor(number) // step * step)


def build_row_filter(
    obligation: ColumnObligation,
    values: PermitValues,
    on_mismatch: MismatchResponse = "fail",
    *,
    with_hashes: bool = False,
) -> Callable[[Any], Any]:
    """Build the function that applies a row filter: it takes a column's values and returns which rows to keep.

    A filter can remove flagged rows. It then keeps only the rows whose flag is missing, empty, zero, false, or "no".

    A filter can instead look up each row's person ID in a filter list. It then follows these rules:

    - A row whose ID is missing or empty is never kept.
    - If the list names people to exclude, an ID also matches after its spelling is normalized.
    - A row with a pseudonym is kept without a lookup if an upstream step applied the list before pseudonymizing.
    - If an ID is listed only in another format, such as with leading zeros, `on_mismatch` decides what happens.

    The returned function raises `UnwritableError` if an AI agent wrote the IDs. It also does so if the list and the
    column can't be compared, because only one of them is pseudonymized or because they use different pseudonym keys.

    With `with_hashes`, a list filter returns structs, which have the result in `is_kept` and the hashes in `ids`.

    Raises:
        `UnwritableError`: with the cause `obligation_unmet` if the list is unavailable, or `obligation_column_invalid`
            if the column's IDs were masked or generalized and so can't be looked up.
    """
    if obligation.code == WITHOUT_FLAGGED:
        return lambda distinct: pa.array(list(map(_is_false_flag, distinct.to_pylist())), pa.bool_())
    value_list = values.lists.get(str(obligation.value))
    if value_list is None:
        raise build_unwritable_error(
            "obligation_unmet", f"The node did not provide the list {obligation.value}."
        )

    keeps_listed = obligation.code == ONLY_LISTED
    _require_comparable_with_list(obligation, value_list, values)
    entries = _sort_hashes(value_list.hashes)
    spellings = b"" if keeps_listed else _sort_hashes(value_list.spellings)

    def search_list(hashes: bytes) -> Any:
        return _search_hashes(entries, hashes) | _search_hashes(spellings, hashes)

    def is_listed(texts: Sequence[bytes | None]) -> Any:
        return search_list(_compute_hmacs(texts, value_list.key, LIST_HASH_BYTES))

    def compute_keep_mask(distinct: Any) -> Any:
        texts = _canonicalize_values(distinct, obligation)
        is_hashed = _flag_pseudonyms(texts)
        column_has_pseudonyms = pc.any(is_hashed).as_py()
        if column_has_pseudonyms and _was_filter_list_applied(obligation, value_list, values):
            already_met = is_hashed
            texts = _set_none_where(texts, already_met)
        elif value_list.has_pseudonyms and any(texts) and not column_has_pseudonyms:
            raise build_invalid_column_error(
                obligation,
                "the list contains pseudonyms and the column does not. Build the list from the original"
                " values.",
            )
        else:
            already_met = pa.repeat(value=False, size=len(texts))
        if any(texts):
            _require_not_chosen_by_agent(obligation, values)
        hashes = _compute_hmacs(texts, value_list.key, LIST_HASH_BYTES)
        listed = search_list(hashes)
        written = _to_strings(texts)

        # An opt-out list and the person index also match the normalized spellings.
        spelled = written
        has_spellings = not pa.types.is_integer(distinct.type)
        if has_spellings and (with_hashes or not keeps_listed):
            plain = _normalize_spellings(texts)
            if plain != texts:
                hashes = _compute_hmacs(plain, value_list.key, LIST_HASH_BYTES)
                spelled = _to_strings(plain)
        ids = written if keeps_listed else spelled
        if has_spellings and not keeps_listed:
            if spelled is not written:
                listed |= search_list(hashes)
            listed |= _flag_cells_with_listed_ids(ids, is_listed)

        mismatched = flag_mismatched_ids(written, ids, listed, is_listed, value_list, obligation, on_mismatch)
        is_allowed = listed if keeps_listed else ~(listed | mismatched)
        is_kept = pc.or_(already_met, pc.and_(pc.not_equal(ids, ""), pa.array(is_allowed)))
        if not with_hashes:
            return is_kept
        hashed = _build_id_structs(written, spelled, hashes, is_hashed)
        return pa.StructArray.from_arrays([is_kept, hashed], ["is_kept", "ids"])

    return compute_keep_mask


def _flag_cells_with_listed_ids(cells: Any, is_listed: Callable[[list[bytes]], Any]) -> Any:
    """Return a NumPy mask of the cells that have a listed ID next to a note or another ID."""
    positions: list[int] = []
    parts: list[bytes] = []
    for position in pc.indices_nonzero(pc.match_substring_regex(cells, SEVERAL_IDS)).to_pylist():
        for part in list_contained_ids(cells[position].as_py()):
            positions.append(position)
            parts.append(part.encode())
    found = np.zeros(len(cells), bool)
    if parts:
        found[np.array(positions)[is_listed(parts)]] = True
    return found


def _require_comparable_with_list(
    obligation: ColumnObligation, value_list: FilterListValues, values: PermitValues
) -> None:
    """Raise an error if a filter list can't match a column, because the column was masked or generalized.

    There is no error if the list is empty, or if an upstream step already removed the listed people's rows.
    """
    name = fold_case(obligation.column)
    replacements = values.list_replaced_columns()
    if not value_list.hashes:
        return
    for prior in replacements:
        if prior.code == PSEUDONYM or prior.column != name:
            continue
        was_excluded = (
            obligation.code != ONLY_LISTED
            and format_list_filter(obligation.code, obligation.value) in prior.lists
        )
        if not was_excluded:
            advice = _format_apply_list_advice(prior)
            raise build_invalid_column_error(
                obligation,
                f"{prior.asset} has already replaced its values with {get_setting_name(prior.code)}. {advice}",
            )


def _was_filter_list_applied(
    obligation: ColumnObligation, value_list: FilterListValues, values: PermitValues
) -> bool:
    """Check whether the current version of a filter list was applied before a column was pseudonymized.

    If the result is `False`, the caller has to look up the column's pseudonyms in the list.

    Raises:
        `UnwritableError`: if that lookup is needed but can't work, because the list contains real IDs or uses another
            pseudonym key.
    """
    list_key = format_list_filter(obligation.code, obligation.value)
    pseudonyms = find_column_pseudonyms(values.list_replaced_columns(), obligation.column)
    without_list = [prior for prior in pseudonyms if list_key not in prior.lists]
    if pseudonyms and not without_list:
        return True
    if value_list.hashes and not value_list.has_pseudonyms:
        advice = (
            _format_apply_list_advice(without_list[0])
            if without_list
            else "Apply the list before the column is pseudonymized."
        )
        raise build_invalid_column_error(
            obligation, f"the column contains pseudonyms and the list does not. {advice}"
        )
    if not value_list.pseudonyms:
        return False
    for prior in pseudonyms:
        if not any(map(prior.can_join, value_list.pseudonyms)):
            message = (
                f"The list {obligation.value} and column {obligation.column!r} were pseudonymized with different"
                " keys, so no entries would match. To fix this,"
                f" {as_sentence(suggest_key_mismatch_fix(prior, value_list.pseudonyms[0]))}"
            )
            raise build_unwritable_error(KEYS_DIFFER, message, column=obligation.column)
    return False


def _format_apply_list_advice(prior: MaskedColumn) -> str:
    before = "the column is pseudonymized" if prior.code == PSEUDONYM else "the values are replaced"
    older_rows_warning = (
        " This does not work downstream of an asset that keeps rows from earlier runs, writes its table"
        " directly, or has rows that Comity does not count. In that case, either make that asset return a"
        " table that its IO manager fully replaces (in dbt, rebuild it on each run), or exclude its"
        " downstream assets from the list rule."
    )
    warning = "" if prior.via in ("", prior.asset) else older_rows_warning
    return (
        f"The latest version of the list must be applied before {before},"
        f" so materialize {prior.format_assets_to_rematerialize()}"
        f" again.{warning}"
    )


def _sort_hashes(hashes: bytes) -> bytes:
    """Return a list's concatenated hashes in ascending order. The node sends them sorted, so they are rarely copied."""
    prefixes = np.frombuffer(hashes, ">u8")[:: LIST_HASH_BYTES // 8]
    if (prefixes[:-1] < prefixes[1:]).all():
        return hashes
    return np.sort(np.frombuffer(hashes, _HASH_TYPE)).tobytes()


def _search_hashes(sorted_entries: bytes, hashes: bytes) -> Any:
    """Return a NumPy mask of the `hashes` that are among `sorted_entries`.

    This is a binary search, because Arrow's `is_in` would build a hash table of the whole list for every batch of rows.
    """
    entries = np.frombuffer(sorted_entries, _HASH_TYPE)
    wanted = np.frombuffer(hashes, _HASH_TYPE)
    if not len(entries):
        return np.zeros(len(wanted), bool)
    return entries.take(entries.searchsorted(wanted), mode="clip") == wanted


def _is_false_flag(value: object) -> bool:
    text = canonicalize_subject(int(value) if isinstance(value, bool) else value)
    return text is not None and text.lower() in _FALSE_FLAG_VALUES


@redact_errors
def satisfies_obligation(column: Any, obligation: ColumnObligation, values: PermitValues) -> bool:
    """Check whether a column already satisfies an obligation.

    A row filter is satisfied if it would keep every row. For a replacement, only the format of the values is checked,
    not the key of a pseudonym.

    Raises:
        `UnwritableError`: if the row filter can't be tested.
    """

    def is_replaced(distinct: Any) -> Any:
        texts = [canonicalize_subject(value) for value in distinct.to_pylist()]
        if obligation.code == COARSER:
            replaced_again = [
                canonicalize_subject(value)
                for value in replace_values(distinct, obligation, PermitValues()).to_pylist()
            ]
            return pa.array([old == new for old, new in zip(texts, replaced_again, strict=True)], pa.bool_())
        if obligation.code == FIXED:
            mask = canonicalize_subject(str(obligation.value))
            return pa.array([text == mask for text in texts], pa.bool_())
        return pa.array([text == "" or bool(_PSEUDONYM.fullmatch(text or "")) for text in texts], pa.bool_())

    if obligation.code in ROW_FILTERS:
        satisfied = _map_distinct_values(column, obligation, build_row_filter(obligation, values))
    elif obligation.code == PSEUDONYM and _is_text(column.type):
        return _has_only_pseudonyms(column.cast(pa.large_string()))
    elif column.null_count == len(column):
        return True
    else:
        try:
            satisfied = _map_distinct_values(column, obligation, is_replaced)
        except UnwritableError:
            # The result of a replacement can always be replaced again, so these values can't be such a result.
            return False
    return pc.all(satisfied).as_py() is not False
