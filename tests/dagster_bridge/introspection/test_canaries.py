"""Tests the private Dagster APIs that the bridge depends on, so that a failure shows which API has changed.

If a test fails after a Dagster upgrade, fix `comity.dagster_bridge.introspection`. The tests show what that package
requires from Dagster.
"""

import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import dagster_dbt
import pandas as pd
import pytest
from dagster._core.run_coordinator.queued_run_coordinator import QueuedRunCoordinator
from dagster._core.storage.dagster_run import NOT_FINISHED_STATUSES
from dagster._core.storage.upath_io_manager import UPathIOManager

from comity.dagster_bridge.introspection import instance
from comity.dagster_bridge.introspection import internals as dagster_internals
from comity.dagster_bridge.introspection.internals import create_pickle_io_manager, get_current_step
from comity.dagster_bridge.introspection.version_check import (
    check_dagster_compatibility,
    explain_import_errors,
)
from comity.node.client.local_node import DEV_VARIABLE
from comity.protocol.errors import ConfigError


@dg.asset
def plain(context: dg.AssetExecutionContext) -> int:
    return 1


def test_op_stores_its_function_in_compute_fn() -> None:
    before = plain.op.compute_fn
    assert plain.op._compute_fn is before
    assert plain.op.with_replaced_properties(name="renamed").compute_fn is before


def test_a_decorated_function_can_be_replaced_in_its_wrapper() -> None:
    function = plain.op.compute_fn
    assert isinstance(function, dagster_internals.DecoratedOpFunction)
    other = function._replace(decorated_fn=lambda context: 2)
    assert type(other) is type(function)
    assert other.has_context_arg()


def test_replacing_function_preserves_no_context_wrapper_type() -> None:
    from dagster._core.definitions.decorators.op_decorator import NoContextDecoratedOpFunction

    function = NoContextDecoratedOpFunction(decorated_fn=lambda context: 1)
    assert type(function._replace(decorated_fn=lambda context: 2)) is NoContextDecoratedOpFunction


def test_dagster_inspects_whether_function_is_generator_or_async() -> None:
    from dagster._core.execution.plan import compute_generator

    source = inspect.getsource(compute_generator.create_op_compute_wrapper)
    for question in ("isgeneratorfunction", "isasyncgenfunction", "iscoroutinefunction"):
        assert question in source


@pytest.mark.slow
def test_current_step_is_available_only_inside_steps() -> None:
    seen: list[str] = []

    def record_step() -> None:
        step = get_current_step()
        assert step is not None
        seen.append(step.step.key)

    @dg.asset
    def made() -> int:
        record_step()
        return 1

    @dg.asset
    async def later() -> int:
        record_step()
        return 1

    @dg.asset_check(asset=made)
    def check() -> dg.AssetCheckResult:
        record_step()
        return dg.AssetCheckResult(passed=True)

    @dg.op
    def bare() -> Iterator[dg.Output[int]]:
        record_step()
        yield dg.Output(1)

    @dg.job
    def job() -> None:
        bare()

    assert dg.materialize([made, later, check]).success
    assert job.execute_in_process().success
    assert sorted(seen) == ["bare", "later", "made", "made_check"]
    assert get_current_step() is None


@pytest.mark.slow
def test_step_context_exposes_assets_attempt_and_graph() -> None:
    seen_values: list[object] = []

    @dg.op
    def inner() -> int:
        step = get_current_step()
        assert step is not None
        layer = step.job_def.asset_layer
        assert step.assets_def is not None
        seen_values.append(
            (
                step.node_handle.root.name,
                sorted(key.to_user_string() for key in step.assets_def.keys),
                step.previous_attempt_count,
                [output.properties.asset_key for output in step.step.step_outputs],
                sorted(
                    key.to_user_string()
                    for key in layer.asset_graph.get_ancestor_asset_keys(dg.AssetKey("g"))
                ),
                step.dagster_run.asset_selection or layer.selected_asset_keys,
            )
        )
        return 1

    def graph() -> int:
        return inner()

    assert dg.materialize([dg.graph_asset(name="g")(graph)]).success
    assert seen_values == [("g", ["g"], 0, [dg.AssetKey("g")], [], {dg.AssetKey("g")})]


def test_targets_of_schedules_and_sensors_can_be_read() -> None:
    @dg.job
    def job() -> None:
        return None

    @dg.sensor(job=job)
    def sensor() -> dg.SkipReason:
        return dg.SkipReason("nothing")

    schedule = dg.ScheduleDefinition(job=job, cron_schedule="0 1 * * *")
    assert schedule.target.resolvable_to_job is job
    assert [target.resolvable_to_job for target in sensor.targets] == [job]
    assert list(schedule.target.assets_defs) == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_source_asset_observe_fn_can_be_replaced_before_job_is_built() -> None:
    @dg.observable_source_asset
    def source() -> dg.DataVersion:
        return dg.DataVersion("1")

    assert isinstance(source, dg.SourceAsset)
    calls: list[int] = []

    def override_data_version() -> dg.DataVersion:
        calls.append(1)
        return dg.DataVersion("2")

    source.observe_fn = override_data_version
    job = dg.Definitions(assets=[source]).resolve_implicit_global_asset_job_def()
    assert job.execute_in_process().success
    assert calls == [1]


def test_all_input_loading_goes_through_one_function() -> None:
    from dagster._core.execution.plan import inputs

    source = inspect.getsource(inputs)
    assert source.count("yield from _load_input_with_input_manager(") == 3
    # The function itself is the only other place that calls a manager.
    assert source.count(".load_input(") == 1


@pytest.mark.slow
def test_attached_asset_metadata_can_be_dropped_before_dagster_reads_it() -> None:
    dropped_keys: list[str] = []

    @dg.asset
    def made(context: dg.AssetExecutionContext) -> Iterator[object]:
        context.add_output_metadata({"output": 1})
        context.add_asset_metadata({"asset": 1})
        step = get_current_step()
        assert step is not None
        dropped_keys.extend(dagster_internals.drop_asset_metadata(step))
        yield dg.Output(1)

    (event,) = dg.materialize([made]).asset_materializations_for_node("made")
    assert (dropped_keys, set(event.metadata)) == (["asset"], {"path", "output"})


def test_only_custom_dagster_types_can_report_values() -> None:
    for plain in (int, str, pd.DataFrame, dict[str, pd.DataFrame], list[int], pd.DataFrame | None, Any, None):
        assert not dagster_internals.has_custom_type_check(resolve_type(plain)), plain
    custom_type = dg.DagsterType(lambda _, __: True, "own")
    for reporting_type in (custom_type, dg.List[custom_type], dg.Optional[custom_type]):
        assert dagster_internals.has_custom_type_check(resolve_type(reporting_type))


def resolve_type(annotation: Any) -> dg.DagsterType:
    from dagster._core.types.dagster_type import resolve_dagster_type

    return resolve_dagster_type(annotation)


@pytest.mark.slow
def test_run_origin_exposes_code_location() -> None:
    from dagster._core import remote_origin

    assert "repository_origin" in remote_origin.RemoteJobOrigin.__annotations__
    assert "code_location_origin" in remote_origin.RemoteRepositoryOrigin.__annotations__
    assert hasattr(remote_origin.CodeLocationOrigin, "location_name")
    step: list[str] = []

    @dg.asset
    def made() -> None:
        current = get_current_step()
        assert current is not None
        step.append(dagster_internals.get_code_location_name(current.dagster_run))

    assert dg.materialize([made]).success
    assert step == [""]


def test_rejects_unsupported_dagster_version(monkeypatch: pytest.MonkeyPatch) -> None:
    check_dagster_compatibility()
    for version in ("1.11.9", "1.14.0", "2.0.0"):
        monkeypatch.setattr(dg, "__version__", version)
        with pytest.raises(ConfigError, match=f"does not support Dagster {version}"):
            check_dagster_compatibility()


def test_compatibility_check_reports_missing_internal_api(monkeypatch: pytest.MonkeyPatch) -> None:
    from dagster._core.execution.plan import inputs

    with monkeypatch.context() as patch:
        patch.delattr(dg.OpDefinition, "compute_fn")
        with pytest.raises(ConfigError, match=r"OpDefinition\.compute_fn"):
            check_dagster_compatibility()
    with monkeypatch.context() as patch:
        patch.delattr(inputs, "_load_input_with_input_manager")
        with pytest.raises(ConfigError, match=r"_load_input_with_input_manager"):
            check_dagster_compatibility()
    with monkeypatch.context() as other:
        other.setattr(UPathIOManager, "_get_path", lambda self: None)
        with pytest.raises(ConfigError, match=r"changed internal APIs .*: UPathIOManager\._get_path"):
            check_dagster_compatibility()
    with monkeypatch.context() as patch:
        patch.setattr(dg.InputContext, "__init__", lambda self: None)
        patch.delattr(QueuedRunCoordinator, "get_run_queue_config")
        patch.delattr(dagster_dbt.DbtCliResource, "_cli_version")
        patch.delattr("dagster._core.executor.child_process_executor._execute_command_in_child_process")
        with pytest.raises(ConfigError) as excinfo:
            check_dagster_compatibility()
    for name in (
        "InputContext._definition_metadata",
        "InputContext._dagster_type",
        "._execute_command_in_child_process",
        "QueuedRunCoordinator.get_run_queue_config",
        "DbtCliResource._cli_version",
    ):
        assert name in str(excinfo.value)
    with (
        pytest.raises(ConfigError, match=r"changed internal APIs .*: dagster\._core\.events\.Gone\. "),
        explain_import_errors(),
    ):
        exec("from dagster._core.events import Gone")  # noqa: S102
    with pytest.raises(ImportError, match="Gone"), explain_import_errors():
        exec("from json import Gone")  # noqa: S102


def test_open_statuses_cover_every_run_that_may_still_write() -> None:
    """Also in a status that the installed Dagster has and the oldest supported one has not."""
    assert set(instance.ACTIVE_STATUSES) == {*NOT_FINISHED_STATUSES} - {*instance._UNLAUNCHED_STATUSES}


@pytest.mark.slow
def test_asset_and_op_contexts_log_events_through_one_method(monkeypatch: pytest.MonkeyPatch) -> None:
    reported: list[object] = []
    monkeypatch.setattr(dg.OpExecutionContext, "log_event", lambda _, event: reported.append(event))
    event = dg.AssetObservation("released")

    @dg.asset
    def released(context: dg.AssetExecutionContext) -> None:
        context.log_event(event)

    @dg.asset
    def cleaned(context: dg.OpExecutionContext) -> None:
        context.log_event(event)

    assert dg.materialize([released, cleaned]).success
    assert reported == [event, event]


def test_pickling_manager_matches_dagster_filesystem_io_manager(tmp_path: Path) -> None:
    with dg.build_init_resource_context() as context:
        public = dg.FilesystemIOManager(base_dir=str(tmp_path)).create_io_manager(context)
    assert vars(create_pickle_io_manager(tmp_path)) == vars(public)
    assert type(create_pickle_io_manager(tmp_path)) is type(public)


def test_dagster_dev_sets_development_environment_variable() -> None:
    """A local node starts by this sign. Every process of `dagster dev` inherits it."""
    from dagster._cli import dev

    assert f'os.environ["{DEV_VARIABLE}"] = "1"' in inspect.getsource(dev)


@pytest.mark.parametrize(
    "name",
    [
        "storage.event_log.base.AssetEntry.asset_details",
        "remote_origin.RemoteRepositoryOrigin.get_label",
        "definitions.assets.job.asset_layer.AssetLayer.executable_asset_keys",
    ],
)
def test_version_check_covers_the_asset_inventory(monkeypatch, name):
    monkeypatch.setattr(f"dagster._core.{name}", _MissingAttribute())
    with pytest.raises(ConfigError, match=name.rpartition(".")[2]):
        check_dagster_compatibility()
    monkeypatch.undo()
    check_dagster_compatibility()


class _MissingAttribute:
    def __get__(self, *_):
        raise AttributeError
