"""Tests that every kind of Dagster step is gated before its function runs."""

import functools
from collections.abc import Iterator
from typing import Any

import dagster as dg
import pytest

import dagster_runs
from comity.dagster_bridge import govern
from comity.node.client.step_schemas import InputSpec, StartRequest
from comity.protocol.errors import ConfigError
from dagster_runs import get_materialization_metadata, get_step_failure
from fake_node import FakeNode, decide_execute, decide_refuse

# What these tests make are numbers, which no IO manager binds to lineage.
materialize = functools.partial(dagster_runs.materialize, unbound_writes="allow")


@pytest.fixture
def executed_steps() -> list[str]:
    """The functions that ran."""
    return []


def build_number_asset(name: str, **options: Any) -> dg.AssetsDefinition:
    @dg.asset(name=name, **options)
    def made() -> int:
        return 1

    return made


def build_empty_asset(name: str, **options: Any) -> dg.AssetsDefinition:
    @dg.asset(name=name, **options)
    def made() -> None:
        return None

    return made


def build_plain_job(name: str, step: str, executed_steps: list[str]) -> dg.JobDefinition:
    @dg.op(name=step)
    def work() -> None:
        executed_steps.append(step)

    @dg.job(name=name)
    def job() -> None:
        work()

    return job


@pytest.mark.slow
def test_permitted_asset_runs_and_reports_permit_in_metadata(
    node: FakeNode, executed_steps: list[str]
) -> None:
    @dg.asset
    def patients() -> int:
        executed_steps.append("patients")
        return 1

    node.default_decision = decide_execute
    result = materialize(node, patients)
    assert result.success
    assert executed_steps == ["patients"]
    (request,) = node.steps
    assert (request.orchestrator, request.step, request.run) == ("dagster", "patients", result.run_id)
    assert [(output.asset, output.partition, output.columns) for output in request.outputs] == [
        ("patients", "", None)
    ]
    assert request.context is not None
    assert len(request.context.code) == len(request.code) == 64
    metadata = get_materialization_metadata(result)["patients"]
    assert metadata["comity/outcome"] == "execute"
    assert metadata["comity/content"] == "bound"
    assert len(metadata["comity/intent"]) == 64
    assert len(metadata["comity/permit"]) == 64
    assert len(node.list_requests("/v1/starts", object)) == 1


@pytest.mark.slow
def test_most_specific_purpose_takes_precedence(node: FakeNode) -> None:
    cohort = build_number_asset("cohort", metadata={"comity/purpose": "research"})
    invoices = build_number_asset("invoices")
    node.default_decision = decide_execute
    for tags in ({}, {"comity/purpose": "audit"}):
        assert materialize(node, cohort, invoices, purpose="care", tags=tags).success
    assert sorted((request.step, request.purpose) for request in node.steps) == [
        ("cohort", "research"),
        ("cohort", "research"),
        ("invoices", "audit"),
        ("invoices", "care"),
    ]


def test_multi_asset_with_conflicting_purposes_is_rejected(node: FakeNode) -> None:
    """An intent has one purpose. So the definitions do not load, and the message names the assets."""

    def build_pair(op_tags: Any = None, **purposes: Any) -> dg.Definitions:
        @dg.multi_asset(
            specs=[
                dg.AssetSpec(name, metadata={"comity/purpose": purpose}) for name, purpose in purposes.items()
            ],
            op_tags=op_tags,
        )
        def both() -> dg.MaterializeResult: ...

        return dg.Definitions(assets=[both])

    govern(build_pair({"comity/purpose": "care"}, left="care", right="care"), home=node.home)
    for definitions, message in (
        (
            build_pair(left="care", right="audit"),
            (
                "both materializes .* purposes .audit in the metadata of right;"
                " care in the metadata of left.\\. Write a separate function"
            ),
        ),
        (
            build_pair({"comity/purpose": "audit"}, left="care"),
            "audit in the op's tags; care in the metadata of left",
        ),
        (build_pair(left=3), "comity/purpose in the metadata of left: expected a purpose name, got 3"),
    ):
        with pytest.raises(ConfigError, match=message):
            govern(definitions, home=node.home)


def test_coroutines_and_async_generators_are_gated(node: FakeNode, executed_steps: list[str]) -> None:
    @dg.asset
    async def refused_one() -> int:
        executed_steps.append("refused_one")
        return 1

    @dg.multi_asset(specs=[dg.AssetSpec("left"), dg.AssetSpec("right")])
    async def pair():  # Dagster takes no AsyncIterator here
        executed_steps.append("pair")
        yield dg.MaterializeResult(asset_key="left")
        yield dg.MaterializeResult(asset_key="right")

    node.decisions = {"refused_one": decide_refuse, "pair": decide_execute}
    result = materialize(node, refused_one, pair)
    assert executed_steps == ["pair"]
    assert {
        name: metadata["comity/content"] for name, metadata in get_materialization_metadata(result).items()
    } == {
        "left": "not bound",
        "right": "not bound",
    }


def test_multi_asset_subset_requests_only_selected_outputs(node: FakeNode) -> None:
    @dg.multi_asset(
        specs=[dg.AssetSpec("staged", deps=["raw"]), dg.AssetSpec("mart", deps=["staged"])], can_subset=True
    )
    def models(context: dg.AssetExecutionContext) -> Iterator[dg.MaterializeResult[Any]]:
        # As dbt's assets do: one invocation, a result for each model.
        for key in sorted(context.selected_asset_keys):
            yield dg.MaterializeResult(asset_key=key)

    node.default_decision = decide_execute
    assert materialize(node, models, select=["mart"], unbound_reads="allow").success
    (request,) = node.steps
    assert [output.asset for output in request.outputs] == ["mart"]
    assert request.inputs == [InputSpec("staged")]


def test_ops_of_graph_asset_share_one_intent(node: FakeNode, executed_steps: list[str]) -> None:
    @dg.op
    def clean(raw: int) -> int:
        executed_steps.append("clean")
        return raw

    @dg.op
    def count(cleaned: int) -> int:
        executed_steps.append("count")
        return cleaned

    raw = build_number_asset("raw")

    def counted_graph(raw: int) -> int:
        return count(clean(raw))

    counted = dg.graph_asset(name="counted")(counted_graph)
    node.decisions = {"counted": decide_execute}
    result = materialize(node, raw, counted, unbound_reads="allow")
    assert result.success
    assert executed_steps == ["clean", "count"]
    requests = [request for request in node.steps if request.step == "counted"]
    assert len(requests) == 2
    assert requests[0] == requests[1]
    assert requests[0].inputs == [InputSpec("raw")]
    assert get_materialization_metadata(result)["counted"]["comity/outcome"] == "execute"
    node.decisions = {"counted": decide_refuse}
    executed_steps.clear()
    assert not materialize(node, raw, counted, unbound_reads="allow").success
    assert executed_steps == []


@pytest.mark.slow
def test_intent_lists_static_output_and_input_partitions(node: FakeNode) -> None:
    sites = dg.StaticPartitionsDefinition(["north", "south"])

    visits = build_number_asset("visits", partitions_def=sites)
    counted = build_empty_asset("counted", partitions_def=sites, deps=[visits])
    total = build_empty_asset("total", deps=[visits])
    node.default_decision = decide_execute
    with dg.DagsterInstance.ephemeral() as instance:
        options = {"instance": instance, "unbound_reads": "allow"}
        assert materialize(node, visits, counted, partition="south", **options).success
        requests_by_step = {request.step: request for request in node.steps}
        assert [(output.asset, output.partition) for output in requests_by_step["counted"].outputs] == [
            ("counted", "south")
        ]
        assert requests_by_step["counted"].inputs == [InputSpec("visits", "south")]
        assert materialize(node, visits, total, select=["total"], **options).success
    assert node.steps[-1].inputs == [InputSpec("visits", "north"), InputSpec("visits", "south")]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_dynamic_partition_range_uses_one_intent(node: FakeNode) -> None:
    charts = build_empty_asset(
        "charts",
        partitions_def=dg.DynamicPartitionsDefinition(name="patients"),
        backfill_policy=dg.BackfillPolicy.single_run(),
    )
    node.default_decision = decide_execute
    with dg.DagsterInstance.ephemeral() as instance:
        instance.add_dynamic_partitions("patients", ["a", "b", "c"])
        tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "c"}
        result = materialize(node, charts, instance=instance, tags=tags)
    assert result.success
    (request,) = node.steps
    assert [output.partition for output in request.outputs] == ["a", "b", "c"]
    (start,) = node.list_requests("/v1/starts", StartRequest)
    assert [start.partition, *start.also] == ["a", "b", "c"]
    assert set(get_materialization_metadata(result)) == {"charts[a]", "charts[b]", "charts[c]"}


@pytest.mark.slow
def test_multi_partition_key_is_sent_as_string(node: FakeNode) -> None:
    visits = build_empty_asset(
        "visits",
        partitions_def=dg.MultiPartitionsDefinition(
            {
                "day": dg.StaticPartitionsDefinition(["1", "2"]),
                "site": dg.StaticPartitionsDefinition(["north"]),
            }
        ),
    )
    node.default_decision = decide_execute
    assert materialize(node, visits, partition=dg.MultiPartitionKey({"day": "1", "site": "north"})).success
    assert [output.partition for output in node.steps[0].outputs] == ["1|north"]


@pytest.mark.slow
def test_asset_check_is_gated_and_declares_its_inputs(node: FakeNode, executed_steps: list[str]) -> None:
    patients = build_number_asset("patients")

    @dg.asset_check(asset=patients)
    def plausible(patients: int) -> dg.AssetCheckResult:
        executed_steps.append("plausible")
        return dg.AssetCheckResult(passed=True)

    defs = govern(dg.Definitions(assets=[patients], asset_checks=[plausible]), home=node.home, wait_max_s=0.0)
    node.decisions = {"patients_plausible": decide_refuse}
    assert defs.assets is not None
    result = dg.materialize([patients, plausible], raise_on_error=False)
    assert not result.success
    assert executed_steps == []
    request = next(request for request in node.steps if request.checks)
    assert request.checks == ["patients:plausible"]
    assert (request.outputs, request.inputs) == ([], [InputSpec("patients")])


@pytest.mark.slow
def test_op_in_plain_job_is_gated(node: FakeNode, executed_steps: list[str]) -> None:
    nightly = build_plain_job("nightly", "export", executed_steps)
    govern(dg.Definitions(jobs=[nightly]), home=node.home, wait_max_s=0.0)
    node.decisions = {"export": decide_refuse}
    assert not nightly.execute_in_process(raise_on_error=False).success
    assert executed_steps == []
    assert (node.steps[0].job, node.steps[0].outputs) == ("nightly", [])
    node.decisions = {}
    assert nightly.execute_in_process().success
    assert executed_steps == ["export"]


def test_job_referenced_only_by_schedule_or_sensor_is_gated(
    node: FakeNode, executed_steps: list[str]
) -> None:
    nightly = build_plain_job("nightly", "export", executed_steps)
    on_change = build_plain_job("on_change", "mail", executed_steps)

    @dg.sensor(job=on_change)
    def changed() -> dg.SkipReason:
        return dg.SkipReason("nothing")

    schedule = dg.ScheduleDefinition(job=nightly, cron_schedule="0 1 * * *")
    govern(dg.Definitions(schedules=[schedule], sensors=[changed]), home=node.home, wait_max_s=0.0)
    node.default_decision = decide_refuse
    assert not nightly.execute_in_process(raise_on_error=False).success
    assert not on_change.execute_in_process(raise_on_error=False).success
    assert executed_steps == []


def test_op_defined_without_decorator_is_gated(node: FakeNode, executed_steps: list[str]) -> None:
    def compute(*inputs: Any) -> Any:  # Dagster allows no annotation of ours on a context
        executed_steps.append("bare")
        yield dg.Output(1, "result")

    bare_op = dg.OpDefinition(compute_fn=compute, name="bare", outs={"result": dg.Out(int)})

    @dg.job
    def nightly() -> None:
        bare_op()

    govern(dg.Definitions(jobs=[nightly]), home=node.home, wait_max_s=0.0)
    assert nightly.execute_in_process().success
    node.default_decision = decide_refuse
    assert not nightly.execute_in_process(raise_on_error=False).success
    assert executed_steps == ["bare"]


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_observable_source_asset_is_gated(node: FakeNode, executed_steps: list[str]) -> None:
    @dg.observable_source_asset
    def upstream() -> dg.DataVersion:
        executed_steps.append("upstream")
        return dg.DataVersion("1")

    defs = govern(dg.Definitions(assets=[upstream]), home=node.home, wait_max_s=0.0)
    job = defs.resolve_implicit_global_asset_job_def()
    node.default_decision = decide_refuse
    assert not job.execute_in_process(raise_on_error=False).success
    assert executed_steps == []
    assert (node.steps[0].outputs, node.steps[0].inputs) == ([], [InputSpec("upstream")])
    node.default_decision = decide_execute
    assert job.execute_in_process().success
    assert executed_steps == ["upstream"]


def test_direct_invocation_of_asset_does_not_contact_node(node: FakeNode, executed_steps: list[str]) -> None:
    @dg.asset
    def doubled(context: dg.AssetExecutionContext, number: int) -> int:
        executed_steps.append("doubled")
        return 2 * number

    govern(dg.Definitions(assets=[doubled]), home=node.home)
    assert doubled(dg.build_asset_context(), 2) == 4
    assert node.calls == []


def test_step_request_includes_declared_columns(node: FakeNode) -> None:
    schema = dg.TableSchema(columns=[dg.TableColumn("time", "int"), dg.TableColumn("sex", "int")])

    released = build_number_asset("released", metadata={"dagster/column_schema": schema})
    node.default_decision = decide_execute
    materialize(node, released)
    assert node.steps[0].outputs[0].columns == ["time", "sex"]


@pytest.mark.slow
def test_partner_input_uses_fully_qualified_asset_name(node: FakeNode) -> None:
    partner = dg.AssetSpec("north_released", metadata={"comity/asset": "clinic-north.example/released"})

    pooled = build_empty_asset("pooled", deps=[partner])
    node.default_decision = decide_execute
    materialize(node, partner, pooled, unbound_reads="allow")
    assert node.steps[0].inputs == [InputSpec("clinic-north.example/released")]


@pytest.mark.slow
def test_unverified_input_is_refused_when_unbound_reads_is_refuse(
    node: FakeNode, executed_steps: list[str]
) -> None:
    def build_pair() -> list[dg.AssetsDefinition]:
        # Each time anew: an op keeps the gate that it got first.
        released = build_number_asset("released")

        @dg.asset(deps=[released])
        def pooled() -> int:
            executed_steps.append("pooled")
            return 2

        return [released, pooled]

    node.default_decision = decide_execute
    text, metadata = get_step_failure(materialize(node, *build_pair(), unbound_reads="refuse"), "pooled")
    assert "reads released without verification" in text
    assert metadata["comity/causes"][0]["code"] == "input_not_bound"
    assert executed_steps == []
    assert get_materialization_metadata(materialize(node, *build_pair()))["pooled"][
        "comity/inputs_not_bound"
    ] == ["released"]


def test_manually_yielded_materialization_event_is_refused(node: FakeNode) -> None:
    @dg.asset
    def released() -> Iterator[object]:
        yield dg.AssetMaterialization("somebody_elses")
        yield dg.Output(1)

    node.default_decision = decide_execute
    text, metadata = get_step_failure(materialize(node, released), "released")
    assert "reports a materialization of somebody_elses directly" in text
    assert metadata["comity/causes"][0]["code"] == "materialization_not_an_output"
