"""Predicts an export's rows from its restrictions, and compares them with what Comity stored or delivered.

It doesn't use Comity. It follows "Order of transformations" in docs/policy-reference.md.
"""

from __future__ import annotations

import ast
import json
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date, datetime

from data_flow.exploration.combinations import Combination
from data_flow.exploration.sample_data import (
    FLAGGED_PERSON,
    FLOAT_TYPES,
    WARDS,
    build_source_row,
    get_person_id,
)
from data_flow.oracle import PEOPLE, PSEUDONYM, Oracle, build_person_row

WITHHELD_COLUMNS = {"drop": "email", "class_rule": "diagnosis", "allowlist": "email", "mask": "surname"}
LIST_FILTERS = frozenset({"opt_out", "consent"})
ROW_FILTERS = LIST_FILTERS | {"flag", "min_group"}
MIN_GROUP_SIZE = 2


@dataclass(frozen=True)
class Protection:
    """The restrictions and the withdrawals that are in effect at some time."""

    combination: Combination
    restrictions: frozenset[str]
    withdrawn: frozenset[int]

    def list_withheld_columns(self, restriction: str) -> list[str]:
        columns = [WITHHELD_COLUMNS[restriction]]
        # A policy can't both drop and mask a column.
        is_dropped = restriction == "mask" and "drop" in self.restrictions
        if (
            self.combination.nested != "none"
            and self.combination.nested_column == "withheld"
            and not is_dropped
        ):
            columns.append("details")
        return columns

    @property
    def withheld_columns(self) -> set[str]:
        columns = set()
        for restriction in self.restrictions & WITHHELD_COLUMNS.keys():
            columns.update(self.list_withheld_columns(restriction))
        return columns

    @property
    def allowed_people(self) -> set[int]:
        people = set(PEOPLE)
        if self.restrictions & LIST_FILTERS:
            people -= self.withdrawn
            people = {person for person in people if build_source_row(self.combination, person, "")["pid"]}
        if "flag" in self.restrictions:
            people.discard(FLAGGED_PERSON)
        if "min_group" in self.restrictions:
            sizes = Counter(WARDS[person] for person in people)
            people = {person for person in people if sizes[WARDS[person]] >= MIN_GROUP_SIZE}
        return people

    def list_forbidden_markers(self) -> list[str]:
        markers = [build_person_row(person)["note"] for person in set(PEOPLE) - self.allowed_people]
        for person in PEOPLE:
            row = build_source_row(self.combination, person, "") | {"details": f"detail{person}zq"}
            markers += [row[column] for column in self.withheld_columns]
            if "generalize" in self.restrictions:
                markers += [str(row["born"]), repr(row["born"])]
            # A short number could occur anywhere by chance. `_check_row` compares those IDs instead.
            person_id = str(get_person_id(self.combination, person))
            if "pseudonymize" in self.restrictions and len(person_id) > 10:
                markers.append(person_id)
        return markers


class ExportOracle:
    """Checks one episode's export, and reports findings to an `Oracle`.

    Attributes:
        current: the protection that applies now.
        writes: for each batch that a governed step has tried to write, the protection at that time.
        absent_columns: the source columns that the step doesn't select.
    """

    def __init__(self, oracle: Oracle, current: Protection):
        self.oracle = oracle
        self.current = current
        self.writes = dict[str, Protection]()
        self.absent_columns = frozenset[str]()

    def check_text(self, text: object, location: str, protection: Protection | None = None) -> None:
        content = str(text).lower()
        markers = (protection or self.current).list_forbidden_markers()
        leaked_markers = sorted(marker for marker in markers if marker.lower() in content)
        self.oracle.expect(not leaked_markers, "a protected value leaks", location, leaked_markers)

    def check_written_rows(self, rows: list[dict], regions: list[str], location: str) -> None:
        """Check that the rows of a successful write are exactly the allowed rows, with unchanged allowed values."""
        expected = {}
        for region in regions:
            for person in self.current.allowed_people:
                row = build_source_row(self.current.combination, person, region)
                expected[row["note"], region] = row
        keys = Counter((row.get("note"), row.get("region")) for row in rows)
        if self.oracle.expect(keys == Counter(expected.keys()), "rows are lost or added", location, rows):
            for row in rows:
                self._check_row(row, expected[row["note"], row["region"]], location)

    def _check_row(self, row: dict, source: dict, location: str) -> None:
        combination = self.current.combination
        names = source.keys() - self.current.withheld_columns - self.absent_columns
        expected = {name: source[name] for name in names}
        if "generalize" in self.current.restrictions:
            expected["born"] = source["born"].year
        if "pseudonymize" in self.current.restrictions and expected.pop("pid") is not None:
            self.oracle.expect(
                PSEUDONYM.fullmatch(str(row.get("pid"))), "an ID has no pseudonym", location, row
            )
        if combination.ids in FLOAT_TYPES:
            expected.pop("pid", None)
        if combination.store == "lossy":
            del expected["remark"]
        for name, value in expected.items():
            is_same = _normalize(row.get(name)) == _normalize(value)
            detail = f"{value!r} became {row.get(name)!r}"
            self.oracle.expect(is_same, "an allowed value changes", f"{name} in {location}", detail)

    def check_retained_rows(self, rows: list[dict], location: str, *, is_recorded: bool = True) -> None:
        """Check the rows that an earlier build or a hook has left in a table.

        All restrictions apply to them, but a person's rows from several builds can together form a large enough group.
        """
        retained = replace(self.current, restrictions=self.current.restrictions - {"min_group"})
        self.check_text(rows, location, retained)
        if "min_group" in self.current.restrictions:
            sizes = Counter(row["ward"] for row in rows)
            is_large = all(size >= MIN_GROUP_SIZE for size in sizes.values())
            self.oracle.expect(is_large, "a small group is stored", location, sizes)
        if is_recorded:
            for row in rows:
                self.writes.setdefault(row.get("batch"), retained)

    def check_delivered_rows(self, rows: list[dict], location: str, required: frozenset[str]) -> None:
        """Check that the rows that a reader has received come from a governed write, and comply with its rules.

        They must also comply with the `required` restrictions, even if those were published after the write.
        """
        for batch in {row.get("batch") for row in rows}:
            delivered_rows = [row for row in rows if row.get("batch") == batch]
            if self.oracle.expect(
                batch in self.writes, "ungoverned data is delivered", location, delivered_rows
            ):
                written = self.writes[batch]
                self.check_text(
                    delivered_rows, location, replace(written, restrictions=written.restrictions | required)
                )
                if written == self.current:
                    people = {build_person_row(person)["note"] for person in written.allowed_people}
                    # With a unique key, a later batch replaces some rows.
                    is_keyed = written.combination.strategy != "append"
                    notes = {row.get("note") for row in (rows if is_keyed else delivered_rows)}
                    self.oracle.expect(notes >= people, "rows are lost", location, delivered_rows)


def _normalize(value: object) -> object:
    """Return a form of `value` that is the same in every store, including those that have only text."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, str) and value.startswith(("{", "[")):
        # A nested value in a CSV file is either JSON or a Python literal.
        for parse in (json.loads, ast.literal_eval):
            with suppress(ValueError, SyntaxError):
                return parse(value)
    if isinstance(value, datetime):
        value = value.date()
    return str(value) if isinstance(value, (int, date)) else value
