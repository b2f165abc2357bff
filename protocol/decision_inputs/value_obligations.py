"""Parses, merges, and describes the obligations that mask values or filter rows by a list or a flag.

Voters, the linter, and pipeline steps all use this module, so they interpret obligations identically.
`steps/enforcement/masking.py` applies the obligations.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from comity.protocol.bodies.outcome import Obligation, Parameter
from comity.protocol.decision_inputs.column_classes import (
    ClassifiedColumns,
    drop_withheld_columns,
    find_exempt_columns,
)
from comity.protocol.errors import DecodeError
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.name_escaping import escape_column_for_rule, unescape_column_name

FIXED = "fixed"
PSEUDONYM = "pseudonym"
COARSER = "coarser"
REPLACEMENTS: Final = (FIXED, PSEUDONYM, COARSER)
"""The obligations that replace a column's values, from most to least strict."""
REPLACEMENT_LABELS: Final = {FIXED: "masked", PSEUDONYM: "pseudonymized", COARSER: "generalized"}
"""How messages describe a column to which each of those obligations was applied, in the same order."""
WITHOUT_LISTED = "without_listed"
ONLY_LISTED = "only_listed"
WITHOUT_FLAGGED = "without_flagged"
LIST_FILTERS: Final = (WITHOUT_LISTED, ONLY_LISTED)
ROW_FILTERS: Final = (*LIST_FILTERS, WITHOUT_FLAGGED)
VALUE_OBLIGATIONS: Final = (*REPLACEMENTS, *ROW_FILTERS)
OWN = "own"
SHARED = "shared"
GRACE_PERIOD_PARAMETER: Final = "within_days"
"""The parameter of a filter list obligation that sets its grace period. This many days after a change to the list
excludes someone, earlier versions become out of date.
"""
PERIOD_DAYS_MAX: Final = 3_650
"""The longest grace period. A larger number was probably meant as seconds."""
EXAMPLES: Final = {
    FIXED: "fixed(columns=notes), optionally with value=redacted or text=not_x0020_shown",
    PSEUDONYM: "pseudonym(columns=patient_id|case_id), optionally with key=shared",
    COARSER: "coarser(columns=birthday, to=year), or with to=month, first=2, or step=100 instead",
    WITHOUT_LISTED: "without_listed(column=patient_id, list=withdrawals), optionally with within_days=30",
    ONLY_LISTED: "only_listed(column=patient_id, list=consents), optionally with within_days=30",
    WITHOUT_FLAGGED: "without_flagged(class=opt_out)",
}
_COLUMN_PARAMETERS: Final = ("column", "columns", "class")
CLASS_KEYS: Final = "_keys"
"""The parameter that a node uses to pass the keys of a class's columns to its step. The value is the keys in hex, a
space, and the asset. It can't appear in a rule or a record.
"""
Parameters = Mapping[str, Parameter]


@dataclass(frozen=True, slots=True)
class ColumnObligation:
    """One masking or row filter obligation, applied to one column.

    Attributes:
        column: the column name, as spelled in the table.
        option: the name of the parameter that configures the masking or filter, such as `first`, `key`, or `list`.
        value: the value of that parameter, such as 2, `own`, or an asset.
    """

    code: str
    column: str
    option: str = ""
    value: Parameter = ""


def parse_obligation_option(code: str, parameters: Parameters) -> tuple[str, Parameter]:
    """Validate a masking or row filter obligation, and return its option as a `(name, value)` pair.

    The option is the one parameter that configures the transformation, such as `("first", 2)`. Parameters that select
    columns or set a grace period don't count as options. If the obligation has no option, the name and value are empty.

    Raises:
        `DecodeError`: if the parameters are not valid for this type of obligation (`code`).
    """
    selectors = [parameters[name] for name in _COLUMN_PARAMETERS if name in parameters]
    others = [
        (name, value) for name, value in parameters.items() if name not in (*_COLUMN_PARAMETERS, CLASS_KEYS)
    ]
    if get_grace_period_days(code, parameters) is not None:
        others = [pair for pair in others if pair[0] != GRACE_PERIOD_PARAMETER]
    if len(selectors) == 1 and isinstance(selectors[0], str) and all(selectors[0].split("|")):
        match code, others:
            case "pseudonym", []:
                return "key", OWN
            case (("fixed" | "without_flagged"), []):
                return "", ""
            case (
                ("fixed", [("value", _)])
                | ("pseudonym", [("key", "own" | "shared")])
                | ("coarser", [("to", "year" | "month")])
                | (("without_listed" | "only_listed"), [("list", str())])
            ):
                return others[0]
            case "fixed", [("text", text)]:
                return "value", _unescape_mask_text(str(text))
            case "coarser", [(("first" | "step"), int(option_value))] if option_value >= 1:
                return others[0]
            case _:
                pass
    raise DecodeError(f"invalid parameters for {code}; use {EXAMPLES[code]}")


def escape_mask_text(text: str) -> str:
    """Escape a mask's replacement text for use in the `text=` parameter of an obligation.

    The text is escaped like a column name, and a character above U+FFFF is written as a surrogate pair.
    """
    return "".join(
        character
        if character.isascii()
        else f"_x{character.encode('utf-16-be').hex(' ', 2).upper()}_".replace(" ", "__x")
        for character in escape_column_for_rule(text)
    )


def _unescape_mask_text(escaped: str) -> str:
    text = unescape_column_name(escaped)
    if "\0" in text:
        raise DecodeError(
            "in a mask, the `text` of `fixed` must not contain _x0000_ (an escaped NUL), because databases"
            " cannot store NUL characters"
        )
    try:
        return text.encode("utf-16-be", "surrogatepass").decode("utf-16-be")
    except UnicodeDecodeError:
        raise DecodeError(
            "in a mask, the `text` of `fixed` contains an incomplete surrogate pair, so it is not valid"
            " Unicode"
        ) from None


def get_grace_period_days(code: str, parameters: Parameters) -> int | None:
    """Return the `within_days` value of a filter list obligation, or `None` if it has no valid value."""
    days = parameters.get(GRACE_PERIOD_PARAMETER)
    return days if code in LIST_FILTERS and isinstance(days, int) and 0 <= days <= PERIOD_DAYS_MAX else None


def add_class_keys_to_obligation(
    obligation: Obligation, classified: Iterable[ClassifiedColumns], asset: str
) -> Obligation:
    """Extend an obligation that targets a column class, so that it also identifies the columns of that class.

    Columns are identified by short hashes of their names, which are added as the parameter `CLASS_KEYS`. The hashes
    come from `classified`, the permit's list of classified columns. If that list doesn't have a hash for every column
    of the class, the obligation is returned unchanged.
    """
    entries = [entry for entry in classified if entry.column_class == obligation.parameters.get("class")]
    if obligation.code not in VALUE_OBLIGATIONS or not entries:
        return obligation
    if any(entry.every or entry.listing for entry in entries):
        return obligation
    keys = b"".join(sorted({key for entry in entries for key in entry.to_key_set()}))
    return Obligation(obligation.code, {**obligation.parameters, CLASS_KEYS: f"{keys.hex()} {asset}"})


def resolve_obligation_columns(parameters: Parameters, names: Collection[str] = ()) -> list[str]:
    """Return the columns that an obligation applies to, as spelled in the table.

    If the obligation targets a class, return the columns in `names` that have that class.
    """
    if CLASS_KEYS in parameters:
        digits, _, asset = str(parameters[CLASS_KEYS]).partition(" ")
        keys = bytes.fromhex(digits)
        others = set(drop_withheld_columns(names, keys, find_exempt_columns(names, keys, asset)))
        return [name for name in names if name not in others]
    if "column" in parameters:
        return [str(parameters["column"])]
    column_list = str(parameters.get("columns", ""))
    return [unescape_column_name(column) for column in column_list.split("|") if column]


def can_list_column(column: str) -> bool:
    """Check whether a column's escaped name is short enough for the `columns` parameter of an obligation."""
    return len(_escape_listed_column(column)) <= NAME_BYTES_MAX


def _escape_listed_column(column: str) -> str:
    return escape_column_for_rule(column).replace("|", "_x007C_")


def expand_class_to_columns(parameters: Parameters, columns: Iterable[str]) -> Iterator[dict[str, Parameter]]:
    """Rewrite an obligation that targets a column class so that it lists the given `columns` by name instead.

    A parameter has a size limit, so the names may have to be split across several obligations. Yield the parameters of
    each one, using as few obligations as possible.
    """
    others = {
        name: value for name, value in parameters.items() if name not in (*_COLUMN_PARAMETERS, CLASS_KEYS)
    }
    lists = [""]
    for column in columns:
        name = _escape_listed_column(column)
        if not can_list_column(column):
            # The name is too long to list, so keep the class. No step can satisfy an obligation that still targets a
            # class.
            yield dict(parameters)
        elif len(lists[-1]) + len(name) < NAME_BYTES_MAX:
            lists[-1] += f"|{name}"
        else:
            lists.append(f"|{name}")
    yield from ({**others, "columns": names[1:]} for names in lists if names)


def build_column_obligations(
    obligations: Iterable[tuple[str, Parameters]], names: Collection[str] = ()
) -> list[ColumnObligation]:
    """Convert obligations to `ColumnObligation` objects, each of which applies to a single column.

    The row filters come first in the result. The masking obligations follow, merged so that each column has at most
    one. Column names are compared case-insensitively.

    Args:
        names: the columns to search when an obligation targets a class.

    Raises:
        `DecodeError`: if an obligation has invalid parameters, if it targets a class whose columns are unknown, or if
            two masking obligations are incompatible.
    """
    row_filters: dict[ColumnObligation, None] = {}
    replacements: dict[str, list[ColumnObligation]] = {}
    for code, parameters in (obligation for obligation in obligations if obligation[0] in VALUE_OBLIGATIONS):
        option, option_value = parse_obligation_option(code, parameters)
        if "class" in parameters and CLASS_KEYS not in parameters:
            raise DecodeError(
                f"{code} applies to the class {parameters['class']}, but the columns with that class are"
                " unknown. List the asset's columns in the policy or the asset definition, and assign this"
                " class to at least one. If the coalition uses a protocol edition older than the third,"
                " also run `comity coalition upgrade`"
            )
        for column_obligation in (
            ColumnObligation(code, column, option, option_value)
            for column in resolve_obligation_columns(parameters, names)
        ):
            if code in ROW_FILTERS:
                row_filters[column_obligation] = None
            else:
                replacements.setdefault(column_obligation.column.casefold(), []).append(column_obligation)
    return [*row_filters, *map(_merge_to_strictest, replacements.values())]


def _merge_to_strictest(column_obligations: list[ColumnObligation]) -> ColumnObligation:
    """Merge the masking obligations for one column into a single obligation that satisfies all of them.

    A fixed replacement value (`fixed`) takes precedence over `pseudonym`, which takes precedence over generalization
    (`coarser`). Conflicts between obligations of the same type are resolved as follows:

    - Different fixed values clear the column.
    - Different date precisions resolve to the year.
    - Different prefix lengths resolve to the shortest.
    - Different rounding steps resolve to their least common multiple.

    Raises:
        `DecodeError`: if the obligations use different pseudonym keys or different kinds of generalization.
    """
    code = min((column_obligation.code for column_obligation in column_obligations), key=REPLACEMENTS.index)
    first, *others = (
        column_obligation for column_obligation in column_obligations if column_obligation.code == code
    )
    if all(
        (column_obligation.option, column_obligation.value) == (first.option, first.value)
        for column_obligation in others
    ):
        return first
    if code == FIXED:
        return ColumnObligation(FIXED, first.column)
    if code == PSEUDONYM or any(column_obligation.option != first.option for column_obligation in others):
        raise DecodeError(f"two rules require incompatible {code} settings for the column {first.column!r}")
    if first.option == "to":
        return replace(first, value="year")
    numbers = [int(column_obligation.value) for column_obligation in (first, *others)]
    return replace(first, value=min(numbers) if first.option == "first" else math.lcm(*numbers))


def describe_value_obligation(code: str, parameters: Parameters) -> str:
    """Describe a masking or row filter obligation in English, or return an empty string if it is invalid."""
    try:
        option, option_value = parse_obligation_option(code, parameters)
    except DecodeError:
        return ""
    column_list = (
        ", ".join(resolve_obligation_columns(parameters)) or f"columns with the class {parameters['class']}"
    )
    days = get_grace_period_days(code, parameters)
    plural = "" if days == 1 else "s"
    period = "" if days is None else f", with withdrawals taking effect within {days} day{plural}"
    key = ", using the shared key" if option_value == SHARED else ""
    return {
        FIXED: f"replace {column_list} with {option_value}"
        if option
        else f"clear all values in {column_list}",
        PSEUDONYM: f"replace {column_list} with a purpose-specific pseudonym{key}",
        COARSER: {
            "to": f"generalize {column_list} to the {option_value}",
            "first": f"truncate {column_list} to {option_value} character{'' if option_value == 1 else 's'}",
            "step": f"round {column_list} down to a multiple of {option_value}",
        }.get(option, ""),
        WITHOUT_LISTED: (
            f"drop rows where the value in {column_list} is missing or appears in the list {option_value}{period}"
        ),
        ONLY_LISTED: f"drop rows where the value in {column_list} does not appear in the list {option_value}{period}",
        WITHOUT_FLAGGED: f"drop rows that are flagged in {column_list}",
    }[code]
