"""Replace values of a table, and leave out rows by a list or a flag, as its permit asks. No error shows a value.

Each function works on the distinct values of a column, so a database can do the same by a join. Importing this module
imports pandas and pyarrow.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, date, datetime, time
from decimal import Decimal, InvalidOperation
from typing import Any, Final

import numpy as np

from comity.dagster_bridge.tables.arrow import Table, pa, pc, shows_no_value, unwritable
from comity.dagster_bridge.tables.formats import UnwritableError
from comity.node.client import PermittedOutput, TermForm, WithheldForm
from comity.node.client.subject_index import subject_text
from comity.node.client.value_forms import LISTED_BYTES, PermitValues
from comity.protocol.errors import DecodeError
from comity.protocol.values import (
    COARSER,
    CONDITIONS,
    FIXED,
    ONLY_LISTED,
    PSEUDONYM,
    WITHOUT_FLAGGED,
    Change,
    changes_of,
)

PSEUDONYM_BYTES: Final = 16
_PSEUDONYM: Final = re.compile(r"p_[0-9a-f]{32}")
_DATE: Final = re.compile(r"([0-9]{4})(?:-(0[1-9]|1[0-2])(?:-[0-3][0-9](?:[T ].*)?)?)?")
_ZONED: Final = re.compile(r"[0-9-]{10}[T ][0-9:.]+[+-][0-9:]+")
_UNMARKED: Final = frozenset({"", "0", "f", "false", "n", "no"})
_YEARS: Final = range(1, 10_000)
_TOGETHER: Final = 8_192
"""Texts that are hashed at a time. So many stay in the cache of the processor."""
_BLOCK: Final = 64
"""Bytes of a block of SHA-256."""


def changes_in(terms: Iterable[TermForm]) -> list[Change]:
    """The conditions and replacements among the obligations of a permit.

    Raises:
        UnwritableError: `obligation_invalid`.
    """
    try:
        return changes_of((term.code, term.parameters) for term in terms)
    except DecodeError as exc:
        raise unwritable("obligation_invalid", str(exc)) from exc


def for_table(changes: Iterable[Change], names: Sequence[str], *, is_listed: bool) -> Iterator[Change]:
    """The changes with the names that a table gives to their columns.

    Args:
        is_listed: whether the permit lists the columns. Then a column cannot get through under another name.

    Raises:
        UnwritableError: `obligation_column_missing`.
    """
    for change in changes:
        same = [name for name in names if name.casefold() == change.column.casefold()]
        if not same and (change.code in CONDITIONS or not is_listed):
            said = f"the permit asks for {change.code} of {change.column!r}, and the table has no such column"
            raise unwritable("obligation_column_missing", said, column=change.column)
        yield from (Change(change.code, name, change.how, change.amount) for name in same)


class Changing:
    """Changes the batches of one table. `withheld` has the rows that were left out of all batches so far.

    Args:
        grouped: columns that are replaced even if the permit withholds them, because rows are counted by them.
    """

    def __init__(self, permitted: PermittedOutput, names: Sequence[str], grouped: Iterable[str] = ()) -> None:
        found = for_table(changes_in(permitted.obligations), names, is_listed=bool(permitted.columns))
        needed = {*permitted.allowed(names), *grouped}
        self.changes = [each for each in found if each.code in CONDITIONS or each.column in needed]
        self.conditions = [each for each in self.changes if each.code in CONDITIONS]
        self._values = permitted.values or PermitValues()
        self._tests = {each: row_test(each, self._values) for each in self.conditions}
        self._taken = Counter[tuple[str, str]]()

    @property
    def withheld(self) -> list[WithheldForm]:
        return [WithheldForm(code, column, rows, []) for (code, column), rows in self._taken.items() if rows]

    @shows_no_value
    def __call__(self, table: Table) -> Table:
        """The batch without the rows that conditions leave out, and with the columns that it has replaced."""
        for change, stays in self._tests.items():
            before = table.num_rows
            table = table.filter(_by_distinct(table.column(change.column), change, stays))
            self._taken[change.code, change.column] += before - table.num_rows
        for change in self.changes:
            if change.code not in CONDITIONS and change.column in table.column_names:
                column = _replaced_column(table.column(change.column), change, self._values)
                table = table.set_column(table.column_names.index(change.column), change.column, column)
        return table


def _plain(column: Any) -> Any:
    return column.cast(column.type.value_type) if pa.types.is_dictionary(column.type) else column


def _by_distinct(column: Any, change: Change, function: Callable[[Any], Any]) -> Any:
    """The result of a function of distinct values, for each row."""
    column = _plain(column)
    if pa.types.is_null(column.type) or pa.types.is_string_view(column.type):
        column = column.cast(pa.string())
    if isinstance(column.type, pa.BaseExtensionType) and column.type.extension_name == "arrow.uuid":
        column = pa.chunked_array([[value and str(value) for value in column.to_pylist()]], pa.string())
    try:
        encoded = column.combine_chunks().dictionary_encode(null_encoding="encode")
    except pa.ArrowException:
        raise _unfit(change, f"its type is {column.type}") from None
    return function(encoded.dictionary).take(encoded.indices)


def _replaced_column(column: Any, change: Change, values: PermitValues) -> Any:
    if change.code == FIXED:
        return pa.repeat(fixed_value(_plain(column).type, change), len(column))
    return _by_distinct(column, change, lambda distinct: replaced(distinct, change, values))


def fixed_value(kind: Any, change: Change) -> Any:
    """The value that every row gets, in the type of its column.

    Raises:
        UnwritableError: `obligation_column_invalid`.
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
    raise _unfit(change, f"its type {kind} cannot hold {change.amount}")


def replaced(distinct: Any, change: Change, values: PermitValues) -> Any:
    """An array with the pseudonym or the coarser value for each value of an array.

    Raises:
        UnwritableError: `obligation_column_invalid`, or `obligation_unmet` without the key.
    """
    kind = distinct.type
    require_fit(kind, change)
    if change.code == PSEUDONYM:
        key = values.keys.get(str(change.amount))
        if key is None:
            raise unwritable("obligation_unmet", "the node has given no key for the pseudonyms")
        parts = (distinct.slice(first, _TOGETHER) for first in range(0, len(distinct) or 1, _TOGETHER))
        return pa.concat_arrays([_pseudonyms(_canonical(part, change), key) for part in parts])
    if change.how == "first":
        return pc.utf8_slice_codeunits(distinct.cast(pa.string()), 0, change.amount)
    if change.how == "to":
        periods = [_period(value, change) for value in distinct.to_pylist()]
        return pa.array(periods, pa.int64() if change.amount == "year" else pa.string())
    found = [_rounded(value, change) for value in distinct.to_pylist()]
    try:
        return pa.array(found, kind)
    except (pa.ArrowException, OverflowError):
        raise _unfit(change, f"a rounded value does not fit into its type {kind}") from None


def require_fit(kind: Any, change: Change) -> None:
    """Check that a column of a type can get a pseudonym or a coarser value.

    Raises:
        UnwritableError: `obligation_column_invalid`.
    """
    is_day = pa.types.is_date(kind) or pa.types.is_timestamp(kind)
    # pandas keeps whole numbers as floats if one is missing, and dates as timestamps.
    fits = {
        "key": is_day or _is_number(kind),
        "to": is_day or (change.amount == "year" and _is_number(kind)),
        "step": _is_number(kind),
    }
    if not (_is_text(kind) or pa.types.is_null(kind) or fits.get(change.how)):
        hint = ", and a number has lost its leading zeros: make it a text" if change.how == "first" else ""
        raise _unfit(change, f"its type is {kind}{hint if _is_number(kind) else ''}")


def _is_text(kind: Any) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind) or pa.types.is_string_view(kind))


def _is_number(kind: Any) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def _canonical(distinct: Any, change: Change) -> list[bytes | None]:
    """The text of each value, as an index of subjects has it. A missing value has none, or the empty text."""
    if pa.types.is_integer(distinct.type):
        distinct = distinct.cast(pa.string())
    if _is_text(distinct.type) and pc.all(pc.match_substring_regex(distinct, "^[!-*,/-~-]*$")).as_py():
        # Most identifiers are canonical already.
        texts: list[bytes | None] = distinct.cast(pa.large_binary()).to_numpy(zero_copy_only=False).tolist()
        return texts
    return [_text_of(value, change).encode() for value in distinct.to_pylist()]


def _text_of(value: object, change: Change) -> str:
    if isinstance(value, datetime):
        value = value.date() if value.tzinfo is None and value.time() == time() else value
    text = value.isoformat() if type(value) is date else subject_text(value)
    if text is None:
        raise _unfit(change, "it has a value that is not a text, a whole number, a UUID or a date")
    return text


def _hashes(texts: Iterable[bytes | None], key: bytes, size: int) -> bytes:
    """The beginning of the HMAC-SHA256 of each text. The two blocks of the key are hashed once, for all texts."""
    inner, outer = (
        hashlib.sha256(bytes(each ^ pad for each in key.ljust(_BLOCK, b"\0"))).copy for pad in (0x36, 0x5C)
    )
    found: list[bytes] = []
    for text in texts:
        first, second = inner(), outer()
        first.update(text or b"")
        second.update(first.digest())
        found.append(second.digest())
    return np.frombuffer(b"".join(found), "uint8").reshape(-1, 32)[:, :size].tobytes()


def _pseudonyms(texts: Sequence[bytes | None], key: bytes) -> Any:
    digits = pa.py_buffer(_hashes(texts, key, PSEUDONYM_BYTES).hex().encode())
    hashed = pa.Array.from_buffers(pa.binary(2 * PSEUDONYM_BYTES), len(texts), [None, digits]).cast(
        pa.string()
    )
    is_there = pa.array(list(map(bool, texts)), pa.bool_())
    return pc.if_else(is_there, pc.binary_join_element_wise("p_", hashed, ""), None)


def _period(value: object, change: Change) -> int | str | None:
    """The year of a date as a number, or its month as a text. A time with a zone counts in UTC."""
    if isinstance(value, str) and _ZONED.fullmatch(value.strip()):
        with contextlib.suppress(ValueError):
            value = datetime.fromisoformat(value.strip())
    if isinstance(value, date):
        day = value.astimezone(UTC) if isinstance(value, datetime) and value.tzinfo is not None else value
        return day.year if change.amount == "year" else f"{day.year:04}-{day.month:02}"
    text = subject_text(value)
    if text == "":
        return None
    if change.amount == "year" and text is not None and text.isdecimal() and int(text) in _YEARS:
        return int(text)
    found = _DATE.fullmatch(text or "")
    if found is None or found[2] is None:
        raise _unfit(change, "it has a value that is not a date like 1984-03-12")
    return int(found[1]) if change.amount == "year" else f"{found[1]}-{found[2]}"


def _rounded(value: Any, change: Change) -> object:
    """A number, rounded down to a multiple of the step. A text stays a text."""
    step = int(change.amount)
    if not isinstance(value, str):
        return (
            type(value)(math.floor(value) // step * step)
            if value is not None and math.isfinite(value)
            else value
        )
    try:
        number = Decimal(value) if value.strip() else None
    except InvalidOperation:
        number = Decimal("NaN")
    if number is not None and not (number.is_finite() and math.isfinite(number)):
        raise _unfit(change, "it has a value that is not a number")
    return None if number is None else str(math.floor(number) // step * step)


def row_test(change: Change, values: PermitValues) -> Callable[[Any], Any]:
    """A function that says for each value of an array whether a row with it stays.

    Raises:
        UnwritableError: `obligation_unmet` without the list.
    """
    if change.code == WITHOUT_FLAGGED:
        return lambda distinct: pa.array(list(map(_is_unmarked, distinct.to_pylist())), pa.bool_())
    given = values.lists.get(str(change.amount))
    if given is None:
        raise unwritable("obligation_unmet", f"the node has not given the list {change.amount}")

    def stays(distinct: Any) -> Any:
        texts = _canonical(distinct, change)
        hides = any(_PSEUDONYM.fullmatch(each.decode()) for each in texts if each and each.startswith(b"p_"))
        if given.hashes and any(texts) and hides != given.has_pseudonyms:
            late = "it holds pseudonyms, and the list does not: apply the list before the pseudonym"
            early = "the list holds pseudonyms, and the column does not: make the list of real values"
            raise _unfit(change, late if hides else early)
        listed = pc.is_in(_entries(_hashes(texts, given.key, LISTED_BYTES)), value_set=_entries(given.hashes))
        is_there = pa.array(list(map(bool, texts)), pa.bool_())
        return pc.and_(is_there, listed if change.code == ONLY_LISTED else pc.invert(listed))

    return stays


def _entries(hashes: bytes) -> Any:
    return pa.Array.from_buffers(
        pa.binary(LISTED_BYTES), len(hashes) // LISTED_BYTES, [None, pa.py_buffer(hashes)]
    )


def _is_unmarked(value: object) -> bool:
    text = subject_text(int(value) if isinstance(value, bool) else value)
    return text is not None and text.lower() in _UNMARKED


@shows_no_value
def require_replaced(table: Table, changes: Iterable[Change]) -> None:
    """Check that the columns of a written table have the form of their replacements.

    Raises:
        UnwritableError: one has other values.
    """
    for change in changes:
        column = table.column(change.column)

        def is_done(distinct: Any, change: Change = change) -> Any:
            texts = [subject_text(value) for value in distinct.to_pylist()]
            if change.code == COARSER:
                again = [
                    subject_text(value) for value in replaced(distinct, change, PermitValues()).to_pylist()
                ]
                return pa.array([one == other for one, other in zip(texts, again, strict=True)], pa.bool_())
            if change.code == FIXED:
                return pa.array([text == str(change.amount) for text in texts], pa.bool_())
            return pa.array(
                [text == "" or bool(_PSEUDONYM.fullmatch(text or "")) for text in texts], pa.bool_()
            )

        if change.code == PSEUDONYM and _is_text(column.type):
            done = pc.match_substring_regex(column.cast(pa.large_string()), f"^({_PSEUDONYM.pattern})?$")
        else:
            done = None if column.null_count == len(column) else _by_distinct(column, change, is_done)
        if done is not None and pc.all(done).as_py() is False:
            said = (
                f"what was written has values in {change.column!r} that its permit replaces, by {change.code}"
            )
            raise unwritable("staged_values_not_permitted", said, column=change.column)


def _unfit(change: Change, why: str) -> UnwritableError:
    said = f"the permit asks for {change.code} of the column {change.column!r}, but {why}"
    return unwritable("obligation_column_invalid", said, column=change.column)
