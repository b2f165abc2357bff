"""Lints `min_group_rows` and `min_count` obligations, and finds the assets that each obligation applies to.

`min_group_rows` sets a minimum number of rows per group, which can differ from the number of people in two cases:

- One person can have many rows. The obligation then needs `distinct`, set to the column that identifies people.
- In a table of counts, one row can represent one person or thousands. The right obligation there is `min_count`, which
  checks the number in each row.

To detect these cases, the lint guesses which columns identify people or contain counts.

Spec: docs/spec/policy.md sections 6.4 and 7.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final
from unicodedata import combining, normalize

from comity.attestation.policy.nesting_guard import LineIndex, LintProblem
from comity.attestation.policy.rules import ParsedRule, ParsedRules, parse_rules
from comity.attestation.policy.satisfiability import RequestAssumptions, is_satisfiable_in_state
from comity.attestation.policy.vocabulary import PolicyNames
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from comity.protocol.bodies.outcome import Obligation, Parameter
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    VALUE_OBLIGATIONS,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import (
    escape_column_for_rule,
    escape_column_name,
    unescape_column_name,
)

LintMessage = tuple[str, str, str]
"""A lint message, as a tuple of code, message, and hint."""

MIN_COUNT: Final = "min_count"
MIN_GROUP_ROWS: Final = "min_group_rows"
COUNT_OBLIGATIONS: Final = (MIN_COUNT, MIN_GROUP_ROWS)
"""The obligations about groups and counts. The other obligations that this version supports are in
`protocol/decision_inputs/value_obligations.py`.
"""

_WORD_PATTERN: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[^\W\d_A-Za-z]+")
_COUNT_WORDS: Final = frozenset(
    {
        "aantal",
        "antal",
        "antall",
        "anzahl",
        "cnt",
        "count",
        "counts",
        "effectif",
        "effectifs",
        "headcount",
        "liczba",
    }
)
"""Words that mark a column as a count, wherever they appear in its name."""
_STANDALONE_COUNT_NAMES: Final = frozenset({"freq", "frequency", "len", "n", "size", "total", "totals"})
"""Names that mean a count only when they are the whole column name. pandas and Polars use such names."""
_COUNT_PREFIXES: Final = frozenset({"n", "nb", "no", "nombre", "nr", "num", "number", "numero"})
"""Words that indicate a count when they come first, as in `n_visits`. At the end, as in `visit_no`, they indicate an
identifier.
"""
_QUALIFIERS: Final = frozenset(
    {"all", "distinct", "f", "gesamt", "m", "sum", "total", "totals", "unique", "w"}
)
"""Words that may follow the counted noun, as in `patients_total`."""
_COUNTED_NOUNS: Final = re.compile(
    "admissions|births|cases|children|clients|customers|deaths|discharges|donors|employees|encounters|episodes|females"
    "|households|individuals|inhabitants|males|members|men|participants|(in|out)?patients|people|persons|respondents"
    "|stays|students|subjects|users|visitors|visits|women"
    "|.*(aufnahmen|aufenthalte|faelle|falle|patienten|personen|fallzahl|fallzahlen)|frauen|manner|maenner|kinder"
    "|cas|deces|naissances|personnes|sejours|casos|pacientes|personas|pessoas|casi|pazienti|persone|ricoveri"
    "|opnames|patienter|pasienter|.*(人数|件数|患者数)"
)
"""Nouns, without accents, that say what a column counts when they end its name."""
_PERSON_ID: Final = re.compile(
    "(.* )?(citizen|client|customer|donor|employee|individual|member|participant|pat|patient(en)?|person(en)?"
    "|respondent|student|subject|user) ?(id|key|no|nr|number|nummer|uuid)|mrn|patient|person|pid|ssn|subject|u?subjid"
)
"""Matches the words in the name of a column that identifies the person whom a row is about."""
_PERSON_CLASSES: Final = ("subject", "person", "identifier", "direct_identifier")
"""The usual classes of a column that identifies a person, most likely first."""
_COUNT_CLASSES: Final = frozenset({"count", "counts"})
_NUMERIC: Final = re.compile(r"int|num|dec|float|double|real|long|short", re.IGNORECASE)


def split_column_name(column: str) -> list[str]:
    """Split a column name into lowercase words without accents."""
    plain = "".join(letter for letter in normalize("NFKD", column) if not combining(letter))
    return [word.lower() for word in _WORD_PATTERN.findall(plain)]


def looks_like_count(column: str, declared: str = "") -> bool:
    """Guess from a column's name and type whether its values are counts of people or other things.

    Args:
        declared: the column's data type or its class in a policy, or an empty string if neither is known.
    """
    if declared in _COUNT_CLASSES:
        return True
    words = split_column_name(column)
    if not words or (declared and _NUMERIC.search(declared) is None):
        return False
    if not _COUNT_WORDS.isdisjoint(words) or (len(words) == 1 and words[0] in _STANDALONE_COUNT_NAMES):
        return True
    while len(words) > 1 and words[-1] in _QUALIFIERS:
        words.pop()
    if _COUNTED_NOUNS.fullmatch(words[-1]) or words == ["n"]:
        return True
    return len(words) > 1 and words[0] in _COUNT_PREFIXES and words[-1].endswith("s")


def is_count_column(column: ColumnClass) -> bool:
    """Check whether a column in a policy probably contains counts, based on its name or the class `count`."""
    declared = column.column_class if column.column_class in _COUNT_CLASSES else ""
    return looks_like_count(column.name, declared)


def get_min_count_columns(obligations: Iterable[Obligation]) -> frozenset[str]:
    """Return the columns that the `min_count` obligations check, with names escaped as in policy entries."""
    return frozenset(
        _get_obligation_column(obligation) for obligation in obligations if obligation.code == MIN_COUNT
    )


def _get_obligation_column(obligation: Obligation, parameter: str = "column") -> str:
    """Return the column name in one of an obligation's parameters, escaped as in policy entries.

    The conversion is needed because Cedar rules escape more characters than policy entries do.
    """
    return escape_column_name(unescape_column_name(str(obligation.parameters.get(parameter, ""))))


def _get_grouping_columns(obligation: Obligation) -> list[str]:
    """Return the columns by which an obligation groups rows, with names escaped as in policy entries.

    They come from the obligation's `column` or `columns` parameter.
    """
    if "column" in obligation.parameters:
        return [_get_obligation_column(obligation)]
    return list(map(escape_column_name, resolve_obligation_columns(obligation.parameters)))


def lint_unchecked_count(
    obligation: Obligation, count_columns: Iterable[str], checked_columns: Collection[str]
) -> LintMessage | None:
    """Return a lint message if a table has a count column that no rule checks, or else `None`.

    A row in such a table could represent only a few people.

    Args:
        count_columns: the table's columns that look like counts.
        checked_columns: the columns that `min_count` checks, as returned by `get_min_count_columns`.
    """
    column = next(
        (name for name in count_columns if name.casefold() not in map(str.casefold, checked_columns)), None
    )
    least = obligation.parameters.get("rows" if obligation.code == MIN_GROUP_ROWS else "least")
    if column is None or obligation.code not in COUNT_OBLIGATIONS or "distinct" in obligation.parameters:
        return None
    text = f"the column {unescape_column_name(column)} looks like a count"
    hint = f"min_count(column={escape_column_for_rule(column)}, least={least})"
    if obligation.code == MIN_COUNT:
        return "count_not_compared", f"{text}, but no rule checks it. Add {hint}", hint
    message = f"{text}, but min_group_rows counts table rows. To check the count in each row, use {hint}"
    return "rows_counted", message, hint


def _list_person_columns(table_obligations: Sequence[Obligation], columns: Mapping[str, str]) -> list[str]:
    """Return the columns that appear to identify people, in order of preference. A column can appear repeatedly."""
    names = [name for name, kind in columns.items() if kind == _PERSON_CLASSES[0]]
    for obligation in table_obligations:
        if obligation.code in LIST_FILTERS:
            names.extend(resolve_obligation_columns(obligation.parameters))
    for name in columns:
        words = split_column_name(unescape_column_name(name))
        if _PERSON_ID.fullmatch(" ".join(words)):
            names.append(name)
    for person_class in _PERSON_CLASSES:
        names.extend(name for name, kind in columns.items() if kind == person_class)
    return names


def lint_uncounted_persons(
    obligation: Obligation, table_obligations: Sequence[Obligation], columns: Mapping[str, str]
) -> LintMessage | None:
    """Return a lint message if a minimum group size counts rows instead of distinct people, or else `None`.

    The minimum comes from a `min_group_rows` obligation. The message is returned if a column of the table appears to
    identify people, and no obligation counts distinct values for the same groups.

    Args:
        table_obligations: all obligations on the table. If one of them applies a filter list to a column, that column
            is assumed to identify people.
        columns: the table's known columns, each with its class or an empty string.
    """
    group = set(_get_grouping_columns(obligation))
    distinct_groupings = (
        set(_get_grouping_columns(other)) for other in table_obligations if "distinct" in other.parameters
    )
    if obligation.code != MIN_GROUP_ROWS or not group or group in distinct_groupings:
        return None
    names = _list_person_columns(table_obligations, columns)
    name = next(
        (name for name in map(unescape_column_name, names) if escape_column_name(name) not in group), None
    )
    if name is None:
        return None
    columns_parameter = obligation.parameters.get("columns")
    grouping_parameter = (
        f"columns={columns_parameter}"
        if columns_parameter
        else f"column={escape_column_for_rule(_get_obligation_column(obligation))}"
    )
    parameters = f"{grouping_parameter}, rows={obligation.parameters['rows']}"
    hint = f"min_group_rows({parameters}, distinct={escape_column_for_rule(name)})"
    text = (
        f"the column {name} appears to identify individuals, but min_group_rows counts rows, so a group"
        " could be a single person"
    )
    return "persons_not_counted", f"{text}. To count individuals, use {hint}", hint


@dataclass(frozen=True, slots=True)
class RuleObligation:
    """An obligation that a rule imposes on the assets of one policy entry.

    Attributes:
        entry: the entry's position and the entry itself, or `None` if no entries are known.
        obligation: the obligation. If the rule or the entry specifies a column to group rows by, the obligation
            includes that column.
    """

    parsed_rule: ParsedRule
    obligation: Obligation
    entry: tuple[int, AssetRule] | None = None


def list_rule_obligations(text: str, names: PolicyNames) -> tuple[RuleObligation, ...]:
    """Parse a policy's rules and return each obligation once per policy entry that it can apply to.

    The result is empty if the rules have errors.
    """
    parsed_rules = parse_rules(text)
    return () if parsed_rules.problems else tuple(iter_rule_obligations(parsed_rules.rules, names))


def iter_rule_obligations(parsed_rules: Iterable[ParsedRule], names: PolicyNames) -> Iterator[RuleObligation]:
    """Yield each obligation of the valid `parsed_rules` once per policy entry that it can apply to."""
    premises = RequestAssumptions("materialize", names=names)
    for rule in parsed_rules:
        for obligation in rule.rule.effects.obliges:
            if names.assets is None:
                yield RuleObligation(rule, obligation)
                continue
            for position, (entry, state) in enumerate(
                zip(names.assets, premises.initial_states[1:], strict=True)
            ):
                if is_satisfiable_in_state(state, premises, rule.policy):
                    yield RuleObligation(
                        rule, _with_default_group_column(obligation, entry.rows_by), (position, entry)
                    )


def _with_default_group_column(obligation: Obligation, rows_by: str) -> Obligation:
    if obligation.code != MIN_GROUP_ROWS or _get_grouping_columns(obligation) or not rows_by:
        return obligation
    return Obligation(code=obligation.code, parameters={**obligation.parameters, "column": rows_by})


def lint_count_obligations(parsed_rules: ParsedRules, names: PolicyNames) -> Iterator[LintProblem]:
    """Yield warnings about minimum group sizes (`min_group_rows` and `min_count`) that are probably mistakes.

    An obligation gets a warning in any of these cases:

    - It would refuse every output.
    - It can't be met.
    - It counts rows in a table that is already aggregated into counts.

    Each rule gets at most one warning of each kind. The warning refers to the first affected policy entry.
    """
    rule_obligations = [
        rule_obligation
        for rule_obligation in iter_rule_obligations(parsed_rules.rules, names)
        if rule_obligation.entry is not None
    ]
    by_entry: defaultdict[int, list[Obligation]] = defaultdict(list)
    for rule_obligation in rule_obligations:
        by_entry[rule_obligation.entry[0] if rule_obligation.entry else -1].append(rule_obligation.obligation)
    for problem in iter_unique_problems(
        rule_obligations,
        lambda rule_obligation: _lint_count_obligation(rule_obligation, by_entry),
        parsed_rules.positions,
    ):
        yield replace(problem, severity="warning")


def iter_unique_problems(
    rule_obligations: Iterable[RuleObligation],
    lint_obligation: Callable[[RuleObligation], Iterable[LintMessage]],
    positions: LineIndex,
) -> Iterator[LintProblem]:
    """Lint each obligation, and yield the problems as errors located at the rule's `@obliges` annotation.

    If a rule has several problems with the same problem code, only the first is yielded.
    """
    reported: set[tuple[str, str]] = set()
    for rule_obligation in rule_obligations:
        for code, message, hint in lint_obligation(rule_obligation):
            if (rule_obligation.parsed_rule.rule.id, code) not in reported:
                reported.add((rule_obligation.parsed_rule.rule.id, code))
                annotations = {
                    a.name.text: a.value or a.name for a in rule_obligation.parsed_rule.statement.annotations
                }
                yield positions.build_problem(annotations["obliges"].offset, code, message, hint)


def _lint_count_obligation(
    rule_obligation: RuleObligation, by_entry: Mapping[int, Sequence[Obligation]]
) -> Iterator[LintMessage]:
    if rule_obligation.entry is None or rule_obligation.obligation.code in VALUE_OBLIGATIONS:
        return
    position, entry = rule_obligation.entry
    parameters = rule_obligation.obligation.parameters
    listed = {column.name for column in entry.columns}
    grouping = _get_grouping_columns(rule_obligation.obligation)
    if rule_obligation.obligation.code == MIN_GROUP_ROWS and not grouping:
        description = (
            f"`{entry.pattern}` does not specify a column to group rows by, so this rule refuses every step"
            " that writes it"
        )
        hint = (
            f"set rows_by in the policy file, or use min_group_rows(column=COLUMN, rows={parameters['rows']})"
        )
        yield "rows_by_unset", description, hint
    for name in (*grouping, _get_obligation_column(rule_obligation.obligation, "distinct")):
        if not name or not listed or name.casefold() in map(str.casefold, listed):
            continue
        description = (
            f"`{entry.pattern}` does not list the column `{name}`, and a step is refused if its table has no"
            " such column"
        )
        yield "unknown_column", description, " | ".join(sorted(listed)[:8])
        if rule_obligation.obligation.code == MIN_COUNT:
            return
    count_columns = (column.name for column in entry.columns if is_count_column(column))
    table_obligations = by_entry[position]
    classes = {c.name: c.column_class for c in entry.list_column_classes() if "*" not in c.name}
    messages = (
        lint_unchecked_count(
            rule_obligation.obligation, count_columns, get_min_count_columns(table_obligations)
        ),
        lint_uncounted_persons(rule_obligation.obligation, table_obligations, classes),
    )
    for code, message, hint in filter(None, messages):
        yield code, f"`{entry.pattern}`: {message}", hint


def is_valid_min_count(parameters: Mapping[str, Parameter]) -> bool:
    """Check whether a `min_count` obligation has the parameters that a step needs in order to apply it.

    This check is separate from voting, which accepts a `min_count` obligation with any parameters.
    """
    if set(parameters) != {"column", "least"}:
        return False
    column = parameters["column"]
    least = parameters["least"]
    return isinstance(column, str) and isinstance(least, int) and least >= 1
