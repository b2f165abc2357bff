"""Pseudonymizes, masks and coarsens values, and filters rows by a list or a flag. No error shows a value.

Each function works on the distinct values of a column, so a database can do the same by a join. Importing this module
imports pandas and pyarrow.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, date, datetime, time
from decimal import Decimal, InvalidOperation
from functools import partial
from typing import Any, Final

import numpy as np

from comity.node.client import PermittedOutput, WithheldData
from comity.node.client.permit_values import LISTED_BYTES, FilterListValues, PermitValues
from comity.node.data_subjects.subject_index import canonicalize_subject, normalize_spelling
from comity.protocol.decision_inputs.masked_columns import (
    KEYS_DIFFER,
    MaskedColumn,
    find_column_pseudonyms,
    format_list_filter,
    suggest_key_mismatch_fix,
)
from comity.protocol.decision_inputs.value_obligations import (
    COARSER,
    CONDITIONS,
    FIXED,
    ONLY_LISTED,
    PSEUDONYM,
    SHARED,
    WITHOUT_FLAGGED,
    ColumnObligation,
)
from comity.steps.enforcement.column_names import any_case, plan_column_obligations
from comity.steps.enforcement.obligations import (
    MIN_GROUP_ROWS,
    CountObligation,
    build_invalid_column_error,
    map_person_id_columns,
)
from comity.steps.tables.arrow import Table, pa, pc, redact_errors
from comity.steps.tables.formats import UnwritableError, as_sentence, build_unwritable_error
from comity.steps.tables.pandas_types import decode_dictionary

PSEUDONYM_BYTES: Final = 16
_PSEUDONYM: Final = re.compile(r"p_[0-9a-f]{32}")
_DATE: Final = re.compile(r"([0-9]{4})(?:-(0[1-9]|1[0-2])(?:-[0-3][0-9](?:[T ].*)?)?)?")
_ZONED: Final = re.compile(r"[0-9-]{10}[T ][0-9:.]+[+-][0-9:]+")
_CANONICAL: Final = "^([!-*,/-~-]*|[!-~]*[!-*,/:-df-~][!-~]*)$"
"""ASCII without spaces that cannot be a float: it has neither `.` nor `+`, or a character that no float has."""
_UNMARKED: Final = frozenset({"", "0", "f", "false", "n", "no"})
_YEARS: Final = range(1, 10_000)
_HASH_BATCH: Final = 8_192
"""Texts that are hashed at a time. So many stay in the cache of the processor."""
_BLOCK: Final = 64
"""Bytes of a block of SHA-256."""


class BatchMasker:
    """Changes the batches of one table. `withheld` has the rows that were left out of all batches so far.

    Args:
        groups: their columns are replaced even if the permit withholds them, because rows are counted by them. A batch
            also gets the columns of `with_persons`, from its original values.
    """

    def __init__(
        self, permitted: PermittedOutput, names: Sequence[str], groups: Sequence[CountObligation] = ()
    ) -> None:
        self._groups = groups
        grouped = (name for group in groups for name in group.group_columns)
        self.changes = plan_column_obligations(
            names, permitted, {*permitted.filter_allowed_columns(names), *grouped}
        )
        self.conditions = [change for change in self.changes if change.code in CONDITIONS]
        self._values = (permitted.values or PermitValues()).for_output(permitted.asset)
        self._tests = {change: build_row_filter(change, self._values) for change in self.conditions}
        self._left_out = Counter[tuple[str, str]]()

    @property
    def withheld(self) -> list[WithheldData]:
        return [
            WithheldData(code, column, rows, []) for (code, column), rows in self._left_out.items() if rows
        ]

    @redact_errors
    def __call__(self, table: Table) -> Table:
        """Filter the rows of a batch, then replace its values. Conditions must see the original values."""
        for change, keeps_row in self._tests.items():
            rows_before = table.num_rows
            table = table.filter(_map_distinct_values(table.column(change.column), change, keeps_row))
            self._left_out[change.code, change.column] += rows_before - table.num_rows
        table = add_person_id_columns(table, self._groups)
        for change in self.changes:
            if change.code not in CONDITIONS and change.column in table.column_names:
                column = _apply_replacement(
                    _retype_empty_column(table.column(change.column), change), change, self._values
                )
                table = _replace_column(table, change.column, column)
        return table


@redact_errors
def add_person_id_columns(table: Table, obligations: Iterable[CountObligation]) -> Table:
    """The table with a further column for each of `person_columns`. Its equal values are one person."""
    for name, person_column in map_person_id_columns(obligations).items():
        ids = decode_dictionary(table.column(name))
        if not pa.types.is_integer(ids.type):
            ids = _map_distinct_values(
                ids, ColumnObligation(MIN_GROUP_ROWS, name), partial(normalize_person_ids, column=name)
            )
        table = table.append_column(person_column, ids)
    return table


def normalize_person_ids(distinct: Any, column: str) -> Any:
    """The plain spelling of each id, as lists compare it. A missing or empty id is no person. Raises as `texts_in`."""
    texts = _canonicalize_values(distinct, ColumnObligation(MIN_GROUP_ROWS, column))
    return pa.array([normalize_spelling((text or b"").decode()) or None for text in texts], pa.string())


def _replace_column(table: Table, name: str, column: Any) -> Table:
    """The table with other values in a column. If their type is another, pandas must not bring back the old one."""
    metadata = table.schema.pandas_metadata
    if metadata is not None and column.type != table.column(name).type:
        columns = [field for field in metadata.get("columns", ()) if field.get("field_name") != name]
        pandas = json.dumps({**metadata, "columns": columns})
        table = table.replace_schema_metadata({**table.schema.metadata, b"pandas": pandas})
    return table.set_column(table.column_names.index(name), name, column)


def _map_distinct_values(column: Any, change: ColumnObligation, function: Callable[[Any], Any]) -> Any:
    """Call `function` once with the distinct values of a column, null included. Return its result for each row."""
    column = decode_dictionary(column)
    if pa.types.is_null(column.type) or pa.types.is_string_view(column.type):
        column = column.cast(pa.string())
    if isinstance(column.type, pa.BaseExtensionType) and column.type.extension_name == "arrow.uuid":
        column = pa.chunked_array([[value and str(value) for value in column.to_pylist()]], pa.string())
    try:
        encoded = column.combine_chunks().dictionary_encode(null_encoding="encode")
    except pa.ArrowException:
        raise build_invalid_column_error(change, f"its type is {column.type}") from None
    return function(encoded.dictionary).take(encoded.indices)


def _retype_empty_column(column: Any, change: ColumnObligation) -> Any:
    """Treat an empty float column as text if a change needs that. pandas uses floats when it has no value to go by."""
    if len(column) or not pa.types.is_float64(column.type):
        return column
    try:
        (get_mask_value if change.code == FIXED else require_compatible_type)(column.type, change)
    except UnwritableError:
        return column.cast(pa.string())
    return column


def _apply_replacement(column: Any, change: ColumnObligation, values: PermitValues) -> Any:
    if change.code == FIXED:
        return pa.repeat(get_mask_value(decode_dictionary(column).type, change), len(column))
    return _map_distinct_values(column, change, lambda distinct: replace_values(distinct, change, values))


def get_mask_value(kind: Any, change: ColumnObligation) -> Any:
    """The value that every row gets, in the type of its column: the rule's value (`amount`), or null if it gives none.

    Raises:
        UnwritableError: `obligation_column_invalid`. Texts take any value, numbers an integer that fits, others null.
    """
    if not change.how:
        return pa.scalar(None, kind)
    if _is_text(kind) or pa.types.is_null(kind):
        return pa.scalar(str(change.amount))
    if isinstance(change.amount, int) and _is_number(kind):
        try:
            return pa.array([Decimal(change.amount) if pa.types.is_decimal(kind) else change.amount], kind)[0]
        except (pa.ArrowException, OverflowError):
            pass
    advice = (
        "Convert the column to strings, or remove `value=` or `text=` from the rule to mask it with nulls."
    )
    raise build_invalid_column_error(change, f"its type, {kind}, cannot store {change.amount}. {advice}")


def replace_values(distinct: Any, change: ColumnObligation, values: PermitValues) -> Any:
    """Each value's pseudonym, its `first` characters, its year or month (`to`), or its number rounded down to a step.

    Raises:
        UnwritableError: the type or a value does not fit the change. For pseudonyms also: the key is missing, an agent
            has chosen the values, or the column has pseudonyms of another key that have to be made again.
    """
    was_coarsened = any(
        (earlier.code, earlier.column) == (COARSER, any_case(change.column))
        for earlier in values.list_replaced_columns()
    )
    if was_coarsened and change.how == "first" and pa.types.is_integer(distinct.type):
        # A file without types gives the beginnings of texts back as numbers.
        distinct = distinct.cast(pa.string())
    kind = distinct.type
    require_compatible_type(kind, change)
    if change.code == PSEUDONYM:
        parts = (distinct.slice(first, _HASH_BATCH) for first in range(0, len(distinct) or 1, _HASH_BATCH))
        return pa.concat_arrays(
            [_pseudonymize(_canonicalize_values(part, change), change, values) for part in parts]
        )
    if change.how == "first":
        return pc.utf8_slice_codeunits(distinct.cast(pa.string()), 0, change.amount)
    if change.how == "to":
        periods = [_truncate_date(value, change) for value in distinct.to_pylist()]
        return pa.array(periods, pa.int64() if change.amount == "year" else pa.string())
    rounded = [_round_down(value, change) for value in distinct.to_pylist()]
    try:
        return pa.array(rounded, kind)
    except (pa.ArrowException, OverflowError):
        raise build_invalid_column_error(
            change, f"a rounded value is out of range for its type, {kind}"
        ) from None


def _pseudonymize(texts: list[bytes | None], change: ColumnObligation, values: PermitValues) -> Any:
    """The pseudonym of each text. Those of the same key stay. New ones need the key, and texts that no agent chose.

    Pseudonyms of another key are hashed again, unless `pseudonyms_stay` refuses them. An empty text becomes null.
    """
    kept = None
    if values.earlier:
        is_hashed = _flag_pseudonyms(texts)
        if pc.any(is_hashed).as_py() and can_reuse_pseudonyms(change, values):
            kept = pc.if_else(is_hashed, pa.array(texts, pa.binary()).cast(pa.string()), None)
            texts = _set_none_where(texts, is_hashed)
    key = values.keys.get(str(change.amount))
    if any(texts):
        _require_not_chosen_by_agent(change, values)
        if key is None:
            raise build_unwritable_error(
                "obligation_unmet", "The node did not provide a pseudonymization key."
            )
    new = _compute_pseudonyms(texts, key or b"")
    return new if kept is None else pc.coalesce(kept, new)


def _set_none_where(texts: Sequence[bytes | None], mask: Any) -> list[bytes | None]:
    return [None if is_masked else text for text, is_masked in zip(texts, mask.to_pylist(), strict=True)]


def can_reuse_pseudonyms(change: ColumnObligation, values: PermitValues) -> bool:
    """Whether the existing pseudonyms of a column meet an obligation. Otherwise they are replaced like any value.

    They stay if the records show only the key that the obligation asks for. If the records show no pseudonyms, they
    stay only if an agent has chosen the values.

    Raises:
        UnwritableError: `pseudonyms_differ`, for pseudonyms of another key, if an agent has chosen the values. Also
            if they are the member's own, and their key is outdated, has to be the shared key, or is uncertain.
    """
    pseudonyms = find_column_pseudonyms(values.list_replaced_columns(), change.column)
    of_other_keys = [
        earlier for earlier in pseudonyms if not (earlier.stays and earlier.kind == change.amount)
    ]
    if not of_other_keys:
        # An agent knows the values that it has written.
        return bool(pseudonyms or values.find_agent_written_input())
    for earlier in of_other_keys:
        needs_shared_key = earlier.stays and change.amount == SHARED
        is_unclear = len(of_other_keys) < len(pseudonyms) or earlier.column != any_case(change.column)
        should_be_remade = earlier.is_stale or needs_shared_key or is_unclear
        if values.find_agent_written_input() or (earlier.is_own and should_be_remade):
            advice = (
                earlier.cure
                or f"set `key={change.amount}` in the rule for {earlier.asset}, and materialize"
                f" {earlier.format_assets_to_rematerialize()} again"
            )
            message = (
                f"The permit requires pseudonyms in column {change.column!r}, which already contains"
                f" pseudonyms that {earlier.via} created with a different key. Pseudonymizing them a second"
                f" time would break joins. To fix this, {as_sentence(advice)}"
            )
            raise build_unwritable_error(KEYS_DIFFER, message, column=change.column)
    return False


def _require_not_chosen_by_agent(change: ColumnObligation, values: PermitValues) -> None:
    if asset := values.find_agent_written_input():
        raise build_agent_values_error(change, f"an agent chose its values in {asset}")


def build_agent_values_error(change: ColumnObligation, why: str) -> UnwritableError:
    """The error for values that an agent has chosen. The agent could match the result to the values it knows."""
    shown = "who is behind a pseudonym" if change.code == PSEUDONYM else "who is on the list"
    return build_invalid_column_error(
        change, f"{why}. Applying the rule to such values could reveal {shown}."
    )


def _flag_pseudonyms(texts: Sequence[bytes | None]) -> Any:
    return pc.match_substring_regex(pa.array(texts, pa.binary()), f"^{_PSEUDONYM.pattern}$").fill_null(False)


def is_pseudonym(text: bytes) -> bool:
    return text.startswith(b"p_") and _PSEUDONYM.fullmatch(text.decode()) is not None


def has_pseudonyms(column: Any) -> bool:
    """Whether a column has a text in the form of a pseudonym."""
    column = decode_dictionary(column)
    if not _is_text(column.type):
        return False
    return bool(
        pc.any(pc.match_substring_regex(column.cast(pa.large_string()), f"^{_PSEUDONYM.pattern}$")).as_py()
    )


@redact_errors
def collect_canonical_ids(column: Any, change: ColumnObligation) -> set[bytes]:
    """The canonical texts of a column, without the missing value. A value that is no id raises `UnwritableError`."""
    texts: set[bytes] = set()

    def collect_texts(distinct: Any) -> Any:
        texts.update(filter(None, _canonicalize_values(distinct, change)))
        return pa.nulls(len(distinct))

    _map_distinct_values(column, change, collect_texts)
    return texts


def require_compatible_type(kind: Any, change: ColumnObligation) -> None:
    """Raise `UnwritableError` unless a column of this type can get a pseudonym (`key`) or a coarser value.

    Texts and nulls always can. Dates can get a pseudonym, year or month; numbers a pseudonym, year or rounding.
    """
    is_day = pa.types.is_date(kind) or pa.types.is_timestamp(kind)
    # pandas keeps whole numbers as floats if one is missing, and dates as timestamps.
    fits = {
        "key": is_day or _is_number(kind),
        "to": is_day or (change.amount == "year" and _is_number(kind)),
        "step": _is_number(kind),
    }
    if _is_text(kind) or pa.types.is_null(kind) or fits.get(change.how):
        return
    has_lost_zeros = change.how == "first" and _is_number(kind)
    hint = ", and numbers lose their leading zeros. Convert the column to strings" if has_lost_zeros else ""
    raise build_invalid_column_error(change, f"its type is {kind}{hint}")


def _is_text(kind: Any) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind) or pa.types.is_string_view(kind))


def _is_number(kind: Any) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def _canonicalize_values(distinct: Any, change: ColumnObligation) -> list[bytes | None]:
    """The text of each value, as an index of subjects has it. A missing value gives `None` or the empty text."""
    if pa.types.is_integer(distinct.type):
        distinct = distinct.cast(pa.string())
    if _is_text(distinct.type) and pc.all(pc.match_substring_regex(distinct, _CANONICAL)).as_py():
        # Most identifiers are canonical already.
        texts: list[bytes | None] = distinct.cast(pa.large_binary()).to_numpy(zero_copy_only=False).tolist()
        return texts
    return [_canonicalize_value(value, change).encode() for value in distinct.to_pylist()]


def _canonicalize_value(value: object, change: ColumnObligation) -> str:
    """The canonical text of a value. Midnight without a zone counts as a date, because pandas keeps dates so."""
    if isinstance(value, datetime):
        value = value.date() if value.tzinfo is None and value.time() == time() else value
    text = value.isoformat() if type(value) is date else canonicalize_subject(value)
    if text is None:
        raise build_invalid_column_error(
            change, "it contains a value that is not a string, integer, UUID, or date"
        )
    return text


def _compute_hmacs(texts: Iterable[bytes | None], key: bytes, size: int) -> bytes:
    """The beginning of the HMAC-SHA256 of each text. The two blocks of the key are hashed once, for all texts."""
    new_inner, new_outer = (
        hashlib.sha256(bytes(byte ^ pad for byte in key.ljust(_BLOCK, b"\0"))).copy for pad in (0x36, 0x5C)
    )
    digests: list[bytes] = []
    for text in texts:
        inner, outer = new_inner(), new_outer()
        inner.update(text or b"")
        outer.update(inner.digest())
        digests.append(outer.digest())
    return np.frombuffer(b"".join(digests), "uint8").reshape(-1, 32)[:, :size].tobytes()


def _compute_pseudonyms(texts: Sequence[bytes | None], key: bytes) -> Any:
    digits = pa.py_buffer(_compute_hmacs(texts, key, PSEUDONYM_BYTES).hex().encode())
    hashed = pa.Array.from_buffers(pa.binary(2 * PSEUDONYM_BYTES), len(texts), [None, digits]).cast(
        pa.string()
    )
    has_value = pa.array(list(map(bool, texts)), pa.bool_())
    return pc.if_else(has_value, pc.binary_join_element_wise("p_", hashed, ""), None)


def _truncate_date(value: object, change: ColumnObligation) -> int | str | None:
    """The year of a date as a number, or its month as a text. A time with a zone counts in UTC."""
    if isinstance(value, str) and _ZONED.fullmatch(value.strip()):
        with contextlib.suppress(ValueError):
            value = datetime.fromisoformat(value.strip())
    if isinstance(value, date):
        day = value.astimezone(UTC) if isinstance(value, datetime) and value.tzinfo is not None else value
        return day.year if change.amount == "year" else f"{day.year:04}-{day.month:02}"
    text = canonicalize_subject(value)
    if text == "":
        return None
    if change.amount == "year" and text is not None and text.isdecimal() and int(text) in _YEARS:
        return int(text)
    match = _DATE.fullmatch(text or "")
    if match is None or match[2] is None:
        raise build_invalid_column_error(
            change, "it contains a value that is not a date in the format 1984-03-12"
        )
    return int(match[1]) if change.amount == "year" else f"{match[1]}-{match[2]}"


def _round_down(value: Any, change: ColumnObligation) -> object:
    """A number, rounded down to a multiple of the step. A text stays a text."""
    step = int(change.amount)
    if not isinstance(value, str):
        if value is None or not math.isfinite(value):
            return value
        return type(value)(math.floor(value) // step * step)
    if not value.strip():
        return None
    try:
        number = Decimal(value)
    except InvalidOperation:
        number = Decimal("NaN")
    if not (number.is_finite() and math.isfinite(number)):
        raise build_invalid_column_error(change, "it contains a value that is not a number")
    return str(math.floor(number) // step * step)


def build_row_filter(change: ColumnObligation, values: PermitValues) -> Callable[[Any], Any]:
    """A function that says for each value of an array whether a row with it stays.

    Under a list, a row with a missing or empty id never stays. A list that excludes rows also matches the plain
    spelling of an id. Pseudonyms stay without a look-up if the list was applied to their real values.
    Under a flag, only rows with a missing, empty, zero, false or "no" value stay.

    Raises:
        UnwritableError: `obligation_unmet` without the list, or `obligation_column_invalid` if the values were masked
            or coarsened, so that the list cannot match them. The returned function refuses a look-up if an agent has
            chosen the values, if only one of list and column has pseudonyms, or if their keys differ.
    """
    if change.code == WITHOUT_FLAGGED:
        return lambda distinct: pa.array(list(map(_is_false_flag, distinct.to_pylist())), pa.bool_())
    value_list = values.lists.get(str(change.amount))
    if value_list is None:
        raise build_unwritable_error(
            "obligation_unmet", f"The node did not provide the list {change.amount}."
        )

    keeps_listed = change.code == ONLY_LISTED
    _require_comparable_with_list(change, value_list, values)
    entries = _to_hash_array(value_list.hashes if keeps_listed else value_list.hashes + value_list.spellings)

    def is_listed(texts: Sequence[bytes | None]) -> Any:
        return pc.is_in(
            _to_hash_array(_compute_hmacs(texts, value_list.key, LISTED_BYTES)), value_set=entries
        )

    def compute_keep_mask(distinct: Any) -> Any:
        texts = _canonicalize_values(distinct, change)
        is_hashed = _flag_pseudonyms(texts)
        column_has_pseudonyms = pc.any(is_hashed).as_py()
        if column_has_pseudonyms and _was_filter_list_applied(change, value_list, values):
            already_met = is_hashed
            texts = _set_none_where(texts, already_met)
        elif value_list.has_pseudonyms and any(texts) and not column_has_pseudonyms:
            raise build_invalid_column_error(
                change,
                "the list contains pseudonyms and the column does not. Build the list from the original"
                " values.",
            )
        else:
            already_met = pa.repeat(value=False, size=len(texts))
        if any(texts):
            _require_not_chosen_by_agent(change, values)
        listed = is_listed(texts)
        if not keeps_listed and not pa.types.is_integer(distinct.type):
            plain = [text and normalize_spelling(text.decode()).encode() for text in texts]
            if plain != texts:
                listed = pc.or_(listed, is_listed(plain))
            texts = plain
        has_value = pa.array(list(map(bool, texts)), pa.bool_())
        is_allowed = listed if keeps_listed else pc.invert(listed)
        return pc.or_(already_met, pc.and_(has_value, is_allowed))

    return compute_keep_mask


def _require_comparable_with_list(
    change: ColumnObligation, value_list: FilterListValues, values: PermitValues
) -> None:
    """Refuse a masked or coarsened column, unless the list is empty or has excluded its rows beforehand."""
    name = any_case(change.column)
    replacements = values.list_replaced_columns()
    if not value_list.hashes:
        return
    for earlier in replacements:
        if earlier.code == PSEUDONYM or earlier.column != name:
            continue
        was_excluded = (
            change.code != ONLY_LISTED and format_list_filter(change.code, change.amount) in earlier.lists
        )
        if not was_excluded:
            advice = _format_apply_list_advice(earlier)
            raise build_invalid_column_error(
                change, f"{earlier.asset} has already replaced its values with {earlier.code}. {advice}"
            )


def _was_filter_list_applied(
    change: ColumnObligation, value_list: FilterListValues, values: PermitValues
) -> bool:
    """Whether this version of a list was applied before a column got its pseudonyms. If not, they are looked up.

    Raises:
        UnwritableError: it was not applied, and the list has real values, or pseudonyms of another key.
    """
    term = format_list_filter(change.code, change.amount)
    pseudonyms = find_column_pseudonyms(values.list_replaced_columns(), change.column)
    lacking = [earlier for earlier in pseudonyms if term not in earlier.lists]
    if pseudonyms and not lacking:
        return True
    if value_list.hashes and not value_list.has_pseudonyms:
        advice = (
            _format_apply_list_advice(lacking[0])
            if lacking
            else "Apply the list before the column is pseudonymized."
        )
        raise build_invalid_column_error(
            change, f"the column contains pseudonyms and the list does not. {advice}"
        )
    if not value_list.pseudonyms:
        return False
    for earlier in pseudonyms:
        if not any(map(earlier.can_join, value_list.pseudonyms)):
            message = (
                f"The list {change.amount} and column {change.column!r} were pseudonymized with different"
                " keys, so no entries would match. To fix this,"
                f" {as_sentence(suggest_key_mismatch_fix(earlier, value_list.pseudonyms[0]))}"
            )
            raise build_unwritable_error(KEYS_DIFFER, message, column=change.column)
    return False


def _format_apply_list_advice(earlier: MaskedColumn) -> str:
    before = "the column is pseudonymized" if earlier.code == PSEUDONYM else "the values are replaced"
    older_rows_warning = (
        " This does not work downstream of an asset that keeps rows from earlier runs, writes its table"
        " directly, or has rows that Comity does not count. In that case, either make that asset return a"
        " table that its IO manager fully replaces (in dbt, rebuild it on each run), or exclude its"
        " downstream assets from the list rule."
    )
    warning = "" if earlier.via in ("", earlier.asset) else older_rows_warning
    return (
        f"The latest version of the list must be applied before {before},"
        f" so materialize {earlier.format_assets_to_rematerialize()}"
        f" again.{warning}"
    )


def _to_hash_array(hashes: bytes) -> Any:
    return pa.Array.from_buffers(
        pa.binary(LISTED_BYTES), len(hashes) // LISTED_BYTES, [None, pa.py_buffer(hashes)]
    )


def _is_false_flag(value: object) -> bool:
    text = canonicalize_subject(int(value) if isinstance(value, bool) else value)
    return text is not None and text.lower() in _UNMARKED


@redact_errors
def satisfies_obligation(column: Any, change: ColumnObligation, values: PermitValues) -> bool:
    """Whether a column already meets an obligation.

    A condition must keep every row. For a replacement, only the form of the values is checked, not a pseudonym's key.

    Raises:
        UnwritableError: the condition cannot be tested.
    """

    def is_replaced(distinct: Any) -> Any:
        texts = [canonicalize_subject(value) for value in distinct.to_pylist()]
        if change.code == COARSER:
            again = [
                canonicalize_subject(value)
                for value in replace_values(distinct, change, PermitValues()).to_pylist()
            ]
            return pa.array([old == new for old, new in zip(texts, again, strict=True)], pa.bool_())
        if change.code == FIXED:
            mask = canonicalize_subject(str(change.amount))
            return pa.array([text == mask for text in texts], pa.bool_())
        return pa.array([text == "" or bool(_PSEUDONYM.fullmatch(text or "")) for text in texts], pa.bool_())

    if change.code in CONDITIONS:
        met = _map_distinct_values(column, change, build_row_filter(change, values))
    elif change.code == PSEUDONYM and _is_text(column.type):
        met = pc.match_substring_regex(column.cast(pa.large_string()), f"^({_PSEUDONYM.pattern})?$")
    elif column.null_count == len(column):
        return True
    else:
        try:
            met = _map_distinct_values(column, change, is_replaced)
        except UnwritableError:
            # The result of a replacement can always be replaced again, so these values are not such a result.
            return False
    return pc.all(met).as_py() is not False
