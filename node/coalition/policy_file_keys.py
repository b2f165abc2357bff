"""Defines the keys of `policy.toml` and `taxonomy.toml`: types, defaults, limits, and hints for invalid values.

The reference section of the manual is generated from the docstrings in this module.
"""

from __future__ import annotations

from datetime import date
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from comity.protocol.bodies.governance import (
    ColumnClass,
)
from comity.protocol.decision_inputs.execution_modes import EXECUTION_MODES, ExecutionMode
from comity.protocol.decision_inputs.value_obligations import PERIOD_DAYS_MAX
from comity.protocol.limits import (
    COLUMN_CHARS_MAX,
    COLUMNS_MAX,
    INT_MAX,
    MEMBERS_MAX,
    RECOGNITIONS_MAX,
    STATE_ENTRIES_MAX,
)
from comity.protocol.pooling.terms import (
    GROUP_SIZE_MIN,
    QUERIES_PER_DAY,
    TABLES_MAX,
    VALUES_MAX,
    DailyLimit,
    MinGroupSize,
)
from comity.protocol.serialization.identifiers import (
    ClassName,
    Code,
    MemberId,
    PartsPerMillion,
    Recipient,
    ShortText,
)
from comity.protocol.serialization.name_escaping import escape_column_name

_Column: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=COLUMN_CHARS_MAX)]
"""A column name, spelled as it is in the table."""
_Columns: TypeAlias = Annotated[tuple[_Column, ...], msgspec.Meta(max_length=COLUMNS_MAX)]
ColumnsByClass: TypeAlias = dict[Code, tuple[_Column, ...]]


class ClassEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Authority classes: `[[classes]]` in `taxonomy.toml`.

    Attributes:
        name: The name of the class, as it appears in credentials. Rules refer to it as `AuthorityClass::"NAME"`.
        weight: The weight (confidence score) of an intent that is submitted under this class, in parts per million.
        issuers: The members that may issue credentials with this class. Defaults to all members.
        within: The parent class. Rules that refer to the parent class also apply to this class.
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


class GeneralizationSpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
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
        pattern: The assets that this entry applies to, such as `*/patients` or `clinic.example/exports/**`. If several
            entries match an asset, the first entry is used.
        data_class: The data class of these assets. Rules refer to it as `DataClass::"NAME"`.
        keep: The allowlist of columns that may be exported, such as `["ward", "days"]`. Names are case-insensitive. All
            other columns are dropped, unless they are listed in `keep_personal`, `mask`, `pseudonymize`, or
            `generalize`. Use `["*"]` to allow every column that is not personal.
        keep_personal: Columns that contain personal data but may be exported unchanged. The export's record lists them
            with the class `personal`.
        plain: Allowlisted columns that should not be treated as personal data, regardless of their names, sources, or
            values.
        withhold: Columns that you have decided not to export. `comity policy review` doesn't ask about them again.
        harmless: Specific addresses or numbers that the PII scan should ignore in allowlisted text columns, such as
            `["help@shop.example"]`. Steps read this setting directly from the file, and it is never published.
        own_writes: The functions that the asset's code may call to write or upload data directly, such as `["to_csv"]`,
            or the key of the asset's IO manager. Steps read this setting directly from the file, and neither refuse
            nor warn about these writes.
        declared_recipient: Who receives this export, such as `"Mailer Inc. (newsletter)"`. The web UI and audit reports
            show it as the policy's claim, and it doesn't affect any decision. Only a policy that isn't shared with
            partners can set it.
        subject: The column that identifies the person in each row of an export or a shared asset, such as
            `"customer_id"`. `comity why --subject` searches its original values, even if it is withheld or
            pseudonymized. The columns that a list filters are searched without this setting.
        rows_by: The column to group rows by when a `min_group_rows` obligation doesn't specify a column.
        unbound: Who may read versions that have no content hash: all members (`true`) or no one (`false`). By default,
            only the organization that wrote a version may read it. Setting this to `true` also allows `digest=False` in
            a `comity.Table`.
        columns: The complete, ordered list of the asset's columns, each with its class. If the asset's definition
            doesn't declare any columns, only these columns are written. A column that is declared in the definition but
            not listed here has an empty class. For an export, use `keep` instead.
        column_classes: Classes for individual columns, such as `{ personal = ["email", "*phone"] }`. Unlisted columns
            are still written. List a name under `plain` to exempt it from the classes that this entry inherits from
            `[column_classes.DATA_CLASS]`.
        drop: The columns to remove, such as `["ssn", "*phone"]`. To select all columns of a class, write
            `"class:personal"`, for example. This syntax also works in the next six keys, from `mask` through
            `without_flagged`.
        mask: The columns to mask, each with the string or integer that replaces its values, such as
            `{ email = "hidden" }`. To replace the values with nulls, provide a list of columns instead.
        pseudonymize: The columns to pseudonymize, such as `["patient_id"]`. To choose the pseudonym key, use a table
            such as `{ patient_id = "shared" }`.
        generalize: The columns to make less precise, each mapped to a method. `"year"` and `"month"` truncate dates,
            `{ first = 2 }` keeps the first two characters, and `{ step = 10 }` rounds numbers down to a multiple of 10.
        without_listed: Removes the rows of people who appear in a list asset. Map the ID column to the list, as in
            `{ patient_id = "withdrawals" }`. In place of the list's name, you can write
            `{ list = "withdrawals", within_days = 30 }`.
        only_listed: Keeps only the rows of people who appear in a list asset. The syntax is the same as for
            `without_listed`.
        without_flagged: A list of flag columns. A row is removed if any of these flags is set.
        min_group: Removes groups that are below a minimum size, as in `{ by = ["ward", "sex"], size = 5 }`. Add
            `distinct = "patient_id"` to count individuals instead of rows.
        min_count: Removes rows in which a count is below a minimum. Map each count column to its minimum, as in
            `{ persons = 5 }`.
        max_age: On a list's own entry: how long the list may be used after it was last written or imported, such as
            `"26h"`. The units are `s`, `m`, `h`, and `d`. Steps that are filtered with an older list fail.
        max_loss: On an opt-out list's own entry: the share of its entries that the list may lose without
            `comity policy confirm-list`, such as `"50%"`. Defaults to `"10%"`. Losing a single entry needs no
            confirmation unless the share is `"0%"`, but becoming empty always does.
    """

    pattern: str
    data_class: ClassName
    keep: _Columns | None = None
    keep_personal: _Columns = ()
    plain: _Columns = ()
    withhold: _Columns = ()
    harmless: tuple[str, ...] = ()
    own_writes: tuple[str, ...] = ()
    declared_recipient: ShortText = ""
    subject: ShortText = ""
    rows_by: ShortText = ""
    unbound: bool | None = None
    columns: dict[_Column, Code] | tuple[_ColumnEntry, ...] = ()
    column_classes: ColumnsByClass = {}
    drop: tuple[_Column, ...] = ()
    mask: dict[_Column, str | int] | tuple[_Column, ...] = ()
    pseudonymize: dict[_Column, str] | tuple[_Column, ...] = ()
    generalize: dict[_Column, str | GeneralizationSpec] = {}
    without_listed: dict[_Column, str | ListEntry] = {}
    only_listed: dict[_Column, str | ListEntry] = {}
    without_flagged: tuple[_Column, ...] = ()
    min_group: GroupEntry | None = None
    min_count: dict[_Column, _Count] = {}
    max_age: str | None = None
    max_loss: str | None = None

    def list_classified_columns(self) -> tuple[ColumnClass, ...]:
        if isinstance(self.columns, dict):
            return tuple(ColumnClass(escape_column_name(name), kind) for name, kind in self.columns.items())
        return tuple(
            ColumnClass(escape_column_name(column.name), column.column_class) for column in self.columns
        )


class PurposeEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Purposes: `[[purposes]]` in `policy.toml`.

    Attributes:
        name: The name that steps use to declare this purpose. Rules read it from `context.purpose`.
        columns: The columns that are needed for this purpose. In rules, `resource.named` is true for these columns.
        ways: The execution modes that this purpose allows: any of `dry_run`, `sampled`, `isolated`, and `staged`.
            Defaults to `staged`.
    """

    name: Code
    columns: tuple[_Column, ...] = ()
    ways: tuple[ExecutionMode, ...] = ()


class ReleaseEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Releases to partners: `[[releases]]` in `policy.toml`.

    Attributes:
        data_class: The data class that partners may receive copies of. The entry also covers subclasses, except those
            that have entries of their own.
        recipients: The members that may receive copies, or `["*"]` for all members.
        approvals: The authority classes whose approval is required before a partner receives copies. A different
            person must approve for each class.
        approvers: Additional members whose people may approve. By default, an approval counts only from the asset's
            writer, from an owner other than the recipient, or from a member in the authority class's `issuers`.
        each_version: Whether people in the writing organization must approve each version before it is copied. This
            requires `approvals`, and the data must be stored with `GovernedFilesIOManager` or `comity.Files`.
    """

    data_class: ClassName
    recipients: Annotated[tuple[Recipient, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    approvals: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    approvers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    each_version: bool = False


class RecognitionEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Recognized coalitions: `[[recognises]]` in `policy.toml`.

    Attributes:
        roots: The path to the roots file of the coalition whose vouchers you accept, relative to this file. Use
            `comity coalition roots` to create a roots file.
        classes: A table that maps each of the other coalition's data classes and column classes to one of yours, such
            as `{ regional = "shared" }`. Data with an unmapped class is refused.
        tier: The highest trust tier that your rules see for the other coalition's data in the step that transfers the
            data. Defaults to 0. Later steps see the tier of that transferring step, as they do for any other input.
        until: The date on which the recognition expires, at 00:00 UTC. By default, it lasts until you remove the entry.
    """

    roots: Annotated[str, msgspec.Meta(min_length=1, max_length=1_024)]
    classes: Annotated[dict[ClassName, ClassName], msgspec.Meta(min_length=1, max_length=1_024)]
    tier: Annotated[int, msgspec.Meta(ge=0, le=3)] = 0
    until: date | None = None


_DecimalPlaces: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=9)]
_Values: TypeAlias = Annotated[tuple[Any, ...], msgspec.Meta(min_length=1, max_length=VALUES_MAX)]


class KeyEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    type: str
    places: _DecimalPlaces | None = None
    values: _Values = ()


class MeasureEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    type: str
    places: _DecimalPlaces | None = None
    bins: tuple[int | float, ...] | dict[str, int | float] = ()
    edges: tuple[int | float, ...] = ()


class TableEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Tables for pooled queries: `[[tables]]` in `policy.toml`.

    Attributes:
        name: The table name that queries use in their `FROM` clause.
        person: The column that identifies an individual. If omitted, each row is treated as a different individual.
        keys: The columns that queries can group and filter by, each with either its type or a list of all its values,
            such as `{ ward = "text", sex = ["female", "male"] }`. The supported types are `text`, `integer`, `float`,
            `date`, `boolean`, and `{ type = "decimal", places = 2 }`.
        measures: The columns that queries can aggregate, each with its type, such as `{ days = "integer" }`. To support
            medians, define bins, as in `{ type = "integer", bins = [0, 10, 100] }` or
            `bins = { from = 0, to = 100, step = 5 }`. To allow conditions such as `bmi >= 30`, list up to 8 thresholds,
            as in `edges = [25, 30]`. A coalition that was created before Comity 0.5.0 must run
            `comity coalition upgrade` before it can use `edges`.
        least_group: The minimum group size: a site sends an aggregate only if it covers at least this many people.
            Defaults to 5, which is also the lowest allowed value.
        askers: The members that may submit queries. Defaults to all members.
        approval: The authority class that must approve each response at the site that sends it.
        zeros: Whether a site's response may reveal that a group is empty.
        questions_per_day: The maximum number of queries that a site answers for each member per day. Defaults to 500.
    """

    name: Code
    person: _Column | None = None
    keys: dict[_Column, str | _Values | KeyEntry] = {}
    measures: dict[_Column, str | MeasureEntry] = {}
    least_group: MinGroupSize = GROUP_SIZE_MIN
    askers: Annotated[tuple[MemberId, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)] = ()
    approval: ClassName | None = None
    zeros: bool = False
    questions_per_day: DailyLimit = QUERIES_PER_DAY


class PolicyFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Top-level keys in `policy.toml`.

    Attributes:
        rules: The path to the Cedar file, relative to this file. If omitted, all steps are permitted, and `personal`
            columns are dropped from `outgoing` assets.
        name: The name of the policy. Defaults to `main`.
        assets: The assets that the policy governs, as `[[assets]]` entries.
        closed: The data classes that are deny-by-default, such as `["outgoing"]`. An asset in one of these classes or
            their subclasses isn't stored until its entry has a `keep` allowlist. Place this key before the first table
            header in the file.
        column_classes: Column classes that apply to every `[[assets]]` entry. Under a `[column_classes]` header, add
            lists such as `personal = ["*email"]`. Lists under a header such as `[column_classes.outgoing]` apply only
            to that data class and its subclasses.
        harmless: Values that the PII scan should ignore in every export. This works like `harmless` in an `[[assets]]`
            entry.
        purposes: The purposes that steps can declare, as `[[purposes]]` entries. If `rules` is omitted, this defaults
            to `operations`, or to `research` if the policy contains only `[[tables]]` entries.
        observers: The members whose failed checks are accepted as evidence against other members' assets.
        weight_min: The minimum weight (confidence score) that an intent must reach, in parts per million.
        observation_weight: The weight that an intent gains for each other member that reports a passing check on the
            intent or its inputs.
        sentences: A human-readable explanation for each rule, keyed by the rule's `@id`. Comity shows it as the reason
            for a decision.
        releases: The data that partners may receive copies of, as `[[releases]]` entries. If there are no entries, the
            policy doesn't restrict copies.
        sealed: The data classes whose versions are encrypted, including their subclasses.
        recognises: The coalitions whose vouchers you accept, as `[[recognises]]` entries.
        tables: The tables that sites may offer for pooled queries, as `[[tables]]` entries. Site responses have the
            data class `answers` and pooled results have the data class `pooled`, unless an `[[assets]]` entry matches
            `*/_answers/**` or `*/_pooled/**`, respectively.
    """

    rules: Annotated[str, msgspec.Meta(min_length=1, max_length=1_024)] = ""
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=255)] = "main"
    assets: tuple[AssetEntry, ...] = ()
    closed: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=256)] = ()
    column_classes: dict[ClassName, ColumnsByClass | _Columns] = {}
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


EXPECTED_VALUE_HINTS: Final = {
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
    "approvers": "a list of member domains",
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
    "declared_recipient": 'one line of at most 255 characters, such as "Mailer Inc."',
    "subject": "a column name of at most 255 characters",
    "rows_by": "a column name of at most 255 characters",
    "rules": "the path to a Cedar file, relative to this file",
    "unbound": "true or false",
    "ways": f"a list of execution modes ({', '.join(EXECUTION_MODES)})",
    "weight": "an integer from 0 to 1000000 (parts per million)",
    "observation_weight": "an integer from 0 to 1000000 (parts per million)",
    "weight_min": "an integer from 0 to 1000000 (parts per million)",
    "within": "the name of a parent class",
}
POLICY_EXPECTED_VALUE_HINTS: Final = {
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
    "max_age": 'a positive whole number with the unit s, m, h, or d, such as "26h"',
    "max_loss": 'a whole percentage from "0%" to "100%", such as "50%"',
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
    "least_group": f"an integer from {GROUP_SIZE_MIN} to 1000000",
    "askers": "a list of one or more member domains (omit this key to let all members submit queries)",
    "approval": 'a single authority class, such as "data-protection-officer"',
    "zeros": "true or false",
    "questions_per_day": "an integer from 1 to 1000000",
}
