"""A Dagster project with a real node, whose tables a test can write in any store, edit, adopt, and inspect."""

import os
import sys
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib.util import find_spec
from operator import methodcaller
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pytest
from dagster_duckdb import DuckDBResource
from dagster_duckdb_pandas import DuckDBPandasIOManager

import comity
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from command_line import CommandResult, run_comity
from dagster_runs import NO_COMPUTE_LOGS
from study_coalitions import (
    BASE,
    INSTITUTE,
    NORTH,
    StudyHarness,
    StudyMember,
    build_policy_toml,
    run_study_harness,
)

COMITY_STORES = ("files", "duckdb")
PATH_STORES = ("csv", "parquet", "folder")
"""The stores in which an asset's function writes its own files, at a declared location."""
STORES = ("pickle", *COMITY_STORES, "pandas", *PATH_STORES, "table", "delta")
"""`pandas` is Dagster's own DuckDB IO manager, and `table` is a `comity.Table` in DuckDB."""
IS_THOROUGH = bool(os.environ.get("COMITY_THOROUGH"))
DROP_PERSONAL = """
@id("no-personal") @mode("restrict") @reason("personal")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
PROJECTS: dict[str, "Project"] = {}
"""The running projects by directory, from which each project's `definitions.py` gets its assets."""


def list_available_stores() -> list[str]:
    """Return `STORES`, without Delta Lake unless it is installed."""
    return [store for store in STORES if store != "delta" or find_spec("dagster_deltalake_pandas")]


@dataclass
class ProjectAsset:
    """An asset, and the value that its function writes. An external asset has no function."""

    store: str
    value: Any
    deps: Sequence[Any] = ()
    is_external: bool = False
    options: dict[str, Any] = field(default_factory=dict)


@dataclass
class Project:
    harness: StudyHarness
    node: StudyMember
    folder: Path
    assets: dict[str, ProjectAsset] = field(default_factory=dict)
    extra: list[Any] = field(default_factory=list)
    """Functions that return additional asset definitions."""
    options: dict[str, Any] = field(default_factory=dict)
    """Additional arguments for `govern`."""
    partner: StudyMember | None = None
    has_default: bool = True

    @property
    def data(self) -> Path:
        return self.folder / "data"

    @property
    def file(self) -> Path:
        return self.folder / "code" / "stored_definitions.py"

    def set_policy(
        self, entries: Mapping[str, str], rules: str = "", more: str = "", top_level_settings: str = ""
    ) -> None:
        """Create the coalition `home` or change its policy. With `has_default`, other assets are internal."""
        assets = {
            # The assets write their own fixtures, which Comity would otherwise treat as uploads.
            **{
                f"*/{name}": f'{entry}\nown_writes = ["to_csv", "to_parquet"]'
                for name, entry in entries.items()
            },
            **({f"{NORTH}/**": "internal"} if self.has_default else {}),
        }
        policy = top_level_settings + build_policy_toml(assets, more=more)
        (self.file.parent / "comity").mkdir(exist_ok=True)
        (self.file.parent / "comity/policy.toml").write_text(policy)
        (self.file.parent / "comity/policy.cedar").write_text(BASE + DROP_PERSONAL + rules)
        if self.node.stop is None:
            self.harness.create_coalition("home", [self.node], policy, DROP_PERSONAL + rules)
        else:
            self.harness.change_policy("home", [self.node], policy, DROP_PERSONAL + rules)

    def join_study(self, *names: str) -> None:
        """Join a second coalition, with a partner, whose policy covers the given assets and the partner's own."""
        self.partner = self.harness.member(INSTITUTE)
        assets = {**{f"{NORTH}/{name}": "internal" for name in names}, f"{INSTITUTE}/**": "internal"}
        self.harness.create_coalition("study", [self.node, self.partner], build_policy_toml(assets))

    def add(
        self, name: str, value: Any, store: str = "pickle", deps: Sequence[Any] = (), **options: Any
    ) -> None:
        """Define an asset. `options` are passed to `dg.asset`, and `value` may be a function of the partition key."""
        self.assets[name] = ProjectAsset(store, value, deps, options=options)

    def add_external(self, name: str, value: pd.DataFrame, **options: Any) -> Path:
        """Define an external CSV file, write it, and return its path."""
        self.assets[name] = ProjectAsset("csv", value, is_external=True, options=options)
        value.to_csv(self.get_path(name), index=False)
        return self.get_path(name)

    def get_path(self, name: str) -> Path:
        store = self.assets[name].store
        return self.data / (f"{name}.{store}" if store in ("csv", "parquet") else name)

    def load(self, name: str) -> Any:
        return pd.read_pickle(self.get_path(name))  # noqa: S301  # the test wrote this file

    def execute_sql(self, store: str, sql: str) -> list[Any]:
        with duckdb.connect(self.data / f"{store}_store.duckdb") as connection:
            return connection.execute(sql).fetchall()

    def build_definitions(self, *, is_governed: bool = True) -> dg.Definitions:
        resources = {
            "io_manager": dg.FilesystemIOManager(base_dir=str(self.data)),
            "files": GovernedFilesIOManager(base=str(self.data / "files")),
            "duckdb": GovernedDuckDBIOManager(database=str(self.data / "duckdb_store.duckdb")),
            "pandas": DuckDBPandasIOManager(database=str(self.data / "pandas_store.duckdb")),
            "warehouse": DuckDBResource(database=str(self.data / "table_store.duckdb")),
        }
        if any(asset.store == "delta" for asset in self.assets.values()):
            from dagster_deltalake import LocalConfig
            from dagster_deltalake_pandas import DeltaLakePandasIOManager

            resources["delta"] = DeltaLakePandasIOManager(
                root_uri=str(self.data / "delta"), storage_options=LocalConfig(), overwrite_schema=True
            )
        assets = [self._build_asset(name, is_governed=is_governed) for name in self.assets]
        defs = dg.Definitions([*assets, *(build() for build in self.extra)], resources=resources)
        options = {"home": self.node.home, "code_root": self.file.parent, "purpose": "study", **self.options}
        return govern(defs, **options) if is_governed else defs

    def _build_asset(self, name: str, *, is_governed: bool) -> Any:
        asset = self.assets[name]
        path = self.get_path(name)
        options = {"deps": asset.deps, **asset.options}
        if asset.store in (*PATH_STORES, "table"):
            location = comity.Table(name, "warehouse") if asset.store == "table" else str(path)
            options["metadata"] = {"comity/data": location, **options.get("metadata", {})}
        if asset.is_external:
            return dg.AssetSpec(name, **options)

        def get_value(context) -> Any:
            return asset.value(context.partition_key) if callable(asset.value) else asset.value

        def return_table(context) -> pd.DataFrame:
            return get_value(context)

        def write_files(context) -> None:
            if asset.store == "csv":
                get_value(context).to_csv(path, index=False)
            elif asset.store == "parquet":
                get_value(context).to_parquet(path)
            elif asset.store == "folder":
                path.mkdir(exist_ok=True)
                get_value(context).to_parquet(path / "part-0.parquet")

        def return_query(context) -> comity.Query:
            # The file stands for a source table, so the scan for an export's own writes must not see this call.
            rows = self.folder / "rows.parquet"
            methodcaller("to_parquet", rows)(get_value(context))
            return comity.Query(f"select * from read_parquet('{rows}')")

        def create_table(context) -> None:
            self.execute_sql("table", f'create or replace table "{name}" as {return_query(context).sql}')

        if asset.store == "table":
            function = return_query if is_governed else create_table
            options["required_resource_keys"] = {"warehouse"}
        elif asset.store in (*PATH_STORES, "nowhere"):
            function = write_files
        else:
            function = (
                return_table if isinstance(asset.value, pd.DataFrame) or callable(asset.value) else get_value
            )
            options["io_manager_key"] = "io_manager" if asset.store == "pickle" else asset.store
        return dg.asset(name=name, **options)(function)

    def run(
        self, *names: str, partition: str | None = None, is_governed: bool = True, config: Any = None
    ) -> Any:
        """Materialize some assets, or all of them, and return the result whether or not the run succeeds."""
        defs = self.build_definitions(is_governed=is_governed)
        with dg.DagsterInstance.get() as instance:
            return dg.materialize(
                defs.assets,
                selection=list(names) or None,
                resources=defs.resources,
                partition_key=partition,
                run_config=config,
                instance=instance,
                raise_on_error=False,
            )

    def write_outside(self, *names: str, partition: str | None = None) -> None:
        """Write some assets, or all of them, without a record. Comity's own IO managers need audit mode for that."""
        names = names or tuple(name for name, asset in self.assets.items() if not asset.is_external)
        audited_names = [name for name in names if self.assets[name].store in COMITY_STORES]
        if others := [name for name in names if name not in audited_names]:
            assert self.run(*others, partition=partition, is_governed=False).success
        if audited_names:
            with self.audit_mode(*audited_names):
                assert self.run(*audited_names, partition=partition).success

    def edit(self, name: str, value: Any) -> None:
        self.assets[name].value = value
        self.write_outside(name)

    @contextmanager
    def audit_mode(self, *patterns: str) -> Generator[None]:
        self.node.comity("audit-mode", "start", *patterns)
        yield
        self.node.comity("audit-mode", "end", *patterns)

    def call(self, *arguments: str, status: int | None = None) -> CommandResult:
        return run_comity(*arguments, "--file", self.file, "--home", self.node.home, status=status)

    def adopt(self, selection: str = "*", *arguments: str) -> dict[str, str]:
        """Run `comity adopt`, and map each asset that isn't current to `adopted` or the reason that it was skipped."""
        result = self.call("adopt", selection, *arguments, "--json")
        assert result.output, result.errors
        report = result.json
        return {entry["asset"]: "adopted" for entry in report["adopted"]} | {
            entry["asset"]: entry["why"] for entry in report["left_out"]
        }

    def inspect(self, selection: str = "*") -> dict[str, dict[str, Any]]:
        """Run `comity inspect`, check its exit status, and return each asset's entry. The status may be `skipped`."""
        return parse_inspection(self.call("inspect", selection, "--json"))

    def inspect_statuses(self, selection: str = "*") -> dict[str, str]:
        return {name: entry["status"] for name, entry in self.inspect(selection).items()}

    def read_files(self) -> dict[Path, bytes | None]:
        return {path: path.read_bytes() if path.is_file() else None for path in self.data.rglob("*")}


def parse_inspection(result: CommandResult) -> dict[str, dict[str, Any]]:
    assert result.output, result.errors
    report = result.json
    has_failed = any(entry["status"] not in ("matches", "columns_match") for entry in report["assets"])
    assert result.status == int(has_failed), result
    skipped = {entry["asset"]: {"status": "skipped", "reason": entry["why"]} for entry in report["left_out"]}
    return skipped | {entry["asset"]: entry for entry in report["assets"]}


@contextmanager
def open_project(folder: Path) -> Generator[Project]:
    """Yield a project without assets. Its node starts when the test sets a policy."""
    with run_study_harness() as harness, pytest.MonkeyPatch.context() as patch:
        project = Project(harness, harness.member(NORTH), folder)
        for directory in (project.data, project.file.parent, folder / "dagster"):
            directory.mkdir()
        (folder / "dagster/dagster.yaml").write_text(NO_COMPUTE_LOGS)
        project.file.write_text(
            f"import stored_projects\ndefs = stored_projects.PROJECTS[{str(folder)!r}].build_definitions()\n"
        )
        patch.setenv("DAGSTER_HOME", str(folder / "dagster"))
        patch.setitem(PROJECTS, str(folder), project)
        # Importing the definitions changes both of these, so make sure that they are restored.
        patch.setattr(sys, "path", list(sys.path))
        patch.setitem(sys.modules, project.file.stem, None)
        yield project
