"""Compares what a store of the project holds after a write with the permit.

A store may keep old rows beside the new ones, and a function may write by itself. So the record names the columns of
the stored table, and there is no record if that table has more than the permit allows. Importing this module imports
pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.node.client.subject_index import subject_text
from comity.node.client.value_forms import PermitValues
from comity.protocol.values import CONDITIONS, REPLACEMENTS
from comity.steps.permits.obligations import NOT_ENFORCEABLE, all_obliged, changes_in
from comity.steps.permits.replacing import Changing, require_replaced
from comity.steps.permits.restriction import Restricted, counted
from comity.steps.project_stores.enforceable import Held
from comity.steps.project_stores.kept_content import (
    DataPlace,
    data_at,
    declared_content,
    paired,
)
from comity.steps.storage.loaded_content import UNBOUND
from comity.steps.storage.port import Measured
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.formats import UnwritableError, unwritable
from comity.steps.tables.seen_tables import Seen, seen_in

_ROW_NUMBERS: Final = re.compile(r"|index|Unnamed: 0|__index_level_0__")
"""The names under which stores keep the row numbers of pandas."""


@dataclass(frozen=True, slots=True)
class Given:
    """A description of the value that an IO manager of the project got.

    Attributes:
        restricted: what was taken out, without the table.
        names: the columns; None if the value has none.
        rows: the number of rows; 0 if they are not computed yet.
        had_data: whether the store is known to have held data of the output before.
        distinct: by column of an obligation, the number of its values. A store may merge rows that have one key.
        is_counted: whether the value is a table, and `rows` is the number of its rows.
    """

    restricted: Restricted | None = None
    names: Sequence[str] | None = None
    rows: int = 0
    had_data: bool = False
    distinct: Mapping[str, int] = field(default_factory=dict[str, int])
    is_counted: bool = False


def distinct_values(table: Table, permitted: PermittedOutput) -> dict[str, int]:
    """The number of values in each column of a table by which a permit leaves out rows."""
    named = {
        str(each.parameters.get("column")).casefold()
        for each in permitted.obligations
        if each.code not in REPLACEMENTS
    }
    return {name: len(_texts(table, name)) for name in table.column_names if name.casefold() in named}


def placed_content(place: DataPlace, held: Held, given: Given, *, must_see: bool) -> Measured:
    """The content of a partition in its declared place.

    Raises:
        UnwritableError: it has more than the permit allows, or it has to be seen and shows no table.
        Exception: whatever the function of the place raises.
    """
    partition = held.permitted.partition
    try:
        data = data_at(place, partition)
        found, _ = declared_content(data if isinstance(data, Path) else lambda *_: data, partition)
    except Exception as exc:
        if must_see:
            why = f"its declared place cannot be read ({type(exc).__name__})"
            raise unwritable(NOT_ENFORCEABLE, held.unseen(why)) from exc
        raise
    seen = seen_in(data) if held.restricts or held.permitted.columns else None
    if seen is None and must_see:
        raise unwritable(NOT_ENFORCEABLE, held.unseen("its declared place shows no table"))
    if seen is not None and must_see and not seen.rows():
        # The place may show only the columns of its table.
        for name in sorted(set(seen.names).difference(paired(seen.names, held.permitted.columns))):
            said = f"its declared place has the column {name!r}, which the permit does not allow"
            raise unwritable("column_not_permitted", said, column=name)
    return found if seen is None else within_permit(found, seen, held, replace(given, had_data=True))


def require_placed(held: Held, given: Given, *, must_see: bool) -> None:
    """Check the declared place of an output whose function also returns a value.

    Raises:
        UnwritableError: as `placed_content`.
    """
    try:
        if held.place is not None:
            placed_content(held.place, held, given, must_see=must_see)
    except UnwritableError:
        raise
    except Exception:  # noqa: BLE001  # the project's own code may raise anything
        # The function has written nothing there.
        return


def within_permit(found: Measured, seen: Seen, held: Held, given: Given) -> Measured:
    """The content with the rows and the permitted columns of a table.

    Raises:
        UnwritableError: the table has more than the permit allows.
    """
    permitted = held.permitted
    withheld = given.restricted.columns_withheld if given.restricted is not None else ()
    # A store may return the names in capitals.
    names = {name: name for name in seen.names} | paired(seen.names, [*permitted.columns, *withheld])
    allowed = set(permitted.allowed(names.values())).difference(withheld, [""])
    kept = {made: name for name, made in names.items() if made in allowed}
    try:
        for name in (name for name, made in names.items() if made not in allowed):
            is_added = given.names is not None and names[name] not in (*given.names, *withheld)
            if not _has_values(seen, name, are_numbers_none=is_added and bool(_ROW_NUMBERS.fullmatch(name))):
                continue
            if is_added and not held.is_strict and (not given.had_data or seen.rows() <= given.rows):
                # The IO manager has added a column that the definition does not declare.
                return found if found is UNBOUND else replace(found, columns=())
            said = (
                f"its store still has values in the column {name!r}, which the permit does not allow. Remove them"
                " from the store, and make the asset again"
            )
            raise unwritable("column_not_permitted", said, column=names[name])  # it passes the handler
        if permitted.obligations and given.had_data:
            _require_met(seen, kept, permitted, given)
    except UnwritableError:
        raise
    except Exception as exc:  # noqa: BLE001  # its text may hold values
        said = f"its stored table cannot be compared with the permit ({type(exc).__name__})"
        raise unwritable(NOT_ENFORCEABLE, said) from None
    if found is UNBOUND:
        return found
    with contextlib.suppress(Exception):
        found = replace(found, rows=seen.rows())
    return replace(found, columns=list(kept))


def _has_values(seen: Seen, name: str, *, are_numbers_none: bool) -> bool:
    for part in seen.parts([name]):
        texts = _texts(part, name)
        if len(texts) and not (are_numbers_none and pc.all(pc.utf8_is_decimal(texts)).as_py()):
            return True
    return False


def _texts(part: Table, name: str) -> Any:
    """The distinct values of a column as texts, without missing ones. A store may return other types than it got."""
    if name not in part.column_names:
        return pa.array([], pa.string())
    column = part.column(name).drop_null()
    if pa.types.is_string(column.type) or pa.types.is_large_string(column.type):
        texts = pc.unique(column)
    else:
        with contextlib.suppress(pa.ArrowException):
            column = pc.unique(column)
        found = ((subject_text(each), each) for each in column.to_pylist())
        texts = pa.array([str(each) if text is None else text for text, each in found], pa.string())
    return texts.filter(pc.not_equal(texts, ""))


def _has_more(seen: Seen, kept: Mapping[str, str], given: Given) -> bool:
    """Whether a table has other rows beside the new ones."""

    def distinct(name: str) -> int:
        return len(
            pc.unique(
                pa.chunked_array(
                    [_texts(part, name).cast(pa.string()) for part in seen.parts([name])], pa.string()
                )
            )
        )

    return seen.rows() > given.rows or any(
        distinct(kept[name]) > count for name, count in given.distinct.items() if name in kept
    )


def _require_met(seen: Seen, kept: Mapping[str, str], permitted: PermittedOutput, given: Given) -> None:
    """Check that all rows of a table meet the obligations, which Comity has applied only to the new ones.

    Args:
        kept: by permitted column, its name in the table.
    """
    folded = {made.casefold(): name for made, name in kept.items()}
    changes = changes_in(permitted.obligations)
    replaced = {each.column.casefold(): each for each in changes if each.code not in CONDITIONS}
    for name, change in ((folded[fold], each) for fold, each in replaced.items() if fold in folded):
        try:
            for part in seen.parts([name]):
                require_replaced(pa.table({change.column: _texts(part, name)}), [change])
        except UnwritableError:
            said = (
                f"its store still has values in the column {name!r} that the permit replaces, by {change.code}. Remove"
                " the older rows from the store, and make the asset again"
            )
            raise unwritable("column_not_permitted", said, column=change.column) from None
    conditions = [each for each in changes if each.code in CONDITIONS]
    groups = all_obliged(permitted.obligations)
    if not (conditions or groups) or not _has_more(seen, kept, given):
        return
    asked = {each.column: each.code for each in conditions} | {each.column: each.code for each in groups}
    values = (permitted.values or PermitValues()).of(permitted.asset)
    # The records of the inputs say which list their replaced values have met. That holds only for the new rows.
    unlike = {*replaced, *(each.column for each in values.replaced())}
    hidden = [each.column for each in conditions if each.column.casefold() in unlike]
    for column in (*hidden, *(column for column in asked if column.casefold() not in folded)):
        raise unwritable(
            NOT_ENFORCEABLE,
            f"its store keeps older rows, and nobody can tell whether they meet {asked[column]}, because the column"
            f" {column!r} is withheld or replaced. Let the IO manager replace the table, or use partitions",
        )

    def parts() -> Iterator[Table]:
        for part in seen.parts(sorted({folded[column.casefold()] for column in asked})):
            yield pa.table({column: part.column(folded[column.casefold()]) for column in asked})

    terms = [each for each in permitted.obligations if each.code in CONDITIONS]
    changing = Changing(
        replace(permitted, obligations=terms, values=replace(values, earlier={})), list(asked)
    )
    found = counted(map(changing, parts()), groups)
    for each in (*changing.withheld, *found.withheld):
        raise unwritable(
            "column_not_permitted",
            f"its store still has older rows that the permit leaves out, by {each.obligation} of {each.column!r}."
            " Remove them from the store, and make the asset again",
            column=each.column,
        )
