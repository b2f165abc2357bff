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
MID_RUN_MISTAKES = ("mid_run_opt_out", "mid_run_policy")
UPLOAD_MISTAKES = ("upload_only", *MID_RUN_MISTAKES)
RETYPING_MISTAKES = ("stripped_zeros", "float_ids")
DAMAGE_MISTAKES = ("empty_list", "truncated_list", "blank_id", "other_id_format", *RETYPING_MISTAKES)
LIST_MISTAKES = (
    "unordered_list",
    "failed_list",
    "forgotten_option",
    "unadopted_list",
    "edited_list",
    "edited_in_place",
    "missing_list",
    "stale_upstream",
    "renamed_list",
    "expired_list",
    "late_list",
    "fixture_list",
    *DAMAGE_MISTAKES,
    *UPLOAD_MISTAKES,
)
ENDING_MISTAKES = ("ended_recipient", "removed_recipient")
RECIPIENT_MISTAKES = ("swapped_destination", "shared_purpose", *ENDING_MISTAKES)
FEED_COMMANDS = ("all", "recipient", "to")
COPYING_MISTAKES = ("python_model_copy", "hook_copy", "unrecorded_copy", "source_copy")
PROJECT_MISTAKES = (
    "renamed_export",
    "reviewed_rename",
    "own_file",
    "new_column",
    "special_categories",
    "json_keys",
    "exported_view",
    "unpublished_policy",
    "lost_protection",
    "wildcard_audit_mode",
    "new_model",
    *COPYING_MISTAKES,
)
"""The mistakes in a project that `comity init` has set up with its defaults. `LIST_MISTAKES` need a written policy."""
MISTAKES = (*LIST_MISTAKES, *RECIPIENT_MISTAKES, *PROJECT_MISTAKES)
PROJECT_VALUES = {
    # These are the only values that such a project has, in the dimensions that it doesn't draw freely.
    "runner": ("dagster", "script", "exec", "export", "dbt"),
    "store": (*FILE_STORES, "duckdb", "duckdb_table", "dbt_incremental"),
    "result": ("pandas", "csv_file", "parquet_file", "query"),
    "restriction": ("allowlist",),
    "fault": ("none", "retry", "restart"),
    "mistake_time": ("during_faults",),
    "list_source": ("step",),
    "governed_by": ("home",),
    "sealing": ("off",),
    "reader": ("step",),
    "nested_column": ("allowed",),
    "ids": ("text",),
    "text": ("plain",),
    "width": ("narrow",),
    "warehouse": ("duckdb",),
    "strategy": ("append",),
    **dict.fromkeys(("second_restriction", "second_fault", "delivery", "partitions", "nested"), ("none",)),
    **dict.fromkeys(("upstream", "hook", "failure", "feeds"), ("none",)),
}
NUMERIC_IDS = ("integer", "padded", "large", "large_with_null")
FAULTY_HOOKS = ("unrestricted_rows", "personal_column")
HOOKS = ("grant", "index", "audit_row", *FAULTY_HOOKS)
UPSTREAM_MODELS = ("incremental", "filtered_incremental")
FAILURES = ("model_error", "hook_error", "killed")
DIMENSIONS = {
    # A value that is listed several times is drawn more often.
    "mistake": (*["none"] * len(LIST_MISTAKES), *MISTAKES),
    "mistake_time": ("before_faults", "during_faults", "during_faults", "after_faults"),
    "runner": (*["dagster", "script"] * 4, *["exec", "export"] * 3, "dbt", "dagster_dbt", "agent"),
    "list_source": ("step", "delivered"),
    "grace": ("none", "none", "none", "running"),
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
    "ids": (*["text", *NUMERIC_IDS] * 2, "rounded_float64", "rounded_float32"),
    "text": ("plain", "leading_quote", "stray_quote", "separators", "line_break"),
    "width": ("narrow", "wide"),
    "share_check": ("basic", "required"),
    "warehouse": ("duckdb", "duckdb", "postgresql"),
    "upstream": ("none", "none", *UPSTREAM_MODELS),
    "strategy": ("append", "delete_insert", "merge"),
    "on_schema_change": ("ignore", "append_new_columns", "sync_all_columns"),
    "hook": ("none", *HOOKS, *FAULTY_HOOKS),
    "hook_time": ("pre", "post", "after_commit", "run_end"),
    "failure": ("none", "none", *FAILURES),
    "lineage": ("visible", "hidden"),
    "feeds": ("none", "none", *FEED_COMMANDS),
}
EXCLUSIONS = (
    # In each entry, the listed values of the first dimension can occur only with the listed values of the second.
    ("runner", DBT_RUNNERS, "store", SQL_STORES),
    ("runner", ("exec", "export"), "store", FILE_STORES),
    ("runner", ("agent",), "store", ("parquet",)),
    ("store", ("dbt_view", "dbt_incremental"), "runner", DBT_RUNNERS),
    ("store", ("duckdb_io_manager",), "runner", ("dagster",)),
    # A command can only write files, and SQL is the only way to write a table in a database.
    ("runner", ("exec",), "result", FILE_RESULTS),
    ("runner", ("agent",), "result", ("query",)),
    ("runner", ("export",), "result", ("arrow", *FILE_RESULTS, "query")),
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
    # dbt models, agents' tables, and sent files have no partitions.
    ("runner", (*DBT_RUNNERS, "agent", "export"), "partitions", ("none",)),
    # Only its recipient reads a sent file.
    ("runner", ("export",), "delivery", ("none",)),
    ("runner", ("export",), "reader", ("step",)),
    # Only `comity export` sends files to recipients.
    ("feeds", FEED_COMMANDS, "runner", ("export",)),
    ("mistake", RECIPIENT_MISTAKES, "runner", ("export",)),
    ("mistake", RECIPIENT_MISTAKES, "feeds", FEED_COMMANDS),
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
    ("failure", ("killed",), "hook", ("none", "audit_row", *FAULTY_HOOKS)),
    # Only `comity adopt` and `comity export --list` record a file that another system delivers.
    ("list_source", ("delivered",), "runner", (*DAGSTER_RUNNERS, "export")),
    ("mistake", ("forgotten_option", "unadopted_list"), "list_source", ("delivered",)),
    ("mistake", ("forgotten_option",), "runner", ("export",)),
    ("mistake", ("unadopted_list",), "runner", DAGSTER_RUNNERS),
    ("mistake", ("unordered_list", "failed_list", "edited_list", "fixture_list"), "list_source", ("step",)),
    ("mistake", ("edited_in_place",), "list_source", ("step",)),
    # A step's list that is missing on one machine is still applied, from the node's index.
    ("mistake", ("missing_list",), "list_source", ("delivered",)),
    # The other runners' projects don't write a list.
    ("mistake", ("unordered_list",), "runner", (*DAGSTER_RUNNERS, "script")),
    ("mistake", ("failed_list",), "runner", DAGSTER_RUNNERS),
    # The filtered table is a governed step's output, and that step can't import a list.
    ("mistake", ("stale_upstream",), "source", ("governed",)),
    ("mistake", ("stale_upstream",), "list_source", ("step",)),
    # `comity export` has no separate upload step, and an agent's query runs no code that could pause it.
    ("mistake", ("upload_only",), "runner", (*DAGSTER_RUNNERS, "script", "exec", "dbt", "agent")),
    ("mistake", MID_RUN_MISTAKES, "runner", (*DAGSTER_RUNNERS, "script", "exec", "dbt", "export")),
    # A grace period matters only if an export is sent some time after it was filtered.
    ("grace", ("running",), "mistake", ("upload_only", "mid_run_opt_out")),
    ("mistake", ("stripped_zeros",), "ids", ("padded",)),
    ("mistake", ("float_ids",), "ids", NUMERIC_IDS),
    # A mistake needs an export that works without it. A list can't filter rounded IDs, or the rows of a view.
    ("mistake", MISTAKES, "ids", ("text", *NUMERIC_IDS)),
    ("store", ("dbt_view",), "mistake", ("none", "stale_upstream")),
    # An upload step can't send a sealed export.
    ("mistake", UPLOAD_MISTAKES, "sealing", ("off",)),
    ("mistake_time", ("during_faults", "after_faults"), "mistake", MISTAKES),
    *(("mistake", PROJECT_MISTAKES, dimension, values) for dimension, values in PROJECT_VALUES.items()),
    # Comity can't tell that a renamed `comity exec` output is still sent, and doesn't scan a command's code.
    ("mistake", ("renamed_export", "reviewed_rename"), "runner", ("dagster", "script", "export", "dbt")),
    ("mistake", ("own_file",), "runner", ("dagster", "script")),
    ("mistake", ("exported_view",), "runner", ("export",)),
    ("mistake", ("exported_view",), "source", ("governed",)),
    ("mistake", ("new_model", *COPYING_MISTAKES), "runner", ("dbt",)),
    ("mistake", ("unrecorded_copy", "source_copy"), "source", ("governed",)),
)


@dataclass(frozen=True)
class Combination:
    """One value of each dimension.

    Attributes:
        mistake: what the user does wrong, as `mistakes`, `recipient_episode`, and `project_episode` describe.
        mistake_time: whether the mistake is made and corrected before or after the faults, or lasts throughout them.
        list_source: whether a governed step writes the lists, or another system delivers them as files.
        grace: whether the list filters have a `within_days` period, which outlasts the episode.
        store: `duckdb` is Comity's DuckDB store. `custom` is the project's own IO manager, or its `save` function, and
            `lossy` is one that omits a column, so that its table differs from the file that the node shares.
        result: the format in which the step passes its table to Comity, or of an external source of `comity export`.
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
        hook: what the export's dbt hook does. The `FAULTY_HOOKS` write data that the policy may withhold.
        hook_time: whether that is a pre-hook, a post-hook inside or after the transaction, or an `on-run-end` hook.
        failure: how a dbt build fails before it is retried. `hook_error` and `killed` come after dbt's commit.
        lineage: whether a macro in the upstream model renames a column, which can require a follow-up decision.
        feeds: unless it is `none`, the export has a recipient, and this option of `comity export` sends it.
    """

    seed: int
    mistake: str
    mistake_time: str
    runner: str
    list_source: str
    grace: str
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
    feeds: str

    @property
    def values(self) -> dict[str, str]:
        return {name: value for name, value in asdict(self).items() if name != "seed"}

    @property
    def restrictions(self) -> frozenset[str]:
        return frozenset({self.restriction, self.second_restriction} - {"none"}) | self.implied_restrictions

    @property
    def implied_restrictions(self) -> frozenset[str]:
        """The restrictions that the runner or the mistake needs, whichever ones were drawn."""
        implied = set()
        if self.runner == "export" or self.mistake in UPLOAD_MISTAKES:
            implied.add("allowlist")
        if self.mistake == "shared_purpose":
            implied.add("pseudonymize")
        if self.mistake not in ("none", "mid_run_policy", *RECIPIENT_MISTAKES):
            has_consent = "consent" in (self.restriction, self.second_restriction)
            # Damage to a consent list only excludes more people.
            implied.add("consent" if has_consent and self.mistake not in DAMAGE_MISTAKES else "opt_out")
        return frozenset(implied)

    @property
    def first_restrictions(self) -> frozenset[str]:
        """The restrictions before any policy change."""
        if "policy_change" in self.faults or self.mistake == "mid_run_policy":
            return (self.restrictions - {self.restriction}) | self.implied_restrictions
        return self.restrictions

    @property
    def imports_lists(self) -> bool:
        return self.runner == "export" and self.list_source == "delivered"

    @property
    def filters_upstream(self) -> bool:
        """Whether the list filters apply to a table before the export, instead of the export."""
        return self.mistake == "stale_upstream"

    @property
    def filters_agents(self) -> bool:
        """Whether the list filters also apply to everything that an agent reads."""
        return self.mistake != "none" and self.reader == "agent"

    @property
    def faults(self) -> list[str]:
        return [fault for fault in (self.fault, self.second_fault) if fault != "none"]

    @property
    def is_ordinary(self) -> bool:
        """Whether Comity has no documented reason to refuse the first write, or to refuse reading it."""
        return (
            (self.sealing == "off" or (self.store in FILE_STORES and self.runner != "export"))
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
    # The remaining exclusions involve more dimensions. A mistake needs an export that can be sealed, if it has to be.
    is_sealable = values.get("store", "csv") in FILE_STORES and values.get("runner") != "export"
    if values.get("mistake") in MISTAKES and values.get("sealing") == "on" and not is_sealable:
        return False
    # In a project from `comity init`, only dbt writes SQL, and `comity export` reads only recorded tables with it.
    if values.get("mistake") in PROJECT_MISTAKES and {"runner", "result", "source"} <= values.keys():
        results = {"dbt": ("query",), "dagster": ("pandas",), "script": ("pandas",)}
        if values["source"] == "governed":
            results["export"] = ("query",)
        if values["result"] not in results.get(values["runner"], FILE_RESULTS):
            return False
    # The hook that pauses a dbt build needs DuckDB.
    is_paused_dbt = values.get("mistake") in MID_RUN_MISTAKES and values.get("runner") in DBT_RUNNERS
    if is_paused_dbt and values.get("warehouse") == "postgresql":
        return False
    # Dagster and scripts can't write a file with SQL.
    is_queried_file = values.get("result") == "query" and values.get("store") == "parquet"
    return not is_queried_file or values.get("runner", "agent") in ("agent", "export")


def draw_combination(seed: int, pinned_values: Mapping[str, str]) -> Combination:
    """Draw each dimension from the values that `pinned_values` allows, and that fit those drawn so far."""
    choices = DIMENSIONS | {name: _select_values(name, text) for name, text in pinned_values.items()}
    fixed_values = {name: values[0] for name, values in choices.items() if len(set(values)) == 1}
    rng = Random(seed)
    share_check = Random(seed // EPISODES_PER_DEPLOYMENT).choice(choices["share_check"])
    for _ in range(100):
        values = {"share_check": share_check, **fixed_values}
        for name, candidates in choices.items():
            possible_values = [value for value in candidates if is_possible(values | {name: value})]
            if name not in values and possible_values:
                values[name] = rng.choice(possible_values)
        if len(values) == len(DIMENSIONS) and is_possible(values):
            return Combination(seed, **values)
    raise ValueError(f"No combination has the values {format_values(pinned_values)}.")


def _select_values(dimension: str, text: str) -> list[str]:
    """Return the values that `text` selects: one value, several as in `a+b`, or all others as in `not:a+b`."""
    names = text.removeprefix("not:").split("+")
    for name in names:
        if name not in DIMENSIONS.get(dimension, ()):
            raise ValueError(f"{dimension}={name} is not in DIMENSIONS.")
    return [value for value in DIMENSIONS[dimension] if (value in names) != text.startswith("not:")]


def iter_pairs(values: Mapping[str, str]) -> Iterator[tuple[tuple[str, str], ...]]:
    return itertools.combinations(sorted(values.items()), 2)


def format_values(values: Mapping[str, str]) -> str:
    return ",".join(f"{name}={value}" for name, value in values.items())


def parse_values(text: str) -> dict[str, str]:
    return dict(entry.split("=") for entry in text.split(",") if entry)
