"""Tests how `comity dev` loads and runs a project.

The project is found and imported the way Dagster does it, its tables are stored in files, and its own files are not
changed.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pytest

from comity.dagster_bridge import GovernedFilesIOManager
from comity.dagster_bridge.projects.program import (
    CAUSES_MAX,
    ProjectError,
    describe_project,
    format_project_traceback,
    load_governed_project,
    run_once,
)
from fake_node import FakeNode

ASSET = """
import dagster as dg
import pandas as pd

@dg.asset
def table() -> pd.DataFrame:
    return pd.DataFrame({"a": [1]})
"""


@pytest.fixture(autouse=True)
def isolated_imports(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """What a project imports of its own is forgotten again."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for name, module in list(sys.modules.items()):
        if str(getattr(module, "__file__", "")).startswith(str(tmp_path)):
            del sys.modules[name]


def write_project(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def load_project(
    node: FakeNode, folder: Path, *, file: Path | None = None, module: str = "", **more: Any
) -> dg.Definitions:
    settings: dict[str, Any] = {
        "search": [],
        "home": str(node.home),
        "base": str(folder / "own"),
        "purpose": "dev",
        **more,
    }
    return load_governed_project(file=str(file) if file else "", module=module, **settings)


def list_asset_names(definitions: dg.Definitions) -> list[str]:
    return [asset["asset"] for asset in describe_project(definitions)["assets"]]


def test_loads_standalone_file(node: FakeNode, tmp_path: Path) -> None:
    write_project(tmp_path / "beside.py", "NAME = 'found'\n")
    text = f"from beside import NAME\n{ASSET}\ndefs = dg.Definitions([table])\n"
    assert list_asset_names(
        load_project(node, tmp_path, file=write_project(tmp_path / "a_project.py", text))
    ) == ["table"]


def test_file_in_package_is_imported_by_qualified_name(node: FakeNode, tmp_path: Path) -> None:
    write_project(tmp_path / "pack" / "__init__.py", "")
    write_project(tmp_path / "pack" / "assets.py", ASSET)
    text = "import dagster as dg\nfrom .assets import table\nassert __name__ == 'pack.definitions'\n"
    file = write_project(tmp_path / "pack" / "definitions.py", f"{text}\ndefs = dg.Definitions([table])\n")
    assert list_asset_names(load_project(node, tmp_path, file=file)) == ["table"]


def test_loads_module_by_name(node: FakeNode, tmp_path: Path) -> None:
    write_project(tmp_path / "src" / "named" / "__init__.py", f"{ASSET}\ndefs = dg.Definitions([table])\n")
    assert list_asset_names(load_project(node, tmp_path, module="named", search=[str(tmp_path / "src")])) == [
        "table"
    ]


def test_missing_module_error_reports_module_name(node: FakeNode, tmp_path: Path) -> None:
    write_project(tmp_path / "shop" / "__init__.py", "")
    write_project(tmp_path / "shop" / "definitions.py", "import sho")
    for name, missing in (("shopp", "shopp"), ("shop.definition", "shop.definition"), ("shop.a.b", "shop.a")):
        with pytest.raises(ProjectError, match=f"No module named {missing}\\."):
            load_project(node, tmp_path, module=name, search=[str(tmp_path)])
    # A mistake within the project keeps its traceback.
    with pytest.raises(ModuleNotFoundError):
        load_project(node, tmp_path, module="shop.definitions")


def test_project_loads_with_its_working_directory_and_dotenv(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(Path.cwd())
    monkeypatch.setenv("DAGSTER_HOME", "/of/the/trial")
    monkeypatch.setenv("A_SETTING", "before")
    write_project(tmp_path / "settings.txt", "a line")
    write_project(tmp_path / ".env", "DAGSTER_HOME=/of/real/runs\nA_SETTING=after\n")
    text = f"""{ASSET}
import os
from pathlib import Path
assert Path("settings.txt").read_text() == "a line"
assert (os.environ["A_SETTING"], os.environ["DAGSTER_HOME"]) == ("after", "/of/the/trial")
"""
    file = write_project(tmp_path / "deep" / "y.py", text)
    assert list_asset_names(load_project(node, tmp_path, file=file, directory=str(tmp_path))) == ["table"]


@pytest.mark.parametrize(
    "end",
    ["", "@dg.definitions\ndef defs():\n    return dg.Definitions([table])\n"],
    ids=["loose assets", "lazy"],
)
def test_loads_loose_assets_and_lazy_definitions(node: FakeNode, tmp_path: Path, end: str) -> None:
    assert list_asset_names(
        load_project(node, tmp_path, file=write_project(tmp_path / "p.py", f"{ASSET}\n{end}"))
    ) == ["table"]


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        (
            f"{ASSET}\na = dg.Definitions([table])\nb = dg.Definitions()\n",
            "more than one Definitions object: a, b",
        ),
        ("import dagster as dg\n", "no Definitions"),
    ],
)
def test_missing_or_ambiguous_definitions_raise_project_error(
    node: FakeNode, tmp_path: Path, text: str, expected_message: str
) -> None:
    with pytest.raises(ProjectError, match=expected_message):
        load_project(node, tmp_path, file=write_project(tmp_path / "q.py", text))


@pytest.mark.slow
def test_tables_are_written_to_preview_instead_of_project_store(node: FakeNode, tmp_path: Path) -> None:
    production_dir = tmp_path / "real"
    text = f"""{ASSET}
defs = dg.Definitions([table], resources={{"io_manager": dg.FilesystemIOManager(base_dir={str(production_dir)!r})}})
"""
    definitions = load_project(node, tmp_path, file=write_project(tmp_path / "r.py", text))
    job = definitions.resolve_implicit_global_asset_job_def()
    assert job.execute_in_process().success
    assert (tmp_path / "own" / "table").is_file()
    # A node of whose list nothing is known governs what is asked; here it says that no policy speaks of it.
    assert describe_project(definitions)["assets"] == [{"asset": "table", "unbound": "", "stored_by": ""}]
    assert not production_dir.exists()
    # A folder with tables of the first release goes on with its IO manager.
    write_project(tmp_path / "own" / "table.parquet.comity", "")
    resources = load_project(node, tmp_path, file=tmp_path / "r.py").resources or {}
    assert isinstance(resources["io_manager"], GovernedFilesIOManager)
    job = load_project(node, tmp_path, file=tmp_path / "r.py").resolve_implicit_global_asset_job_def()
    assert job.execute_in_process().success


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_source_assets_are_loaded_by_project_io_manager(node: FakeNode, tmp_path: Path) -> None:
    text = f"""{ASSET}
class Real(dg.ConfigurableIOManager):
    def handle_output(self, context, obj): raise SystemExit
    def load_input(self, context): return context.asset_key.to_user_string()

@dg.observable_source_asset
def observed(): return dg.DataVersion("1")

@dg.asset(deps=["only_named"])
def reads(observed, source, spec):
    assert (observed, source, spec) == ("observed", "source", "spec")
    return 1

defs = dg.Definitions(
    [table, reads, observed, dg.SourceAsset("source"), dg.AssetSpec("spec")], resources={{"io_manager": Real()}}
)
"""
    definitions = load_project(
        node, tmp_path, file=write_project(tmp_path / "x.py", text), outside="outside.test"
    )
    assert describe_project(definitions)["outside"] == ["observed", "only_named", "source", "spec"]
    assert definitions.resolve_implicit_global_asset_job_def().execute_in_process().success
    input_assets = {input_spec.asset for request in node.steps for input_spec in request.inputs}
    assert input_assets == {f"outside.test/{name}" for name in ("observed", "only_named", "source", "spec")}


def test_already_governed_project_runs_against_dev_node(node: FakeNode, tmp_path: Path) -> None:
    text = f"""{ASSET}
from comity.dagster_bridge import govern, partner_assets

@dg.asset(ins={{"south": dg.AssetIn(["south.example", "released"])}})
def pooled(table, south):
    assert list(south) == ["days"]
    return south

defs = govern(dg.Definitions([table, pooled, *partner_assets()]), purpose="analytics")
"""
    write_project(tmp_path / "comity" / "samples" / "south.example" / "released.csv", "days\n7\n")
    definitions = load_project(node, tmp_path, file=write_project(tmp_path / "w.py", text))
    assert definitions.resolve_implicit_global_asset_job_def().execute_in_process().success
    assert [(request.step, request.purpose) for request in node.steps] == [
        ("table", "dev"),
        ("pooled", "dev"),
    ]


def test_description_lists_unhashable_and_externally_stored_assets(node: FakeNode, tmp_path: Path) -> None:
    text = f"""{ASSET}
@dg.asset
def written() -> None: ...

@dg.asset(io_manager_key="warehouse")
def elsewhere() -> pd.DataFrame: ...

defs = dg.Definitions([table, written, elsewhere], resources={{"warehouse": dg.mem_io_manager}})
"""
    description = describe_project(load_project(node, tmp_path, file=write_project(tmp_path / "s.py", text)))
    assert {asset["asset"]: bool(asset["unbound"]) for asset in description["assets"]} == {
        "table": False,
        "written": True,
        "elsewhere": False,
    }
    assert {asset["asset"]: asset["stored_by"] for asset in description["assets"]} == {
        "table": "",
        "written": "its function",
        "elsewhere": "the resource warehouse",
    }


@pytest.mark.parametrize("is_allowed", [False, True])
def test_other_io_managers_write_only_if_the_project_allows_it(
    node: FakeNode, tmp_path: Path, *, is_allowed: bool
) -> None:
    real = tmp_path / "real"
    text = f"""{ASSET}
from comity.dagster_bridge import govern

@dg.asset(io_manager_key="warehouse")
def elsewhere(table): return table

defs = dg.Definitions([table, elsewhere], resources={{"warehouse": dg.FilesystemIOManager(base_dir={str(real)!r})}})
defs = govern(defs, preview_writes={"allow" if is_allowed else "refuse"!r})
"""
    definitions = load_project(node, tmp_path, file=write_project(tmp_path / "o.py", text))
    result = definitions.resolve_implicit_global_asset_job_def().execute_in_process(raise_on_error=False)
    assert (tmp_path / "own" / "table").is_file()
    assert result.success == (real / "elsewhere").exists() == is_allowed


def test_run_once_executes_job_or_selection(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DAGSTER_HOME", str(tmp_path))
    write_project(tmp_path / "dagster.yaml", "telemetry:\n  enabled: false\n")
    text = f"""{ASSET}
@dg.asset
def fails(table: pd.DataFrame) -> pd.DataFrame:
    return int("a mistake")

@dg.asset
def never(fails: pd.DataFrame) -> pd.DataFrame: ...

defs = dg.Definitions([table, fails, never], jobs=[dg.define_asset_job("tables", selection="table")])
"""
    definitions = load_project(node, tmp_path, file=write_project(tmp_path / "t.py", text))
    assert describe_project(definitions)["jobs"] == ["tables"]
    report = run_once(definitions, job="tables")
    assert (report["success"], [outcome["assets"] for outcome in report["outcomes"]]) == (True, [["table"]])
    report = run_once(definitions, select="*")
    assert not report["success"]
    assert [(outcome["assets"], outcome["outcome"]) for outcome in report["outcomes"]] == [
        (["table"], "ungoverned"),
        (["fails"], "failed"),
        (["never"], "not begun"),
    ]
    assert "a mistake" in report["outcomes"][1]["message"]
    assert f'File "{tmp_path / "t.py"}", line 11, in fails' in report["outcomes"][1]["message"]
    broken_resource = dg.ResourceDefinition(lambda _: 1 / 0)
    report = run_once(
        dg.Definitions(
            [dg.asset(name="a", required_resource_keys={"r"})(lambda: 1)], resources={"r": broken_resource}
        )
    )
    assert "ZeroDivisionError" in report["outcomes"][0]["message"]
    with pytest.raises(ProjectError, match="Job 'nightly' was not found"):
        run_once(definitions, job="nightly")
    with pytest.raises(ProjectError, match="does not match any asset"):
        run_once(definitions, select="key:nothing")


@pytest.mark.slow
def test_partitioned_assets_require_partition_option(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DAGSTER_HOME", str(tmp_path))
    write_project(tmp_path / "dagster.yaml", "telemetry:\n  enabled: false\n")
    text = f"""{ASSET}
@dg.asset(partitions_def=dg.StaticPartitionsDefinition(["north", "south"]))
def clinics() -> pd.DataFrame:
    return pd.DataFrame({{"a": [1]}})

@dg.asset(partitions_def=dg.StaticPartitionsDefinition(["1", "2"]))
def wards() -> pd.DataFrame:
    return pd.DataFrame({{"a": [2]}})

defs = dg.Definitions([table, clinics, wards], jobs=[dg.define_asset_job("daily", selection="clinics")])
"""
    definitions = load_project(node, tmp_path, file=write_project(tmp_path / "v.py", text))
    for options, message in (
        ({"select": "key:clinics"}, "clinics: .* --partition south"),
        ({"job": "daily"}, "daily: .* --partition south"),
        ({"job": "daily", "partition": "west"}, "daily: it has no partition 'west'"),
    ):
        with pytest.raises(ProjectError, match=message):
            run_once(definitions, **options)
    for partition, expected_assets in (
        ("", {"table"}),
        ("north", {"table", "clinics"}),
        ("1", {"table", "wards"}),
    ):
        report = run_once(definitions, select="*", partition=partition)
        assert report["success"]
        assert {
            outcome["assets"][0] for outcome in report["outcomes"] if outcome["outcome"] != "left out"
        } == expected_assets


def test_traceback_shows_only_project_frames(node: FakeNode, tmp_path: Path) -> None:
    file = write_project(tmp_path / "u.py", "def f():\n    return 1 / 0\n\nf()\n")
    with pytest.raises(ZeroDivisionError) as raised:
        load_project(node, tmp_path, file=file)
    lines = format_project_traceback(raised.value)
    assert lines[-1] == "ZeroDivisionError: division by zero"
    frame_lines = [
        line for line in lines if line.strip().startswith("File") and "test_project_loading" not in line
    ]
    assert all(str(file) in line for line in frame_lines)
    assert len(frame_lines) == 2


def test_traceback_shows_last_causes_of_exception_chain() -> None:
    errors = [ValueError(f"link {number}") for number in range(CAUSES_MAX + 3)]
    # The chain is a circle.
    for error, cause in zip(errors, [*errors[1:], errors[0]], strict=True):
        error.__cause__ = cause
    with pytest.raises(ValueError, match="link 0") as raised:
        raise errors[0]
    lines = format_project_traceback(raised.value)
    causes = [line for cause in errors[-CAUSES_MAX:] for line in ("Caused by:", f"ValueError: {cause}")]
    assert lines[lines.index("ValueError: link 0") + 1 :] == causes


@pytest.mark.slow
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_missing_dbt_manifest_error_suggests_dbt_parse(
    node: FakeNode, tmp_path: Path, *, is_wrapped: bool
) -> None:
    """A component of Dagster wraps the error in one that names only the component's file."""
    manifest = tmp_path / "target/manifest.json"
    text = f"""
from dagster_dbt import dbt_assets

try:
    @dbt_assets(manifest={str(manifest)!r})
    def models(): ...
except Exception as error:
    {"raise RuntimeError('defs.yaml') from error" if is_wrapped else "raise"}
"""
    with pytest.raises(Exception, match=r"defs\.yaml" if is_wrapped else "manifest") as raised:
        load_project(node, tmp_path, file=write_project(tmp_path / "w.py", text))
    *_, cause, advice = format_project_traceback(raised.value)
    assert f"{manifest} does not exist" in cause
    assert "Run `dbt parse`" in advice
