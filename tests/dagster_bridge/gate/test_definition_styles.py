"""Tests that steps are governed the same way however definitions are assembled and runs are started."""

import datetime as dt
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from dagster._cli.asset import asset_cli
from dagster._cli.job import job_cli

from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.protocol.errors import ConfigError
from dagster_runs import get_materialization_metadata, get_step_failure, materialize, normalize_event_log
from fake_node import FakeNode, decide_execute, decide_refuse, decide_ungoverned, make_restrict_decider

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.filterwarnings("ignore::dagster.PreviewWarning"),
    pytest.mark.filterwarnings("ignore::dagster.SupersessionWarning"),
]


class Study:
    """Definitions of one table, and whether its function ran."""

    def __init__(self, node: FakeNode, folder: Path) -> None:
        self.node = node
        self.executed_assets: list[str] = []
        self.base = folder / "own"
        self.resources = {"io_manager": GovernedFilesIOManager(base=str(self.base))}

    def asset(self, name: str = "released", **options: Any) -> dg.AssetsDefinition:
        executed_assets = self.executed_assets

        def made() -> pd.DataFrame:
            executed_assets.append(name)
            return pd.DataFrame({"inst": [901], "time": [5]})

        return dg.asset(name=name, retry_policy=dg.RetryPolicy(max_retries=2), **options)(made)

    def govern(self, **definitions: Any) -> dg.Definitions:
        options: dict[str, Any] = {"resources": self.resources, **definitions}
        defs = dg.Definitions(**options)
        return govern(defs, home=self.node.home, wait_max_s=0.0)

    def build_merged_job(self, part: dg.Definitions) -> dg.JobDefinition:
        defs = dg.Definitions.merge(part, dg.Definitions(resources=self.resources))
        return govern(defs, home=self.node.home, wait_max_s=0.0).resolve_implicit_global_asset_job_def()

    def columns(self, name: str = "released") -> list[str]:
        return pq.read_table(self.base / f"{name}.parquet").column_names


@pytest.fixture
def study(node: FakeNode, tmp_path: Path) -> Study:
    node.default_decision = make_restrict_decider(["time"])
    return Study(node, tmp_path)


def of_a_job(study: Study) -> dg.JobDefinition:
    job = dg.define_asset_job("nightly", selection=dg.AssetSelection.groups("exports"))
    asset = study.asset(group_name="exports")
    return study.govern(assets=[asset, study.asset("other")], jobs=[job]).resolve_job_def("nightly")


def of_a_job_with_an_own_executor(study: Study) -> dg.JobDefinition:
    job = dg.define_asset_job("nightly", selection="released", executor_def=dg.in_process_executor)
    return study.govern(assets=[study.asset()], jobs=[job]).resolve_job_def("nightly")


def of_all_assets(study: Study) -> dg.JobDefinition:
    return study.govern(assets=[study.asset()]).resolve_implicit_global_asset_job_def()


def of_a_schedule(study: Study) -> dg.JobDefinition:
    schedule = dg.ScheduleDefinition(
        name="nightly", target=dg.AssetSelection.assets("released"), cron_schedule="0 1 * * *"
    )
    defs = study.govern(assets=[study.asset()], schedules=[schedule])
    context = dg.build_schedule_context(scheduled_execution_time=dt.datetime(2026, 1, 1, tzinfo=dt.UTC))
    requests = schedule.evaluate_tick(context).run_requests
    assert len(requests or ()) == 1
    return defs.resolve_job_def(schedule.job_name)


def of_a_sensor(study: Study) -> dg.JobDefinition:
    job = dg.define_asset_job("on_change", selection="released")

    @dg.sensor(job=job)
    def changed() -> dg.RunRequest:
        return dg.RunRequest(run_key="1")

    defs = study.govern(assets=[study.asset()], sensors=[changed], jobs=[job])
    with dg.DagsterInstance.ephemeral() as instance:
        tick = changed.evaluate_tick(dg.build_sensor_context(instance, definitions=defs))
    assert len(tick.run_requests or ()) == 1
    return defs.resolve_job_def("on_change")


def of_an_automation(study: Study) -> dg.JobDefinition:
    asset = study.asset(automation_condition=dg.AutomationCondition.eager())
    sensor = dg.AutomationConditionSensorDefinition("automatic", target=dg.AssetSelection.all())
    return study.govern(assets=[asset], sensors=[sensor]).resolve_implicit_global_asset_job_def()


def of_merged_definitions(study: Study) -> dg.JobDefinition:
    return study.build_merged_job(dg.Definitions(assets=[study.asset()]))


def of_definitions_governed_before_they_are_merged(study: Study) -> dg.JobDefinition:
    governed = study.govern(assets=[study.asset()], resources={})
    defs = dg.Definitions.merge(governed, dg.Definitions(resources=study.resources))
    return defs.resolve_implicit_global_asset_job_def()


def of_assets_with_their_resources(study: Study) -> dg.JobDefinition:
    assets = dg.with_resources([study.asset()], study.resources)
    return study.govern(assets=assets, resources={}).resolve_implicit_global_asset_job_def()


def of_assets_that_are_changed_after(study: Study) -> dg.JobDefinition:
    study.govern(assets=[asset := study.asset()])
    changed = dg.map_asset_specs(lambda spec: spec.replace_attributes(group_name="late"), [asset])
    defs = dg.Definitions(assets=changed, resources=study.resources)
    return defs.resolve_implicit_global_asset_job_def()


class Exports(dg.Component):
    """A component, as a library ships them: it makes the assets that its file of settings asks for."""

    def __init__(self, asset: dg.AssetsDefinition) -> None:
        self.asset = asset

    def build_defs(self, context: dg.ComponentLoadContext) -> dg.Definitions:
        return dg.Definitions(assets=[self.asset])


def of_a_component(study: Study) -> dg.JobDefinition:
    context = dg.ComponentTree.for_test().load_context
    return study.build_merged_job(Exports(study.asset()).build_defs(context))


JOB_BUILDERS = [
    of_a_job,
    of_a_job_with_an_own_executor,
    of_all_assets,
    of_a_schedule,
    of_a_sensor,
    of_an_automation,
    of_merged_definitions,
    of_definitions_governed_before_they_are_merged,
    of_assets_with_their_resources,
    of_assets_that_are_changed_after,
    of_a_component,
]


@pytest.mark.parametrize("build_job", JOB_BUILDERS, ids=lambda build_job: build_job.__name__)
def test_every_kind_of_job_is_gated_and_restricted(
    study: Study, build_job: Callable[[Study], dg.JobDefinition]
) -> None:
    job = build_job(study)
    assert job.execute_in_process().success
    assert study.columns() == ["time"]
    study.executed_assets.clear()
    study.node.default_decision = decide_refuse
    result = job.execute_in_process(raise_on_error=False)
    assert get_step_failure(result, "released")[1]["comity/outcome"] == "refuse"
    assert not any(event.is_step_up_for_retry for event in result.all_events)
    assert study.executed_assets == []
    study.node.default_decision = decide_ungoverned
    result = job.execute_in_process()
    assert [line for line in normalize_event_log(result) if "comity/" in line] == []


def test_materialize_to_memory_enforces_permit(study: Study) -> None:
    asset = study.asset()
    study.govern(assets=[asset])
    result = dg.materialize_to_memory([asset])
    assert get_materialization_metadata(result)["released"]["comity/columns_withheld"] == ["inst"]
    assert study.node.materializations[0].columns == ["time"]
    study.node.default_decision = decide_ungoverned
    assert dg.materialize_to_memory([asset]).success


class TextIOManager(dg.UPathIOManager):
    """As people write them: how one value becomes one file."""

    extension = ".txt"

    def dump_to_path(self, context: dg.OutputContext, obj: Any, path: Any) -> None:
        path.write_text(str(obj))

    def load_from_path(self, context: dg.InputContext, path: Any) -> str:
        return path.read_text()


class TextFiles(dg.ConfigurableIOManagerFactory[TextIOManager]):
    base: str

    def create_io_manager(self, context: dg.InitResourceContext) -> TextIOManager:
        from upath import UPath

        return TextIOManager(base_path=UPath(self.base))


@dg.io_manager
def old_style(_: dg.InitResourceContext) -> dg.IOManager:
    return dg.InMemoryIOManager()


MANAGERS: dict[str, Callable[[Path], Any]] = {
    "upath": lambda folder: TextFiles(base=str(folder)),
    "pickle": lambda folder: dg.FilesystemIOManager(base_dir=str(folder)),
    "old style": lambda folder: old_style,
    "bare": lambda folder: TextIOManager(),
}


@pytest.mark.parametrize("manager", MANAGERS.values(), ids=MANAGERS)
def test_custom_io_manager_receives_only_permitted_columns(
    study: Study, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, manager: Callable[[Path], Any]
) -> None:
    # The bare one writes where it is called.
    monkeypatch.chdir(tmp_path)
    options: dict[str, Any] = {"resources": {"io_manager": manager(tmp_path / "theirs")}}
    metadata = get_materialization_metadata(materialize(study.node, study.asset(), **options))["released"]
    assert (metadata["comity/content"], metadata["comity/columns_withheld"]) == ("bound", ["inst"])
    assert study.node.materializations[-1].columns == ["time"]
    assert all(b"901" not in file.read_bytes() for file in tmp_path.rglob("*released*") if file.is_file())
    study.node.default_decision = decide_ungoverned
    governed = materialize(study.node, study.asset(), **options)
    assert normalize_event_log(governed) == normalize_event_log(dg.materialize([study.asset()], **options))


def test_non_table_output_is_refused_under_restricted_permit(study: Study) -> None:
    @dg.asset
    def released() -> dict[str, int]:
        study.executed_assets.append("released")
        return {"inst": 901}

    @dg.asset(name="released")
    def untyped():
        return {"inst": 901}

    resources = {"io_manager": dg.mem_io_manager}
    text, metadata = get_step_failure(materialize(study.node, released, resources=resources), "released")
    assert "The permit allows only part of" in text
    assert "a dict instead of a table" in text
    assert metadata["comity/causes"][0]["code"] == "restriction_not_enforceable"
    assert study.executed_assets == []
    text, _ = get_step_failure(materialize(study.node, untyped, resources=resources), "released")
    assert "a dict instead of a table" in text
    assert study.node.materializations == []


def test_function_returning_none_is_recorded_without_content_hash(study: Study) -> None:
    def build_self_writing_asset() -> dg.AssetsDefinition:
        @dg.asset(deps=["raw"])
        def released() -> None:
            study.executed_assets.append("released")

        return released

    study.node.default_decision = decide_execute
    options: dict[str, Any] = {"resources": study.resources}
    metadata = get_materialization_metadata(materialize(study.node, build_self_writing_asset(), **options))[
        "released"
    ]
    assert (metadata["comity/content"], metadata["comity/inputs_not_bound"]) == ("not bound", ["raw"])
    assert study.node.materializations[0].bound_by == "nothing"
    for strict_options in ({"unbound_reads": "refuse"}, {"unbound_writes": "refuse"}):
        study.executed_assets.clear()
        assert not materialize(study.node, build_self_writing_asset(), **options, **strict_options).success
        assert study.executed_assets == []
    # The coalition's rules are those of a release whose records cannot say it.
    study.node.default_decision = lambda request: replace(decide_execute(request), records_unbound=False)
    text, _ = get_step_failure(materialize(study.node, build_self_writing_asset(), **options), "released")
    assert "its function (which returns no value) does not report where the data is stored" in text
    assert study.executed_assets == []
    result = materialize(study.node, build_self_writing_asset(), unbound_writes="allow", **options)
    assert get_materialization_metadata(result)["released"]["comity/content"] == "not bound"
    assert len(study.node.materializations) == 1
    # A restriction is never waived by an option.
    study.node.default_decision = make_restrict_decider(["time"])
    study.executed_assets.clear()
    result = materialize(study.node, build_self_writing_asset(), unbound_writes="allow", **options)
    assert (
        get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == "restriction_not_enforceable"
    )
    assert study.executed_assets == []


@pytest.mark.quick
def test_directly_written_data_is_hashed_at_declared_location(study: Study, tmp_path: Path) -> None:
    file = tmp_path / "lake" / "days.parquet"
    folder = tmp_path / "lake" / "parts"
    folder.mkdir(parents=True)

    @dg.asset(metadata={"comity/data": str(file)})
    def days() -> None:
        pd.DataFrame({"time": [5]}).to_parquet(file)

    @dg.asset(deps=[days])
    def parts() -> dg.MaterializeResult[Any]:
        (folder / "a.bin").write_bytes(b"1")
        return dg.MaterializeResult()

    @dg.asset(deps=[parts], metadata={"comity/data": lambda: {"etag": "7"}})
    def uploaded() -> None:
        study.executed_assets.append("uploaded")

    def run(*select: str) -> dg.ExecuteInProcessResult:
        data = {"parts": folder}
        return materialize(
            study.node, days, parts, uploaded, select=list(select), resources=study.resources, data=data
        )

    study.node.default_decision = decide_execute
    materializations = get_materialization_metadata(run("days", "parts", "uploaded"))
    assert {name: metadata["comity/content"] for name, metadata in materializations.items()} == dict.fromkeys(
        materializations, "bound"
    )
    assert [
        (materialization.bound_by, materialization.rows, materialization.columns)
        for materialization in study.node.materializations
    ] == [
        ("", 1, ["time"]),
        ("", 0, []),
        ("value", 0, []),
    ]
    assert materializations["uploaded"]["comity/inputs"][0]["asset"] == "clinic-north.example/parts"
    (folder / "b.bin").write_bytes(b"2")
    study.executed_assets.clear()
    assert get_step_failure(run("uploaded"), "uploaded")[1]["comity/causes"][0]["code"] == "content_changed"
    file.unlink()
    assert get_step_failure(run("parts"), "parts")[1]["comity/causes"][0]["code"] == "file_missing"
    assert study.executed_assets == []


PROJECT = """
import os
import dagster as dg
import pandas as pd
from comity.dagster_bridge import GovernedFilesIOManager, govern

@dg.asset(
    partitions_def=dg.StaticPartitionsDefinition(["a", "b"]), backfill_policy=dg.BackfillPolicy.single_run()
)
def released(context: dg.AssetExecutionContext):
    return dict.fromkeys(context.partition_keys, pd.DataFrame({"inst": [1], "time": [5]}))

@dg.op
def mail():
    raise AssertionError("this function must not run")

@dg.job
def nightly():
    mail()

def made():
    return govern(
        dg.Definitions(
            assets=[released],
            jobs=[nightly],
            resources={"io_manager": GovernedFilesIOManager(base=os.environ["BASE"])},
            executor=dg.in_process_executor,
        ),
        wait_max_s=0.0,
    )
"""
DIRECT = "\ndefs = made()\n"
LAZY = "\n@dg.definitions\ndef defs() -> dg.Definitions:\n    return made()\n"


@pytest.mark.parametrize("suffix", [DIRECT, LAZY], ids=["direct", "lazy"])
def test_dagster_cli_runs_governed_steps(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    file = tmp_path / "definitions.py"
    file.write_text(PROJECT + suffix)
    (tmp_path / "dagster").mkdir()
    for name, value in {
        "BASE": str(tmp_path / "own"),
        "COMITY_HOME": str(node.home),
        "DAGSTER_HOME": str(tmp_path / "dagster"),
    }.items():
        monkeypatch.setenv(name, value)
    node.default_decision = make_restrict_decider(["time"])
    node.decisions = {"mail": decide_refuse}

    def run_cli(group: Any, *arguments: str) -> int:
        return CliRunner().invoke(group, [*arguments, "-f", str(file)]).exit_code

    assert run_cli(asset_cli, "materialize", "--select", "released", "--partition-range", "a...b") == 0
    written = sorted((tmp_path / "own" / "released").glob("*.parquet"))
    assert [path.stem for path in written] == ["partition=a", "partition=b"]
    assert {tuple(pq.read_table(path).column_names) for path in written} == {("time",)}
    assert [output.partition for output in node.steps[0].outputs] == ["a", "b"]
    assert run_cli(job_cli, "execute", "-j", "nightly") != 0
    assert [request.step for request in node.steps] == ["released", "mail"]


@pytest.mark.quick
def test_govern_rejects_lazy_definitions_with_hint(study: Study) -> None:
    @dg.definitions
    def lazy() -> dg.Definitions:
        return dg.Definitions(assets=[study.asset()])

    with pytest.raises(ConfigError, match=r"inside the decorated function: return govern\(defs\)"):
        govern(lazy)


def test_definitions_loaded_from_defs_folder_are_governed(
    study: Study, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tmp_path / "project"
    folder = root / "src" / "exports" / "defs"
    folder.mkdir(parents=True)
    (root / "pyproject.toml").write_text(
        '[tool.dg]\ndirectory_type = "project"\n[tool.dg.project]\nroot_module = "exports"\n'
    )
    (folder.parent / "__init__.py").write_text("")
    (folder / "__init__.py").write_text("")
    (folder / "released.py").write_text(
        "import dagster as dg\nimport pandas as pd\n\n@dg.asset\ndef released():\n"
        "    return pd.DataFrame({'inst': [1], 'time': [5]})\n"
    )
    monkeypatch.syspath_prepend(str(root / "src"))
    job = study.build_merged_job(dg.load_from_defs_folder(path_within_project=folder))
    assert job.execute_in_process().success
    assert study.columns() == ["time"]
    study.node.default_decision = decide_refuse
    assert not job.execute_in_process(raise_on_error=False).success


def test_asset_shared_by_two_definitions_is_gated_once_per_run(study: Study) -> None:
    made = study.asset()
    for others in ([], [study.asset("other")]):
        defs = study.govern(assets=[made, *others])
        assert defs.resolve_implicit_global_asset_job_def().execute_in_process().success
    # One gate stands before the shared asset: one intent for each of three steps.
    assert sorted(request.step for request in study.node.steps) == ["other", "released", "released"]


def test_refused_read_is_not_retried(study: Study) -> None:
    @dg.asset(retry_policy=dg.RetryPolicy(max_retries=3))
    def report(released: pd.DataFrame) -> pd.DataFrame:
        return released

    study.node.default_decision = decide_execute
    made = study.asset()
    assert materialize(study.node, made, resources=study.resources).success
    with (study.base / "released.parquet").open("ab") as file:
        file.write(b" ")
    result = materialize(study.node, made, report, select=["report"], resources=study.resources)
    assert get_step_failure(result, "report")[1]["comity/causes"][0]["code"] == "digest_differs"
    assert not any(event.is_step_up_for_retry for event in result.all_events)
