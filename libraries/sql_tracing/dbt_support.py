"""Decides which restrictions a dbt model's adapter, materialization, and column types support.

A governed run uses these rules to refuse a model before the build, and `comity policy lint --dbt` uses them to warn
beforehand. Each `explain_` function returns the reason and an alternative, or an empty string if there is no problem.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, cast

from comity.libraries.sql_tracing.dbt_dialects import (
    DATE_KINDS,
    DIALECTS,
    LOCAL_ADAPTERS,
    NUMBER_KINDS,
    ColumnKind,
)
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import (
    COARSER,
    FIXED,
    LIST_FILTERS,
    PSEUDONYM,
    VALUE_OBLIGATIONS,
    WITHOUT_FLAGGED,
    ColumnObligation,
)

Operation: TypeAlias = str
"""A transformation that Comity writes in plain SQL, under the name that messages use for it."""
MASK_TEXT = "mask (text)"
MASK_NUMBER = "mask (number)"
PREFIX = "generalize (first)"
ROUND = "generalize (step)"
YEAR = "generalize (year)"
MONTH = "generalize (month)"
GROUP = "min_group"
COUNT = "min_count"
_COMPARABLE_KINDS: Final[tuple[ColumnKind, ...]] = ("text", "boolean", *NUMBER_KINDS, *DATE_KINDS)
OPERATION_KINDS: Final[Mapping[Operation, tuple[ColumnKind, ...]]] = {
    MASK_TEXT: ("text",),
    MASK_NUMBER: ("text", *NUMBER_KINDS),
    PREFIX: ("text",),
    ROUND: NUMBER_KINDS,
    YEAR: (*DATE_KINDS, "integer", "text"),
    MONTH: (*DATE_KINDS, "text"),
    WITHOUT_FLAGGED: _COMPARABLE_KINDS,
    GROUP: _COMPARABLE_KINDS,
    COUNT: NUMBER_KINDS,
}
"""The kinds of columns that each operation supports in plain SQL."""

STANDARD_MATERIALIZATIONS: Final = ("table", "view", "incremental", "microbatch", "snapshot", "seed")
STORED_QUERY_MATERIALIZATIONS: Final = (
    "materialized_view",
    "dynamic_table",
    "streaming_table",
    "interactive_table",
)
"""The materializations whose existing relation dbt only refreshes, even if the model's query has changed."""
PARTITION_SETTINGS: Final = ("partition_by", "partitioned_by", "properties")
_KEY_SETTINGS: Final = (
    "unique_key",
    "updated_at",
    "event_time",
    "predicates",
    "incremental_predicates",
    "merge_on_using_columns",
    "merge_update_condition",
    "merge_insert_condition",
    "insert_condition",
    "update_condition",
    "delete_condition",
    "matched_condition",
    "not_matched_condition",
    "not_matched_by_source_condition",
    "not_matched_by_source_action",
)
"""The model settings that specify the columns by which dbt matches existing rows."""
ROW_POLICY_SETTINGS: Final = ("row_access_policy", "row_filter")
COLUMN_SETTINGS: Final = (
    *PARTITION_SETTINGS,
    "bucketed_by",
    "check_cols",
    "cluster_by",
    "clustered_by",
    "dist",
    "indexes",
    "liquid_clustered_by",
    "merge_exclude_columns",
    "merge_update_columns",
    "overwrite_columns",
    "projections",
    "sharding_key",
    "tblproperties",
    "sort",
    "sorted_by",
    "zorder",
)
"""The other model settings that refer to columns, which must therefore exist."""
POSTGRESQL_NAME_BYTES_MAX: Final = 63

_IDENTIFIERS: Final = re.compile(r"""'(?:[^']|'')*'|"((?:[^"]|"")+)"|`([^`]+)`|([^\W\d][\w$]*)""")
"""Matches the quoted and unquoted identifiers in a SQL fragment, skipping string literals."""
_JINJA_STRING: Final = r""""(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+'"""
_JINJA_CODE: Final = re.compile(rf"\{{#.*?#\}}|\{{[{{%]((?:{_JINJA_STRING}|(?![}}%]\}}).)*+)", re.DOTALL)
_JINJA_QUERY_BLOCK: Final = re.compile(
    r"\{%-?\s*(set\s+\w+\s*-?%\}|call\b).*?\{%-?\s*end(set|call)\b", re.DOTALL
)
"""Matches a block of SQL that a model runs separately, such as with `run_query`."""
_USE_TABLE: Final = "Set materialized='table', or apply the rule to a downstream table."
_USE_EXPORT: Final = "Set materialized='table', and write the file with `comity export`."
_USE_PYTHON: Final = "Apply the rule in a Python asset that returns a DataFrame instead."


@dataclass(frozen=True, slots=True)
class ModelSettings:
    """The properties of a dbt model that determine how Comity can restrict it.

    Attributes:
        kind: `seed`, `python`, `snapshot`, or `sql` for any other model.
        config: The model's dbt configuration.
        is_refreshed: Whether dbt builds the whole table, even if the model is incremental.
        reads_itself: Whether the model's query reads the model's own table.
        raw_code: The model's SQL, including its Jinja.
        is_view_target: Whether a ClickHouse materialized view inserts rows into the model's table.
    """

    adapter: str
    kind: str
    config: Mapping[str, Any]
    is_refreshed: bool = False
    reads_itself: bool = False
    is_view_target: bool = False
    raw_code: str = ""

    @property
    def materialized(self) -> str:
        """The model's dbt materialization, or `microbatch` for an incremental model that uses that strategy."""
        materialized = str(self.config.get("materialized") or "table")
        is_batched = materialized == "incremental" and self.config.get("incremental_strategy") == "microbatch"
        return "microbatch" if is_batched else materialized

    @property
    def is_rebuilt_table(self) -> bool:
        return self.materialized == "table" or (self.materialized == "incremental" and self.is_refreshed)

    @property
    def has_foreign_rows(self) -> bool:
        """Whether the model's table can contain rows that its query didn't produce, even after a rebuild."""
        engine = str(self.config.get("engine") or "") if self.adapter == "clickhouse" else ""
        is_external = bool(engine) and not re.match(r"\s*(\w*MergeTree|Memory|(Tiny|Stripe)?Log)\b", engine)
        return self.is_view_target or is_external or self.config.get("on_table_exists") == "skip"

    @property
    def key_columns(self) -> set[str]:
        """The columns by which dbt or the warehouse matches new rows with other rows."""
        settings = DIALECTS[self.adapter].key_settings if self.adapter in DIALECTS else ()
        if self.materialized in ("incremental", "microbatch", "snapshot"):
            settings += _KEY_SETTINGS
            if self.config.get("incremental_strategy") == "insert_overwrite":
                settings += ("liquid_clustered_by",)
            if self.adapter not in LOCAL_ADAPTERS:
                settings += PARTITION_SETTINGS
            if self.config.get("file_format") == "hudi":
                settings += ("options",)
        return self.find_columns((*settings, *ROW_POLICY_SETTINGS))

    def find_external_location(self, alias: str) -> str:
        """Describe the files that remain after the model's table `alias` is dropped, or return `""` if none do."""
        if root := self.config.get("location_root"):
            return f"the directory {alias} under {root}"
        if self.materialized == "external":
            return str(self.config.get("location") or f"the file {alias} in the profile's external_root")
        options: dict[str, Any] = {
            **(self.config.get("properties") or {}),
            **(self.config.get("options") or {}),
        }
        return str(options.get("external_location") or options.get("path") or "").strip("'")

    def find_columns(self, settings: Iterable[str]) -> set[str]:
        """Return the identifiers that appear in the given model settings."""
        names = set[str]()
        for setting in settings:
            value = self.config.get(setting)
            options = cast("dict[str, Any]", value) if isinstance(value, dict) else {}
            if setting == "properties":
                # Trino lists columns inside string literals, as in `ARRAY['month(day)']`.
                keys = ("partitioning", "partitioned_by", "bucketed_by", "sorted_by")
                value = [str(options.get(key, "")).replace("'", " ") for key in keys]
            names |= self.extract_identifiers(options.get("field", value))
        return names

    def extract_identifiers(self, value: str | list[Any] | dict[str, Any] | None) -> set[str]:
        """Return the identifiers in a SQL fragment, or in a list or dict of them. Unquoted names are lowercased."""
        if isinstance(value, dict):
            value = list(value.values())
        if isinstance(value, (list, tuple)):
            return {name for part in value for name in self.extract_identifiers(part)}
        if not isinstance(value, str):
            return set()
        bytes_max = POSTGRESQL_NAME_BYTES_MAX if self.adapter == "postgres" else None
        return {
            quoted.replace('""', '"')
            or backticked
            or plain.encode().lower()[:bytes_max].decode(errors="ignore")
            for quoted, backticked, plain in _IDENTIFIERS.findall(value)
        } - {""}


def has_this_reference(raw_code: str) -> bool:
    """Check whether a model's Jinja uses `this`, other than in a string such as a hook."""
    return bool(_list_blocks_with_this(raw_code))


def _list_blocks_with_this(raw_code: str) -> list[str]:
    reference = r"\bthis\b(?!\.(name|identifier|schema|database)\b)"
    return [
        code
        for code in _JINJA_CODE.findall(raw_code)
        if re.search(reference, re.sub(_JINJA_STRING, "", code))
    ]


def _predict_own_columns(model: ModelSettings) -> set[str]:
    """Return the case-folded columns that a model's Jinja and SQL appear to read from its own table.

    Only an incremental run has the compiled SQL that shows this exactly, and even that omits calls to `run_query`.
    """
    from comity.libraries.sql_tracing.dbt_forecast import replace_jinja
    from comity.libraries.sql_tracing.selected_columns import find_names_read_with_table

    strings = (
        text for code in _list_blocks_with_this(model.raw_code) for text in re.findall(_JINJA_STRING, code)
    )
    blocks = (
        block[0] for block in _JINJA_QUERY_BLOCK.finditer(model.raw_code) if has_this_reference(block[0])
    )
    in_sql = find_names_read_with_table(replace_jinja(model.raw_code), "", "this", follows_stars=False)
    return {*re.findall(r"\w+", " ".join((*strings, *blocks)).casefold()), *(in_sql or ())}


def explain_own_column(column: str, action: str) -> str:
    return (
        f"The permit {action} column {column!r}, which the model's query reads from its own table. Read another"
        " column, or apply the rule to a downstream model."
    )


def _needs_python(code: str, parameters: Mapping[str, object]) -> bool:
    """Check whether an obligation needs a secret or normalized person IDs, so that plain SQL can't apply it."""
    return code in (PSEUDONYM, *LIST_FILTERS) or "distinct" in parameters


def uses_python(model: ModelSettings, obligations: Iterable[tuple[str, Mapping[str, object]]]) -> bool:
    """Check whether a model's values are replaced and filtered by Python functions instead of plain SQL.

    Pseudonyms, filter lists, and counts of distinct people always need Python. Rebuilt tables in DuckDB and PostgreSQL
    use it for the other masks and filters too, because it supports more types and formats.
    """
    prefers_python = model.adapter in LOCAL_ADAPTERS and model.is_rebuilt_table
    return any(
        _needs_python(code, parameters) or (prefers_python and code in VALUE_OBLIGATIONS)
        for code, parameters in obligations
    )


def get_operation(change: ColumnObligation) -> Operation:
    """Return the plain-SQL operation for a mask or a row filter, or an empty string if it only writes nulls."""
    if change.code == FIXED:
        return change.option and (MASK_NUMBER if isinstance(change.value, int) else MASK_TEXT)
    if change.code == COARSER:
        return {"first": PREFIX, "step": ROUND}.get(change.option, YEAR if change.value == "year" else MONTH)
    return change.code


def explain_unrestrictable_model(model: ModelSettings, what: str) -> str:
    """Explain why Comity can't withhold anything from a model. `what` says what the permit does."""
    if model.adapter not in DIALECTS:
        return (
            f"The permit {what}, but Comity cannot enforce that with the dbt {model.adapter} adapter. The"
            f" supported adapters are {', '.join(sorted(DIALECTS))}. {_USE_PYTHON}"
        )
    if model.kind in ("seed", "python"):
        return (
            f"The permit {what}, but Comity cannot restrict a {'seed' if model.kind == 'seed' else 'Python model'}"
            " before it is built. Apply the rule to a SQL model that selects from it instead."
        )
    if DIALECTS[model.adapter].is_metered and model.materialized not in STANDARD_MATERIALIZATIONS:
        return (
            f"The permit {what}, but the model is materialized as {model.materialized}, so its rows may change"
            f" outside a governed run. {_USE_TABLE}"
        )
    if model.has_foreign_rows:
        setting = "`engine`" if model.adapter == "clickhouse" else "on_table_exists='skip'"
        cause = "a materialized view that writes to it" if model.is_view_target else f"its {setting} setting"
        return (
            f"The permit {what}, but the table can contain rows that the model's query didn't produce, because of"
            f" {cause}. Apply the rule to a downstream table instead."
        )
    return ""


def explain_unsupported_obligation(model: ModelSettings, code: str, parameters: Mapping[str, object]) -> str:
    """Explain why an obligation can't be applied to a model, regardless of the columns that it targets."""
    requirement = f"requires {get_setting_name(code)}{' with `distinct`' if 'distinct' in parameters else ''}"
    if problem := explain_unrestrictable_model(model, requirement):
        return problem
    is_computed = _needs_python(code, parameters)
    if is_computed and not DIALECTS[model.adapter].can_upload:
        return (
            f"The permit {requirement}, but Comity cannot enforce that with the dbt {model.adapter} adapter, because"
            " it would have to put keys or IDs in SQL statements. Use `mask`, `without_flagged`, or a `min_group`"
            " that counts rows, or apply the rule in a Python asset that returns a DataFrame."
        )
    if code == "min_group_rows" and not is_computed and (problem := _explain_partial_groups(model)):
        return f"The permit {requirement}, but {problem}"
    if not is_computed and code not in VALUE_OBLIGATIONS:
        return ""
    if problem := _explain_unsafe_build(model, code, is_computed=is_computed):
        consequence = ", so the table must be fully rebuilt" if is_computed else ""
        return f"The permit {requirement}{consequence}. {problem}"
    return ""


def _explain_partial_groups(model: ModelSettings) -> str:
    """Explain why a model that is built in parts can't have a minimum group size."""
    if model.materialized in ("incremental", "microbatch") and not model.is_rebuilt_table:
        once = (
            " To build it only this time, pass --full-refresh." if model.materialized == "incremental" else ""
        )
        return (
            "an incremental run sees only part of each group, so it would drop rows of large groups, and never load"
            f" them again. {_USE_TABLE}{once}"
        )
    if model.materialized == "snapshot" and model.adapter not in LOCAL_ADAPTERS:
        return f"updating the table could make a group too small. {_USE_TABLE}"
    return ""


def _explain_unsafe_build(model: ModelSettings, code: str, *, is_computed: bool) -> str:
    materialized = model.materialized
    is_filter = code == WITHOUT_FLAGGED
    if materialized == "view" and is_filter:
        can_be_secure = DIALECTS[model.adapter].has_secure_views
        if not (can_be_secure and model.config.get("secure") is True):
            fix = "Set materialized='table', or set secure=true on the view." if can_be_secure else _USE_TABLE
            return f"A query on an ordinary view can expose the filtered rows. {fix}"
    elif materialized == "incremental" and (is_computed or is_filter) and not model.is_refreshed:
        return (
            "An incremental run would keep the existing rows, including those of people who have since opted"
            " out. Run dbt with --full-refresh, or set materialized='table'."
        )
    elif materialized not in ("table", "incremental") and (
        is_computed or is_filter or materialized not in ("view", "microbatch")
    ):
        advice = _USE_EXPORT if materialized == "external" else _USE_TABLE
        return f"This model is materialized as {materialized}. {advice}"
    # A plain mask on an incremental model matters only if the query reads that column.
    if model.reads_itself and (is_computed or is_filter or model.is_rebuilt_table):
        return (
            "The model's query reads existing rows from its own table, where values are already replaced or"
            " filtered. Remove {{ this }} from the query, or apply the rule to a downstream model."
        )
    if any(map(model.config.get, ("merge_update_columns_rules", "merge_update_columns_default_rule"))):
        return "The model's merge rules could combine old and new values. Remove the merge rules."
    if model.config.get("sql_header"):
        return "The model's query would run before its sql_header. Move the header into a pre_hook."
    return ""


def explain_unsupported_column(
    model: ModelSettings, change: ColumnObligation, kind: ColumnKind | None
) -> str:
    """Explain why plain SQL can't apply a mask or a row filter to a column. `kind` is `None` if it isn't known."""
    operation = get_operation(change)
    name = change.column.casefold()
    problem = f"The permit requires {operation or 'mask'} on column {change.column!r}"
    keys = model.key_columns | model.find_columns(() if model.is_rebuilt_table else PARTITION_SETTINGS)
    if change.code != WITHOUT_FLAGGED and name in map(str.casefold, keys):
        return (
            f"{problem}, which is a key, partition, or event_time column. Different rows would then overwrite"
            " each other. Use another column in the model's settings, or apply the rule to a downstream model."
        )
    if model.reads_itself and name in _predict_own_columns(model):
        return explain_own_column(change.column, "replaces the values in")
    if operation in (YEAR, MONTH) and name in map(str.casefold, model.find_columns(PARTITION_SETTINGS)):
        return f"{problem}, which changes the type of a partition column. Partition by another column."
    if model.materialized == "view" and change.code == COARSER and (kind == "text" or operation == PREFIX):
        return (
            f"{problem}, but a view can generalize only dates and numbers, because its errors could quote the"
            f" original text. {_USE_TABLE}"
        )
    return explain_unsupported_type(operation, change.column, kind) if operation and kind else ""


def explain_withheld_key(column: str) -> str:
    return (
        f"The permit withholds column {column!r}, which dbt uses to match existing rows. If the column may be"
        " exported, add it to `keep` in the model's policy entry, and remove it from `withhold` or `drop`. Otherwise,"
        " use another column in the model's settings, or apply the rule to a downstream model."
    )


def explain_unsupported_type(operation: Operation, column: str, kind: ColumnKind) -> str:
    """Explain why a plain-SQL operation doesn't support a kind of column."""
    if kind in OPERATION_KINDS[operation]:
        return ""
    columns = "its type" if kind in ("scalar", "unlisted") else f"{kind} columns"
    return (
        f"The permit requires {operation} on column {column!r}, but that isn't supported for {columns}."
        f" In the model, cast the column to a supported type ({', '.join(OPERATION_KINDS[operation])})."
    )
