"""The keys of `policy.toml` and `taxonomy.toml`: their types, defaults and limits, and the hints for wrong values.

The manual's reference is made from these docstrings.
"""

from __future__ import annotations

from datetime import date
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from comity.protocol.bodies.governance import (
    ColumnClass,
)
from comity.protocol.deciding.execution_modes import WAYS, Way
from comity.protocol.deciding.value_obligations import PERIOD_DAYS_MAX
from comity.protocol.limits import (
    COLUMN_CHARS_MAX,
    COLUMNS_MAX,
    INT_MAX,
    MEMBERS_MAX,
    RECOGNITIONS_MAX,
    TERMS_MAX,
)
from comity.protocol.pooling.terms import (
    LEAST_GROUP,
    QUESTIONS_PER_DAY,
    TABLES_MAX,
    VALUES_MAX,
    LeastGroup,
    PerDay,
)
from comity.protocol.writing.identifiers import (
    ClassName,
    Code,
    MemberId,
    PartsPerMillion,
    Recipient,
    ShortText,
)
from comity.protocol.writing.spelling import column_spelled

_Column: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=COLUMN_CHARS_MAX)]
"""A column's name as the table has it."""
_Columns: TypeAlias = Annotated[tuple[_Column, ...], msgspec.Meta(max_length=COLUMNS_MAX)]
ByClass: TypeAlias = dict[Code, tuple[_Column, ...]]


class ClassEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A class of authority: `[[classes]]` in `taxonomy.toml`.

    Attributes:
        name: The name that credentials carry, and that rules write as `AuthorityClass::"NAME"`.
        weight: The weight of an intent of this class, in parts per million.
        issuers: The members that may issue credentials of this class. By default all may.
        within: A wider class. Rules that name the wider class apply to this one, too.
    """

    name: ClassName
    weight: PartsPerMillion
    issuers: tuple[MemberId, ...] = ()
    within: ClassName | None = None


class TaxonomyFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    classes: Annotated[tuple[ClassEntry, ...], msgspec.Meta(min_length=1, max_length=256)]


class _ColumnEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: _Column
    column_class: Code


_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=INT_MAX)]


class Coarseness(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    first: _Count | None = None
    step: _Count | None = None


class ListEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    list: str
    within_days: Annotated[int, msgspec.Meta(ge=0, le=PERIOD_DAYS_MAX)] | None = None


class GroupEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    by: _Column | Annotated[tuple[_Column, ...], msgspec.Meta(min_length=1)]
    size: _Count
    distinct: str = ""


class AssetEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Governed assets: `[[assets]]` in `policy.toml`.

    Attributes:
        pattern: The assets, such as `*/patients` or `clinic.example/exports/**`. The first entry that matches applies.
        data_class: Their class, which rules write as `DataClass::"NAME"`.
        keep: The columns that may leave, in any letter case, as in `["ward", "days"]`. The asset has no other column,
            except those of `keep_personal`, `mask`, `pseudonymize` and `generalize`. `["*"]` lets any column leave
            that is not personal.
        keep_personal: Personal columns that may leave as they are. The record gives them the class `personal`.
        plain: Kept columns that are not personal, whichever name, source or values they have.
        withhold: Columns that somebody has decided not to keep. `comity policy review` does not ask about them again.
        harmless: Single addresses or numbers that kept text may have, as in `["help@shop.example"]`. Steps read them
            from this file, and they are never published.
        own_writes: Calls by which the asset's code may write or upload data itself, as in `["to_csv"]`, or the key
            of its IO manager. Steps read them from this file, and then do not warn of them.
        rows_by: The column by which `min_group_rows` groups the rows, if the rule names none.
        unbound: Whether all members (`true`) or nobody (`false`) may read versions without a content hash. By
            default only their writer may. `true` also lets a `comity.Table` have `digest=False`.
        columns: All columns, in their order, each with its class. If the asset's definition declares no columns, no
            other column is written. A column that only the definition declares has the empty class. Use `keep` for
            an export.
        column_classes: Classes for some columns, as in `{ personal = ["email", "*phone"] }`. Other columns are
            written. `plain` removes names that the entry gets from `[column_classes.DATA_CLASS]`.
        drop: Columns to leave out, as in `["ssn", "*phone"]`. Here and in the next six keys, `"class:personal"` stands
            for all columns of a class.
        mask: Columns with the text or integer that replaces their values, as in `{ email = "hidden" }`. A list of
            columns gets nulls.
        pseudonymize: Columns, as in `["patient_id"]`, or with their key: `{ patient_id = "shared" }`.
        generalize: Columns with `"year"`, `"month"`, `{ first = 2 }` or `{ step = 10 }`.
        without_listed: A column with the list whose people are left out, as in `{ patient_id = "withdrawals" }`, or
            with `{ list = "withdrawals", within_days = 30 }`.
        only_listed: Likewise, with the list whose people stay.
        without_flagged: Columns whose marked rows are left out.
        min_group: The least size of a group, as in `{ by = ["ward", "sex"], size = 5 }`. With
            `distinct = "patient_id"` it counts persons.
        min_count: Columns of counts, each with its least value, as in `{ persons = 5 }`.
    """

    pattern: str
    data_class: ClassName
    keep: _Columns | None = None
    keep_personal: _Columns = ()
    plain: _Columns = ()
    withhold: _Columns = ()
    harmless: tuple[str, ...] = ()
    own_writes: tuple[str, ...] = ()
    rows_by: ShortText = ""
    unbound: bool | None = None
    columns: dict[_Column, Code] | tuple[_ColumnEntry, ...] = ()
    column_classes: ByClass = {}
    drop: tuple[_Column, ...] = ()
    mask: dict[_Column, str | int] | tuple[_Column, ...] = ()
    pseudonymize: dict[_Column, str] | tuple[_Column, ...] = ()
    generalize: dict[_Column, str | Coarseness] = {}
    without_listed: dict[_Column, str | ListEntry] = {}
    only_listed: dict[_Column, str | ListEntry] = {}
    without_flagged: tuple[_Column, ...] = ()
    min_group: GroupEntry | None = None
    min_count: dict[_Column, _Count] = {}

    def classed(self) -> tuple[ColumnClass, ...]:
        if isinstance(self.columns, dict):
            return tuple(ColumnClass(column_spelled(name), kind) for name, kind in self.columns.items())
        return tuple(ColumnClass(column_spelled(column.name), column.column_class) for column in self.columns)


class PurposeEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A purpose: `[[purposes]]` in `policy.toml`.

    Attributes:
        name: The name that steps give, and that rules read as `context.purpose`.
        columns: The columns that the purpose needs. `resource.named` is true for them.
        ways: The execution modes that serve it: `dry_run`, `sampled`, `isolated`, `staged`. The default is `staged`.
    """

    name: Code
    columns: tuple[_Column, ...] = ()
    ways: tuple[Way, ...] = ()


class ReleaseEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Data that partners may get copies of: `[[releases]]` in `policy.toml`.

    Attributes:
        data_class: The class of the data, with the classes within it.
        recipients: The members that may get copies, or `["*"]` for all.
        approvals: The classes of authority that have to approve first.
        each_version: Whether people of the writer's organization approve each version before it is copied. It needs
            `approvals`, and the data have to be in Comity's store of files.
    """

    data_class: ClassName
    recipients: Annotated[tuple[Recipient, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    approvals: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=TERMS_MAX)] = ()
    each_version: bool = False


class RecognitionEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A coalition whose quorum may vouch for data: `[[recognises]]` in `policy.toml`.

    Attributes:
        roots: The path of its roots file, relative to this file. `comity coalition roots` writes it.
        classes: Your name for each of its data classes and column classes, as in `{ regional = "shared" }`. Data with
            another class are refused.
        tier: The highest trust tier that rules see for its data in the carrier's step. The default is 0. Later steps
            see the tier of the carrier's step, as with any input.
        until: The day on which the recognition ends, at 00:00 UTC. By default it lasts until you remove the entry.
    """

    roots: Annotated[str, msgspec.Meta(min_length=1, max_length=1_024)]
    classes: Annotated[dict[ClassName, ClassName], msgspec.Meta(min_length=1, max_length=1_024)]
    tier: Annotated[int, msgspec.Meta(ge=0, le=3)] = 0
    until: date | None = None


_Places: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=9)]
_Values: TypeAlias = Annotated[tuple[Any, ...], msgspec.Meta(min_length=1, max_length=VALUES_MAX)]


class KeyEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    type: str
    places: _Places | None = None
    values: _Values = ()


class MeasureEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    type: str
    places: _Places | None = None
    bins: tuple[int | float, ...] | dict[str, int | float] = ()
    edges: tuple[int | float, ...] = ()


class TableEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A table that sites may offer for pooled queries: `[[tables]]` in `policy.toml`.

    Attributes:
        name: The name that questions write after `FROM`.
        person: The column that identifies a person. Without it, each row counts as a person.
        keys: The columns to group and filter by, each with its type or all its values, as in
            `{ ward = "text", sex = ["female", "male"] }`. The types are `text`, `integer`, `float`, `date`, `boolean`
            and `{ type = "decimal", places = 2 }`.
        measures: The columns to sum, as in `{ days = "integer" }`. A median needs bins:
            `{ type = "integer", bins = [0, 10, 100] }`, or `bins = { from = 0, to = 100, step = 5 }`. With
            `edges = [25, 30]`, questions may compare the measure with these values, as in `bmi >= 30`. A measure has
            at most 8 edges, and they need the sixth edition.
        least_group: The fewest persons behind a figure that leaves a site. The default and the minimum is 5.
        askers: The members that may ask. By default all may.
        approval: The class of authority that approves each answer at its site.
        zeros: Whether an answer may show that a group is empty.
        questions_per_day: The questions of one member that a site answers in a day. The default is 500.
    """

    name: Code
    person: _Column | None = None
    keys: dict[_Column, str | _Values | KeyEntry] = {}
    measures: dict[_Column, str | MeasureEntry] = {}
    least_group: LeastGroup = LEAST_GROUP
    askers: Annotated[tuple[MemberId, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)] = ()
    approval: ClassName | None = None
    zeros: bool = False
    questions_per_day: PerDay = QUESTIONS_PER_DAY


class PolicyFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A policy: the top level of `policy.toml`.

    Attributes:
        rules: The path of the Cedar file, relative to this file. Without it, all steps are permitted, and `outgoing`
            assets lose their `personal` columns.
        name: The name of the policy. The default is `main`.
        assets: The governed assets, as `[[assets]]`.
        closed: The data classes whose assets store nothing until their entry has `keep`, with the classes within
            them, as in `["outgoing"]`. Write it above the first line in square brackets.
        column_classes: Classes for the columns of all entries. Write `[column_classes]`, and below it lists such as
            `personal = ["*email"]`. Lists below `[column_classes.outgoing]` count for that data class, and for the
            classes within it.
        harmless: As `harmless` of an entry, for all exports.
        purposes: The purposes of steps, as `[[purposes]]`. Without `rules`, the default is `operations`, or
            `research` if the policy has only tables.
        observers: The members whose failed checks count against assets of others.
        weight_min: The weight that an intent must reach, in parts per million.
        observation_weight: The weight that is added for each other member that found the intent or its inputs good.
        sentences: A sentence for people for each rule, by its `@id`. It is shown as the reason of a decision.
        releases: The data that partners may get copies of, as `[[releases]]`. Without any, the policy limits no copies.
        sealed: The data classes whose versions are encrypted, with the classes within them.
        recognises: The coalitions whose vouchers count, as `[[recognises]]`.
        tables: The tables for pooled queries, as `[[tables]]`. Their answers have the data class `answers`, and
            pooled results `pooled`, unless an entry matches `*/_answers/**` or `*/_pooled/**`.
    """

    rules: Annotated[str, msgspec.Meta(min_length=1, max_length=1_024)] = ""
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=255)] = "main"
    assets: tuple[AssetEntry, ...] = ()
    closed: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=256)] = ()
    column_classes: dict[ClassName, ByClass | _Columns] = {}
    harmless: tuple[str, ...] = ()
    purposes: tuple[PurposeEntry, ...] = ()
    observers: tuple[MemberId, ...] = ()
    weight_min: PartsPerMillion = 0
    observation_weight: PartsPerMillion = 0
    sentences: dict[str, ShortText] = {}
    releases: Annotated[tuple[ReleaseEntry, ...], msgspec.Meta(max_length=256)] = ()
    sealed: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=256)] = ()
    recognises: Annotated[tuple[RecognitionEntry, ...], msgspec.Meta(max_length=RECOGNITIONS_MAX)] = ()
    tables: Annotated[tuple[TableEntry, ...], msgspec.Meta(max_length=TABLES_MAX)] = ()


WANTED: Final = {
    "approvals": "a list of at most 32 authority classes",
    "assets": "an array of [[assets]] tables",
    "classes": "an array of 1 to 256 [[classes]] tables",
    "column_class": (
        "a name consisting of lowercase letters, digits, and underscores, such as quasi_identifier"
    ),
    "column_classes": (
        'a set of lists such as personal = ["email"], either in an asset entry or under [column_classes]'
    ),
    "columns": (
        "a table that maps columns to classes (for an asset), or a list of column names (for a purpose)"
    ),
    "data_class": "a lowercase class name, such as health/released",
    "each_version": "true or false",
    "issuers": "a list of member domains",
    "name": "a lowercase name (purpose and table names may contain only letters, digits, and underscores)",
    "observers": "a list of member domains",
    "pattern": (
        "an asset ID or a pattern such as */released or clinic-north.example/** (a * must be an entire path"
        " segment)"
    ),
    "purposes": "an array of [[purposes]] tables",
    "recipients": 'a list of member domains such as ["clinic-north.example"], or ["*"] for all members',
    "releases": "an array of at most 256 [[releases]] tables",
    "sealed": 'a list of data classes such as ["health"], placed before the first table header',
    "sentences": "a table that maps each rule's @id to a sentence of at most 255 characters",
    "rows_by": "a column name of at most 255 characters",
    "rules": "the path to a Cedar file, relative to this file",
    "unbound": "true or false",
    "ways": f"a list of execution modes ({', '.join(WAYS)})",
    "weight": "an integer from 0 to 1000000 (parts per million)",
    "observation_weight": "an integer from 0 to 1000000 (parts per million)",
    "weight_min": "an integer from 0 to 1000000 (parts per million)",
    "within": "the name of a parent class",
}
WANTED_OF_POLICY: Final = {
    "closed": 'a list of data classes such as ["outgoing"], placed before the first table header',
    **dict.fromkeys(
        ("keep", "keep_personal", "plain", "withhold"), 'a list of columns, such as ["ward", "days"]'
    ),
    "harmless": 'a list of strings, such as ["help@shop.example"]',
    "own_writes": 'a list of function or method names, such as ["to_csv"]',
    "drop": 'a list of columns, such as ["ssn"]',
    "mask": (
        "a list of columns, or a table that maps columns to a replacement string or integer, such as {"
        ' email = "hidden" }'
    ),
    "pseudonymize": 'a list of columns, such as ["patient_id"]',
    "generalize": 'a table such as { born = "year", zip = { first = 2 }, age = { step = 10 } }',
    "without_listed": 'a table that maps a column to a list asset, such as { patient_id = "withdrawals" }',
    "only_listed": 'a table that maps a column to a list asset, such as { patient_id = "consents" }',
    "without_flagged": 'a list of columns, such as ["opted_out"]',
    "min_group": 'a table such as { by = ["ward", "sex"], size = 5 }',
    "min_count": "a table that maps columns to their minimum value, such as { persons = 5 }",
    "by": "a column name or a list of columns",
    **dict.fromkeys(("size", "first", "step"), "a positive integer, without quotes"),
    "classes": 'a table that maps the other coalition\'s classes to yours, such as { regional = "shared" }',
    "recognises": f"an array of at most {RECOGNITIONS_MAX} [[recognises]] tables",
    "roots": "the path to a roots file, relative to this file",
    "tier": "a trust tier from 0 to 3",
    "until": "a date without quotes, such as 2028-01-01",
    "tables": f"an array of at most {TABLES_MAX} [[tables]] entries",
    "person": "a single column name",
    "keys": (
        'a table that maps columns to a type or a list of values, such as { ward = "text", sex ='
        ' ["female", "male"] }'
    ),
    "measures": 'a table that maps columns to types, such as { days = "integer" }',
    "type": 'one of "text", "integer", "decimal", "float", "date", or "boolean"',
    "places": "an integer from 0 to 9",
    "values": f"a list of 1 to {VALUES_MAX} values",
    "bins": (
        "a list of ascending numbers such as [0, 10, 100], or a range such as { from = 0, to = 100, step ="
        " 5 }"
    ),
    "edges": "a list of ascending numbers, such as [25, 30]",
    "least_group": f"an integer from {LEAST_GROUP} to 1000000",
    "askers": "a list of one or more member domains (omit this key to let all members submit queries)",
    "approval": 'a single authority class, such as "data-protection-officer"',
    "zeros": "true or false",
    "questions_per_day": "an integer from 1 to 1000000",
}
