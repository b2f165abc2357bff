"""Proposes a table definition for pooled queries from sample data, for `comity coalition invite --table`.

The definition specifies the person ID column, the keys (columns to group and filter by), the measures (columns to sum),
and the measures' histogram bins.

The sample may be real data, and all members can read the definition. The definition therefore lists a value only if at
least `GROUP_SIZE_MIN` people share it. Likewise, at least that many people lie at or beyond each bin edge.

Requesters can see the values of keys. For that reason, a numeric column with many values becomes a key only if its name
suggests that queries need to group by it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Final

from comity.protocol.errors import ConfigError
from comity.protocol.pooling.terms import GROUP_SIZE_MIN, Column, ColumnType, TableTerms
from comity.protocol.serialization.toml_document import suggest_closest_name
from comity.protocol.serialization.toml_values import quote_toml_string
from comity.steps.pooling.column_conversion import as_text, convert_to_table_terms
from comity.steps.tables.csv_cells import has_regex_match
from comity.steps.tables.pandas_types import pa, pc

EACH_ROW: Final = "none"
"""The `--person` value that means that there is no person ID column, and each row is a different person."""
LISTED_VALUES_MAX: Final = 12
"""The maximum number of values to list for a key. A key with more values probably has additional values at other sites.
"""
_BINS: Final = 25
_TAIL_DIVISOR: Final = 50
"""At least one in this many people lies beyond each outer bin edge."""
_CATEGORY_CHARS_MAX: Final = 60
_TWO_VALUES: Final = 2
_ID_DIGITS: Final = 6
"""Integers with at least this many digits may be identifiers, regardless of the column's name."""
_YEARS: Final = range(1800, 2200)
_ID: Final = "(id|identifier|key|nr|no|nbr|num|number|nummer|uuid|guid|pseudonym|hash)"
_PERSON: Final = re.compile(
    f"({_ID} )?(pat|patient|patienten|person|subject|subj|usubj|participant|respondent|customer|client|student|user"
    f"|member|employee|individual)( ?({_ID}|code))?|pid|mrn|seqn|pseudonym"
)
_IDENTIFIER: Final = re.compile(f"(.* )?{_ID}|id .*|(case|visit|record|study|encounter)id")
_MAY_BE_PERSON: Final = re.compile(f"((case|record|fall) ?)?{_ID}")
_BARE_NUMBER: Final = re.compile("key|nr|no|nbr|num|number|nummer")
"""These names are also common for codes and counts, so the column's values decide whether it is an identifier."""
_AGE_OR_TIME: Final = re.compile(
    "(.* )?((rid)?age(yrs?|years?|dx)?|(lebens|aufnahme|diagnose|erkrankungs)?alter)( .*)?"
    r"|(?!.*\b(per|pro|im|last|past) )(.* )?((birth)?year|yr|month|date|\w*(jahr|jahrgang|monat|datum))( (of|at) .*)?"
    "|(year|jahr|month|monat) .*"
)
_CODE: Final = re.compile(
    "(.* )?(zip|zipcode|postcode|plz|postleitzahl|ward|station|department|abteilung|site|standort|cent(er|re)|zentrum"
    "|hospital|clinic|klinik|region|state|county|district|country|(bundes)?land|(land)?kreis|bezirk|stage|stadium"
    r"|group|category|type|\w*(gruppe|kategorie|schl(ü|ue)ssel)|typ|code|icd|drg)"
)
_ROW_NUMBER: Final = re.compile("|unnamed|index( level)?|row( ?names?)?")
_FREE_TEXT: Final = re.compile("(.* )?(notes?|comments?|remarks?|text|bemerkung(en)?|notiz(en)?)")


@dataclass(slots=True)
class ProposedTable:
    """A proposed table definition for pooled queries.

    Attributes:
        keys: the columns to group and filter by, each with its definition as a TOML value.
        measures: the columns to sum, in the same format.
        excluded: the omitted columns, each with the reason for omitting it.
        unlisted: the keys that have only a few distinct values, but whose definition can't list those values because
            one value is too rare.
    """

    person: str | None
    keys: dict[str, str] = field(default_factory=dict[str, str])
    measures: dict[str, str] = field(default_factory=dict[str, str])
    excluded: dict[str, str] = field(default_factory=dict[str, str])
    unlisted: list[str] = field(default_factory=list[str])


def propose_table(sample: Any, person: str, personal: Mapping[str, str]) -> ProposedTable:
    """Propose a table definition for pooled queries, based on a sample of the table.

    `personal` maps each column whose name suggests PII to a description of its contents. Those columns are excluded.

    Raises:
        `ConfigError`: if the person ID column doesn't exist or is ambiguous, or two columns have the same name.
    """
    folded = [name.casefold() for name in sample.column_names]
    for name in folded:
        if folded.count(name) > 1:
            raise ConfigError(f"Two columns are named {name!r:.80}, ignoring case. Rename one of them.")
    proposed = ProposedTable(
        _resolve_person_column(sample, person) if person else _guess_person_column(sample, personal)
    )
    persons = pa.array(range(len(sample)))
    if proposed.person:
        converted = convert_to_table_terms(
            sample, TableTerms("sample", (), GROUP_SIZE_MIN, 1, proposed.person), {}, {}
        )
        if converted.errors:
            raise ConfigError(" ".join(converted.errors.values()))
        persons = converted.table[0]
    for name in (name for name in sample.column_names if name != proposed.person):
        if reason := personal.get(name) or _explain_exclusion_by_name(name, sample[name], proposed.person):
            proposed.excluded[name] = reason
            continue
        values, column_type = _infer_column_type(sample[name])
        pairs = pa.table({"value": values, "person": persons}).drop_null()
        if reason := _explain_exclusion_as_identifier(
            name, pairs, column_type
        ) or _explain_exclusion_by_values(pairs, column_type):
            proposed.excluded[name] = reason
        else:
            _propose_column(proposed, name, pairs, column_type)
    return proposed


def _normalize_column_name(name: str) -> str:
    return " ".join(re.findall(r"[^\W\d_]+", re.sub("(?<=[a-z])(?=[A-Z])", " ", name))).lower()


def _count_distinct(values: Any) -> int:
    try:
        return len(values.drop_null().unique())
    except pa.ArrowNotImplementedError:
        return len(set(map(str, values.drop_null().to_pylist())))


def _resolve_person_column(sample: Any, person: str) -> str | None:
    names: dict[str, str | None] = {EACH_ROW: None, **{name.casefold(): name for name in sample.column_names}}
    if person.casefold() not in names:
        raise ConfigError(
            f"--person {person}: the sample has no such column; {suggest_closest_name(person, sample.column_names)}"
        )
    return names[person.casefold()]


def _guess_person_column(sample: Any, personal: Mapping[str, str]) -> str | None:
    names: list[str] = sample.column_names
    likely = [
        name
        for name in names
        if _PERSON.fullmatch(_normalize_column_name(name)) and _count_distinct(sample[name]) > _TWO_VALUES
    ]
    if len(likely) == 1:
        return likely[0]
    possible = (name for name in names if name in personal or _may_identify_person(name, sample[name]))
    repeating = (name for name in possible if _count_distinct(sample[name]) < len(sample[name].drop_null()))
    if unclear := likely or list(repeating):
        raise ConfigError(
            f"{' or '.join(unclear)} may identify a person. Because the minimum group size counts people,"
            f" specify the person ID column with --person COLUMN, or use --person {EACH_ROW} if each row is"
            " a different person."
        )
    return next((name for name in names if name.lower() == "id"), None)


def _is_identifier(name: str) -> bool:
    return any(pattern.fullmatch(_normalize_column_name(name)) for pattern in (_PERSON, _IDENTIFIER))


def _may_identify_person(name: str, cells: Any) -> bool:
    """Check whether a column's name and values suggest that it identifies people.

    A column with a few codes that many rows share, such as `lesion_number`, doesn't.
    """
    if _MAY_BE_PERSON.fullmatch(_normalize_column_name(name)):
        return True
    if _count_distinct(cells) <= min(LISTED_VALUES_MAX, len(cells) // GROUP_SIZE_MIN):
        return False
    return _is_identifier(name)


def _explain_exclusion_by_name(name: str, cells: Any, person: str | None) -> str:
    normalized_name = _normalize_column_name(name)
    # Without a person ID column, one person's rows would look like several people who share a value.
    suggests_person_id = person is None and (
        _PERSON.fullmatch(normalized_name) or _MAY_BE_PERSON.fullmatch(normalized_name)
    )
    reasons = {
        "an identifier": suggests_person_id
        and not _BARE_NUMBER.fullmatch(normalized_name)
        and _count_distinct(cells) > _TWO_VALUES,
        "a row number": _ROW_NUMBER.fullmatch(normalized_name) and not name.isdecimal(),
        "free text": _FREE_TEXT.fullmatch(normalized_name),
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def _infer_column_type(cells: Any) -> tuple[Any, str]:
    """Return a column's values converted to the first type that accepts them all, and the name of that type.

    The conversion is the same as for an offered table. If no type fits, the values are unchanged and the name is empty.
    """
    types: tuple[ColumnType, ...] = ("integer", "float", "date", "boolean", "text")
    columns = [Column("value", column_type) for column_type in types]
    if pa.types.is_decimal(cells.type):
        columns[0] = Column("value", "decimal", places=min(max(cells.type.scale, 0), 9))
    for column in columns:
        converted = convert_to_table_terms(
            pa.table({"value": cells}), TableTerms("sample", (column,), GROUP_SIZE_MIN, 1), {}, {}
        )
        if converted.errors:
            continue
        is_code = column.type in ("integer", "float") and has_regex_match(as_text(cells), "^0[0-9]")
        # A column that contains only `F` may mean female rather than false.
        is_letter = (
            column.type == "boolean" and cells.type != pa.bool_() and _count_distinct(converted.table[0]) == 1
        )
        return (as_text(cells), "text") if is_code or is_letter else (converted.table[0], column.type)
    return cells, ""


def _explain_exclusion_as_identifier(name: str, pairs: Any, column_type: str) -> str:
    if not column_type:
        return ""
    distinct = _count_distinct(pairs["value"])
    value_person_pairs = len(pairs.group_by(["value", "person"]).aggregate([]))
    if _is_identifier(name):
        return "an identifier" if value_person_pairs < GROUP_SIZE_MIN * distinct else ""
    if not _is_integer_column(pairs, column_type):
        return ""
    if value_person_pairs > distinct:
        return ""
    lengths = pc.unique(pc.utf8_length(as_text(pairs["value"]))).to_pylist()
    if len(lengths) != 1:
        return ""
    return "an identifier" if lengths[0] >= _ID_DIGITS else ""


def _is_integer_column(pairs: Any, column_type: str) -> bool:
    return pairs["value"].type.scale == 0 if column_type == "decimal" else column_type == "integer"


def _explain_exclusion_by_values(pairs: Any, column_type: str) -> str:
    values = pairs["value"]
    if not len(values):
        return "no values"
    if not column_type:
        return "an unsupported type"
    distinct = _count_distinct(values)
    if column_type == "text":
        is_long = pc.mean(pc.utf8_length(values)).as_py() > _CATEGORY_CHARS_MAX
        is_mostly_unique = distinct > max(LISTED_VALUES_MAX, _count_distinct(pairs["person"]) * 4 // 5)
        return "free text or an identifier" if is_long or is_mostly_unique else ""
    if (column_type, distinct) == ("integer", max(len(values), GROUP_SIZE_MIN)):
        return "a row number" if pc.max(values).as_py() - pc.min(values).as_py() < distinct else ""
    return ""


def _propose_column(proposed: ProposedTable, name: str, pairs: Any, column_type: str) -> None:
    persons_per_value = pairs.group_by("value").aggregate([("person", "count_distinct")])
    places = f", places = {pairs['value'].type.scale}" if column_type == "decimal" else ""
    is_whole = _is_integer_column(pairs, column_type)
    is_key, is_measure = _infer_column_roles(name, column_type, len(persons_per_value), is_whole=is_whole)

    def format_toml_value(extra_fields: str) -> str:
        return (
            f'{{ type = "{column_type}"{extra_fields} }}' if extra_fields else quote_toml_string(column_type)
        )

    if is_measure:
        proposed.measures[name] = format_toml_value(places + _propose_bins(pairs, is_whole=is_whole))
    if is_key:
        proposed.keys[name] = format_toml_value(places)
    # Don't list a column's only value, such as the site's name, because other sites will have a different one.
    if not 1 < len(persons_per_value) <= LISTED_VALUES_MAX:
        return
    values = sorted(persons_per_value["value"].to_pylist())
    is_common = pc.min(persons_per_value["person_count_distinct"]).as_py() >= GROUP_SIZE_MIN
    if column_type == "text" and is_common:
        proposed.keys[name] = f"[{', '.join(map(quote_toml_string, values))}]"
    if not is_whole:
        return
    # Listing the years would cause next year's rows to be rejected.
    if all(int(value) in _YEARS for value in values):
        return
    if is_common:
        codes = f"[{', '.join(map(str, values))}]"
        proposed.keys[name] = format_toml_value(f"{places}, values = {codes}") if places else codes
        return
    proposed.unlisted.append(name)
    # A Table 1 would average unlisted codes instead of counting them. Check that the codes repeat, because in a tiny
    # sample every numeric column has few values.
    is_category = pc.mean(persons_per_value["person_count_distinct"]).as_py() >= GROUP_SIZE_MIN
    if is_category and not _AGE_OR_TIME.fullmatch(_normalize_column_name(name)):
        proposed.measures.pop(name, None)


def _infer_column_roles(name: str, column_type: str, distinct: int, *, is_whole: bool) -> tuple[bool, bool]:
    """Return whether a column should be a key (to group and filter by), and whether it should be a measure (to sum)."""
    if column_type not in ("integer", "decimal", "float"):
        return True, False
    if distinct <= _TWO_VALUES:
        return True, False
    if is_whole and distinct <= LISTED_VALUES_MAX:
        return True, True
    if _is_identifier(name):
        return True, False
    if _AGE_OR_TIME.fullmatch(_normalize_column_name(name)):
        return True, True
    is_code = is_whole and bool(_CODE.fullmatch(_normalize_column_name(name)))
    return is_code, not is_code


def _propose_bins(pairs: Any, *, is_whole: bool) -> str:
    """Propose histogram bins for a numeric column, based on sample data, and return them as a TOML `bins` setting.

    The people with the lowest and highest values are excluded first. The bin edges are round numbers within the range
    of the remaining values. The result is an empty string if the sample doesn't support any bins.
    """
    extremes = pairs.group_by("person").aggregate([("value", "min"), ("value", "max")])
    tail = max(GROUP_SIZE_MIN, len(extremes) // _TAIL_DIVISOR)
    if len(extremes) <= 2 * tail:
        return ""
    low = Decimal(str(extremes["value_min"].sort()[tail].as_py()))
    high = Decimal(str(extremes["value_max"].sort()[-tail - 1].as_py()))
    if not -(10**15) < float(low) < float(high) < 10**15:
        return ""
    min_step = max((high - low) / _BINS, Decimal(1 if is_whole else "1e-9"))
    step = next(
        step for digit in (1, 2, 5, 10) if (step := Decimal(digit).scaleb(min_step.adjusted())) >= min_step
    )
    start = math.ceil(low / step) * step
    end = math.floor(high / step) * step
    return f", bins = {{ from = {start:f}, to = {end:f}, step = {step:f} }}" if start < end else ""
