"""Lists the dimensions of a generated episode and the combinations that can't exist, and draws from the rest."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from random import Random

EPISODES_PER_DEPLOYMENT = 20
DAGSTER_RUNNERS = ("dagster", "dagster_dbt")
DBT_RUNNERS = ("dbt", "dagster_dbt")
FILE_STORES = ("parquet", "csv")
CUSTOM_STORES = ("custom", "lossy")
SQL_STORES = ("duckdb_table", "dbt_view", "dbt_incremental", "postgresql_table")
FRAME_RESULTS = ("pandas", "arrow", "polars")
TEXT_RESULTS = ("csv_file", "quoted_csv_file", "semicolon_file", "unquoted_tsv_file")
FILE_RESULTS = ("parquet_file", *TEXT_RESULTS)
RESTRICTIONS = (
    "drop",
    "class_rule",
    "allowlist",
    "mask",
    "pseudonymize",
    "generalize",
    "opt_out",
    "consent",
    "flag",
    "min_group",
)
FAULTS = (
    "retry",
    "crash",
    "restart",
    "policy_change",
    "list_change",
    "restore",
    "overwrite",
    "first_coalition_outage",
    "first_store_outage",
    "audit_mode",
    "adoption",
)
MISTAKES = ("unrestricted_rows", "personal_column")
HOOKS = ("grant", "index", "audit_row", *MISTAKES)
UPSTREAM_MODELS = ("incremental", "filtered_incremental")
FAILURES = ("model_error", "hook_error", "killed")
DIMENSIONS = {
    # A value that is listed several times is drawn more often.
    "runner": (*["dagster", "script"] * 4, *["exec"] * 3, "dbt", "dagster_dbt", "agent"),
    "store": (*FILE_STORES, "duckdb", *CUSTOM_STORES, "duckdb_io_manager", *SQL_STORES),
    "result": (*FRAME_RESULTS * 3, *FILE_RESULTS, "query"),
    "source": ("governed", "external"),
    "restriction": (*RESTRICTIONS, "drop", "opt_out", "opt_out"),
    "second_restriction": (*["none"] * 5, *RESTRICTIONS),
    "fault": ("none", *FAULTS),
    "second_fault": (*["none"] * 11, *FAULTS),
    "governed_by": ("home", "study", "joint"),
    "sealing": (*["off"] * 4, "on"),
    "delivery": ("none", "share", "exchange"),
    "reader": ("step", "step", "agent"),
    "partitions": ("none", "none", "separate_steps", "one_step"),
    "nested": ("none", "none", "none", "struct", "list", "json"),
    "nested_column": ("allowed", "withheld"),
    "ids": (*["text", "integer", "large", "large_with_null"] * 2, "rounded_float64", "rounded_float32"),
    "text": ("plain", "leading_quote", "stray_quote", "separators", "line_break"),
    "width": ("narrow", "wide"),
    "share_check": ("basic", "required"),
    "warehouse": ("duckdb", "duckdb", "postgresql"),
    "upstream": ("none", "none", *UPSTREAM_MODELS),
    "strategy": ("append", "delete_insert", "merge"),
    "on_schema_change": ("ignore", "append_new_columns", "sync_all_columns"),
    "hook": ("none", *HOOKS, *MISTAKES),
    "hook_time": ("pre", "post", "after_commit", "run_end"),
    "failure": ("none", "none", *FAILURES),
    "lineage": ("visible", "hidden"),
}
EXCLUSIONS = (
    # In each entry, the listed values of the first dimension can occur only with the listed values of the second.
    ("runner", DBT_RUNNERS, "store", SQL_STORES),
    ("runner", ("exec",), "store", FILE_STORES),
    ("runner", ("agent",), "store", ("parquet",)),
    ("store", ("dbt_view", "dbt_incremental"), "runner", DBT_RUNNERS),
    ("store", ("duckdb_io_manager",), "runner", ("dagster",)),
    # A command can only write files, and SQL is the only way to write a table in a database.
    ("runner", ("exec",), "result", FILE_RESULTS),
    ("runner", ("agent",), "result", ("query",)),
    ("store", SQL_STORES, "result", ("query",)),
    ("result", ("query",), "store", (*SQL_STORES, "parquet")),
    ("store", ("duckdb_io_manager",), "result", ("pandas",)),
    # A file store doesn't convert between Parquet and CSV.
    ("store", ("csv",), "result", (*FRAME_RESULTS, *TEXT_RESULTS)),
    ("store", ("parquet",), "result", (*FRAME_RESULTS, "parquet_file", "query")),
    # Text files have no nested types, and a file without quoting can't have a line break in a cell.
    ("result", TEXT_RESULTS, "nested", ("none", "json")),
    ("result", ("unquoted_tsv_file",), "text", ("plain", "leading_quote", "stray_quote", "separators")),
    # As text, a rounded float32 is simply another person's ID.
    ("ids", ("rounded_float32",), "result", (*FRAME_RESULTS, "parquet_file", "query")),
    # dbt models and agents' tables have no partitions.
    ("runner", (*DBT_RUNNERS, "agent"), "partitions", ("none",)),
    # An agent can read only governed tables.
    ("runner", ("agent",), "source", ("governed",)),
    # The partner is only in the study. SQL produces no file to share, and only Comity's file store has an exchange.
    ("delivery", ("share", "exchange"), "governed_by", ("study", "joint")),
    ("store", SQL_STORES, "delivery", ("none",)),
    ("delivery", ("exchange",), "store", FILE_STORES),
    ("delivery", ("exchange",), "runner", ("dagster", "script")),
    # The node's agents read its directory of files.
    ("reader", ("agent",), "store", FILE_STORES),
    # `comity adopt` needs a Dagster project.
    ("fault", ("adoption",), "runner", ("dagster",)),
    ("second_fault", ("adoption",), "runner", ("dagster",)),
    # The store determines the warehouse, except that a dbt model can use either warehouse.
    ("store", ("postgresql_table",), "warehouse", ("postgresql",)),
    ("warehouse", ("postgresql",), "store", ("postgresql_table", "dbt_view", "dbt_incremental")),
    # These dimensions describe a dbt project.
    ("upstream", UPSTREAM_MODELS, "runner", DBT_RUNNERS),
    ("strategy", ("delete_insert", "merge"), "runner", DBT_RUNNERS),
    ("on_schema_change", ("append_new_columns", "sync_all_columns"), "store", ("dbt_incremental",)),
    ("hook", HOOKS, "runner", DBT_RUNNERS),
    ("hook_time", ("pre", "after_commit", "run_end"), "hook", HOOKS),
    ("failure", FAILURES, "runner", DBT_RUNNERS),
    ("lineage", ("hidden",), "upstream", UPSTREAM_MODELS),
    # A hook can't write to a view, DuckDB has no grants, and only DuckDB runs in the process that a hook kills.
    ("store", ("dbt_view",), "hook", ("none", "grant", "audit_row")),
    ("hook", ("grant",), "warehouse", ("postgresql",)),
    ("failure", ("killed",), "warehouse", ("duckdb",)),
    # After a kill, DuckDB can't replay a transaction that created and dropped an index, and then renamed its table.
    ("failure", ("killed",), "hook", ("none", "audit_row", *MISTAKES)),
)


@dataclass(frozen=True)
class Combination:
    """One value of each dimension.

    Attributes:
        store: `duckdb` is Comity's DuckDB store. `custom` is the project's own IO manager, or its `save` function, and
            `lossy` is one that omits a column, so that its table differs from the file that the node shares.
        result: the format in which the step passes its table to Comity.
        source: whether the step's rows come from a governed input, in which Comity can find copied values.
        governed_by: the clinic's own coalition, which is its first, the study with a partner, or both.
        reader: who reads the export in the clinic. The partner reads it too, unless `delivery` is `none`.
        nested_column: whether the restrictions that withhold a column also withhold the nested one.
        ids: the type of the ID column. The `rounded` types are IDs that the step itself converts to floats.
        text: what makes the values of an allowed text column awkward.
        width: whether the table also has the columns that only other restrictions refer to.
        share_check: the node's `check_shares` setting, which is the same for all episodes of a deployment.
        upstream: the dbt models before the export: an internal incremental model, which keeps people who have
            withdrawn, and optionally a table before that, which has the export's list filters and pseudonyms.
        strategy: the `incremental_strategy` of each incremental model.
        on_schema_change: unless it is `ignore`, the export gains columns after its first build.
        hook: what the export's dbt hook does. The `MISTAKES` write data that the policy may withhold.
        hook_time: whether that is a pre-hook, a post-hook inside or after the transaction, or an `on-run-end` hook.
        failure: how a dbt build fails before it is retried. `hook_error` and `killed` come after dbt's commit.
        lineage: whether a macro in the upstream model renames a column, which can require a follow-up decision.
    """

    seed: int
    runner: str
    store: str
    result: str
    source: str
    restriction: str
    second_restriction: str
    fault: str
    second_fault: str
    governed_by: str
    sealing: str
    delivery: str
    reader: str
    partitions: str
    nested: str
    nested_column: str
    ids: str
    text: str
    width: str
    share_check: str
    warehouse: str
    upstream: str
    strategy: str
    on_schema_change: str
    hook: str
    hook_time: str
    failure: str
    lineage: str

    @property
    def values(self) -> dict[str, str]:
        return {name: value for name, value in asdict(self).items() if name != "seed"}

    @property
    def restrictions(self) -> frozenset[str]:
        return frozenset({self.restriction, self.second_restriction} - {"none"})

    @property
    def faults(self) -> list[str]:
        return [fault for fault in (self.fault, self.second_fault) if fault != "none"]

    @property
    def is_ordinary(self) -> bool:
        """Whether Comity has no documented reason to refuse the first write, or to refuse reading it."""
        return (
            (self.sealing == "off" or self.store in FILE_STORES)
            and self.store not in ("lossy", "dbt_view", "dbt_incremental")
            and self.result not in FILE_RESULTS
            and not (self.partitions == "one_step" and self.store in ("custom", "duckdb_io_manager"))
            and not (self.runner == "agent" and self.reader == "agent")
            and self.nested == "none"
            and not self.ids.startswith("rounded")
        )


def is_possible(values: Mapping[str, str]) -> bool:
    """Check whether the values of some or all dimensions can occur together."""
    for dimension, selected, other, required in EXCLUSIONS:
        if values.get(dimension) in selected and other in values and values[other] not in required:
            return False
    # The only exclusion that involves three dimensions: Dagster and scripts can't write a file with SQL.
    is_queried_file = values.get("result") == "query" and values.get("store") == "parquet"
    return not is_queried_file or values.get("runner", "agent") == "agent"


def draw_combination(seed: int, pinned_values: Mapping[str, str]) -> Combination:
    """Draw each dimension that isn't in `pinned_values`, from the values compatible with those drawn so far."""
    for name, value in pinned_values.items():
        if value not in DIMENSIONS.get(name, ()):
            raise ValueError(f"{name}={value} is not in DIMENSIONS.")
    rng = Random(seed)
    share_check = Random(seed // EPISODES_PER_DEPLOYMENT).choice(DIMENSIONS["share_check"])
    for _ in range(100):
        values = {"share_check": share_check, **pinned_values}
        for name, candidates in DIMENSIONS.items():
            possible_values = [value for value in candidates if is_possible(values | {name: value})]
            if name not in values and possible_values:
                values[name] = rng.choice(possible_values)
        if len(values) == len(DIMENSIONS) and is_possible(values):
            return Combination(seed, **values)
    raise ValueError(f"No combination has the values {format_values(pinned_values)}.")


def iter_pairs(values: Mapping[str, str]) -> Iterator[tuple[tuple[str, str], ...]]:
    return itertools.combinations(sorted(values.items()), 2)


def format_values(values: Mapping[str, str]) -> str:
    return ",".join(f"{name}={value}" for name, value in values.items())


def parse_values(text: str) -> dict[str, str]:
    return dict(entry.split("=") for entry in text.split(",") if entry)
