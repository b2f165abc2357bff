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
def ran() -> list[str]:
    """The functions that ran."""
    return []


def number_asset(name: str, **options: Any) -> dg.AssetsDefinition:
    @dg.asset(name=name, **options)
    def made() -> int:
        return 1

    return made


def empty_asset(name: str, **options: Any) -> dg.AssetsDefinition:
    @dg.asset(name=name, **options)
    def made() -> None:
        return None

    return made


def plain_job(name: str, step: str, ran: list[str]) -> dg.JobDefinition:
    @dg.op(name=step)
    def work() -> None:
        ran.append(step)

    @dg.job(name=name)
    def job() -> None:
        work()

    return job


@pytest.mark.slow
def test_permitted_asset_runs_and_reports_permit_in_metadata(node: FakeNode, ran: list[str]) -> None:
    @dg.asset
    def patients() -> int:
        ran.append("patients")
        return 1

    node.otherwise = decide_execute
    result = materialize(node, patients)
    assert result.success
    assert ran == ["patients"]
    (form,) = node.steps
    assert (form.orchestrator, form.step, form.run) == ("dagster", "patients", result.run_id)
    assert [(each.asset, each.partition, each.columns) for each in form.outputs] == [("patients", "", None)]
    assert form.context is not None
    assert len(form.context.code) == len(form.code) == 64
    made = get_materialization_metadata(result)["patients"]
    assert made["comity/outcome"] == "execute"
    assert made["comity/content"] == "bound"
    assert len(made["comity/intent"]) == 64
    assert len(made["comity/permit"]) == 64
    assert len(node.list_requests("/v1/starts", object)) == 1


@pytest.mark.slow
def test_most_specific_purpose_takes_precedence(node: FakeNode) -> None:
    cohort = number_asset("cohort", metadata={"comity/purpose": "research"})
    invoices = number_asset("invoices")
    node.otherwise = decide_execute
    for tags in ({}, {"comity/purpose": "audit"}):
        assert materialize(node, cohort, invoices, purpose="care", tags=tags).success
    assert sorted((form.step, form.purpose) for form in node.steps) == [
        ("cohort", "research"),
        ("cohort", "research"),
        ("invoices", "audit"),
        ("invoices", "care"),
    ]


def test_multi_asset_with_conflicting_purposes_is_rejected(node: FakeNode) -> None:
    """An intent has one purpose. So the definitions do not load, and the message names the assets."""

    def pair(op_tags: Any = None, **purposes: Any) -> dg.Definitions:
        @dg.multi_asset(
            specs=[dg.AssetSpec(name, metadata={"comity/purpose": said}) for name, said in purposes.items()],
            op_tags=op_tags,
        )
        def both() -> dg.MaterializeResult: ...

        return dg.Definitions(assets=[both])

    govern(pair({"comity/purpose": "care"}, left="care", right="care"), home=node.home)
    for definitions, message in (
        (
            pair(left="care", right="audit"),
            (
                "both materializes .* purposes .audit in the metadata of right;"
                " care in the metadata of left.\\. Write a separate function"
            ),
        ),
        (
            pair({"comity/purpose": "audit"}, left="care"),
            "audit in the op's tags; care in the metadata of left",
        ),
        (pair(left=3), "comity/purpose in the metadata of left: expected a purpose name, got 3"),
    ):
        with pytest.raises(ConfigError, match=message):
            govern(definitions, home=node.home)


def test_coroutines_and_async_generators_are_gated(node: FakeNode, ran: list[str]) -> None:
    @dg.asset
    async def refused_one() -> int:
        ran.append("refused_one")
        return 1

    @dg.multi_asset(specs=[dg.AssetSpec("left"), dg.AssetSpec("right")])
    async def pair():  # Dagster takes no AsyncIterator here
        ran.append("pair")
        yield dg.MaterializeResult(asset_key="left")
        yield dg.MaterializeResult(asset_key="right")

    node.decisions = {"refused_one": decide_refuse, "pair": decide_execute}
    result = materialize(node, refused_one, pair)
    assert ran == ["pair"]
    assert {name: made["comity/content"] for name, made in get_materialization_metadata(result).items()} == {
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

    node.otherwise = decide_execute
    assert materialize(node, models, select=["mart"], unbound_reads="allow").success
    (form,) = node.steps
    assert [each.asset for each in form.outputs] == ["mart"]
    assert form.inputs == [InputSpec("staged")]


def test_ops_of_graph_asset_share_one_intent(node: FakeNode, ran: list[str]) -> None:
    @dg.op
    def clean(raw: int) -> int:
        ran.append("clean")
        return raw

    @dg.op
    def count(cleaned: int) -> int:
        ran.append("count")
        return cleaned

    raw = number_asset("raw")

    def counted_graph(raw: int) -> int:
        return count(clean(raw))

    counted = dg.graph_asset(name="counted")(counted_graph)
    node.decisions = {"counted": decide_execute}
    result = materialize(node, raw, counted, unbound_reads="allow")
    assert result.success
    assert ran == ["clean", "count"]
    asked = [form for form in node.steps if form.step == "counted"]
    assert len(asked) == 2
    assert asked[0] == asked[1]
    assert asked[0].inputs == [InputSpec("raw")]
    assert get_materialization_metadata(result)["counted"]["comity/outcome"] == "execute"
    node.decisions = {"counted": decide_refuse}
    ran.clear()
    assert not materialize(node, raw, counted, unbound_reads="allow").success
    assert ran == []


@pytest.mark.slow
def test_intent_lists_static_output_and_input_partitions(node: FakeNode) -> None:
    sites = dg.StaticPartitionsDefinition(["north", "south"])

    visits = number_asset("visits", partitions_def=sites)
    counted = empty_asset("counted", partitions_def=sites, deps=[visits])
    total = empty_asset("total", deps=[visits])
    node.otherwise = decide_execute
    with dg.DagsterInstance.ephemeral() as instance:
        options = {"instance": instance, "unbound_reads": "allow"}
        assert materialize(node, visits, counted, partition="south", **options).success
        by_step = {form.step: form for form in node.steps}
        assert [(each.asset, each.partition) for each in by_step["counted"].outputs] == [("counted", "south")]
        assert by_step["counted"].inputs == [InputSpec("visits", "south")]
        assert materialize(node, visits, total, select=["total"], **options).success
    assert node.steps[-1].inputs == [InputSpec("visits", "north"), InputSpec("visits", "south")]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_dynamic_partition_range_uses_one_intent(node: FakeNode) -> None:
    charts = empty_asset(
        "charts",
        partitions_def=dg.DynamicPartitionsDefinition(name="patients"),
        backfill_policy=dg.BackfillPolicy.single_run(),
    )
    node.otherwise = decide_execute
    with dg.DagsterInstance.ephemeral() as instance:
        instance.add_dynamic_partitions("patients", ["a", "b", "c"])
        tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "c"}
        result = materialize(node, charts, instance=instance, tags=tags)
    assert result.success
    (form,) = node.steps
    assert [each.partition for each in form.outputs] == ["a", "b", "c"]
    (start,) = node.list_requests("/v1/starts", StartRequest)
    assert [start.partition, *start.also] == ["a", "b", "c"]
    assert set(get_materialization_metadata(result)) == {"charts[a]", "charts[b]", "charts[c]"}


@pytest.mark.slow
def test_multi_partition_key_is_sent_as_string(node: FakeNode) -> None:
    visits = empty_asset(
        "visits",
        partitions_def=dg.MultiPartitionsDefinition(
            {
                "day": dg.StaticPartitionsDefinition(["1", "2"]),
                "site": dg.StaticPartitionsDefinition(["north"]),
            }
        ),
    )
    node.otherwise = decide_execute
    assert materialize(node, visits, partition=dg.MultiPartitionKey({"day": "1", "site": "north"})).success
    assert [each.partition for each in node.steps[0].outputs] == ["1|north"]


@pytest.mark.slow
def test_asset_check_is_gated_and_declares_its_inputs(node: FakeNode, ran: list[str]) -> None:
    patients = number_asset("patients")

    @dg.asset_check(asset=patients)
    def plausible(patients: int) -> dg.AssetCheckResult:
        ran.append("plausible")
        return dg.AssetCheckResult(passed=True)

    defs = govern(dg.Definitions(assets=[patients], asset_checks=[plausible]), home=node.home, wait_max_s=0.0)
    node.decisions = {"patients_plausible": decide_refuse}
    assert defs.assets is not None
    result = dg.materialize([patients, plausible], raise_on_error=False)
    assert not result.success
    assert ran == []
    form = next(form for form in node.steps if form.checks)
    assert form.checks == ["patients:plausible"]
    assert (form.outputs, form.inputs) == ([], [InputSpec("patients")])


@pytest.mark.slow
def test_op_in_plain_job_is_gated(node: FakeNode, ran: list[str]) -> None:
    nightly = plain_job("nightly", "export", ran)
    govern(dg.Definitions(jobs=[nightly]), home=node.home, wait_max_s=0.0)
    node.decisions = {"export": decide_refuse}
    assert not nightly.execute_in_process(raise_on_error=False).success
    assert ran == []
    assert (node.steps[0].job, node.steps[0].outputs) == ("nightly", [])
    node.decisions = {}
    assert nightly.execute_in_process().success
    assert ran == ["export"]


def test_job_referenced_only_by_schedule_or_sensor_is_gated(node: FakeNode, ran: list[str]) -> None:
    nightly = plain_job("nightly", "export", ran)
    on_change = plain_job("on_change", "mail", ran)

    @dg.sensor(job=on_change)
    def changed() -> dg.SkipReason:
        return dg.SkipReason("nothing")

    schedule = dg.ScheduleDefinition(job=nightly, cron_schedule="0 1 * * *")
    govern(dg.Definitions(schedules=[schedule], sensors=[changed]), home=node.home, wait_max_s=0.0)
    node.otherwise = decide_refuse
    assert not nightly.execute_in_process(raise_on_error=False).success
    assert not on_change.execute_in_process(raise_on_error=False).success
    assert ran == []


def test_op_defined_without_decorator_is_gated(node: FakeNode, ran: list[str]) -> None:
    def compute(*given: Any) -> Any:  # Dagster allows no annotation of ours on a context
        ran.append("bare")
        yield dg.Output(1, "result")

    bare = dg.OpDefinition(compute_fn=compute, name="bare", outs={"result": dg.Out(int)})

    @dg.job
    def nightly() -> None:
        bare()

    govern(dg.Definitions(jobs=[nightly]), home=node.home, wait_max_s=0.0)
    assert nightly.execute_in_process().success
    node.otherwise = decide_refuse
    assert not nightly.execute_in_process(raise_on_error=False).success
    assert ran == ["bare"]


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_observable_source_asset_is_gated(node: FakeNode, ran: list[str]) -> None:
    @dg.observable_source_asset
    def upstream() -> dg.DataVersion:
        ran.append("upstream")
        return dg.DataVersion("1")

    defs = govern(dg.Definitions(assets=[upstream]), home=node.home, wait_max_s=0.0)
    job = defs.resolve_implicit_global_asset_job_def()
    node.otherwise = decide_refuse
    assert not job.execute_in_process(raise_on_error=False).success
    assert ran == []
    assert (node.steps[0].outputs, node.steps[0].inputs) == ([], [InputSpec("upstream")])
    node.otherwise = decide_execute
    assert job.execute_in_process().success
    assert ran == ["upstream"]


def test_direct_invocation_of_asset_does_not_contact_node(node: FakeNode, ran: list[str]) -> None:
    @dg.asset
    def doubled(context: dg.AssetExecutionContext, number: int) -> int:
        ran.append("doubled")
        return 2 * number

    govern(dg.Definitions(assets=[doubled]), home=node.home)
    assert doubled(dg.build_asset_context(), 2) == 4
    assert node.calls == []


def test_step_request_includes_declared_columns(node: FakeNode) -> None:
    schema = dg.TableSchema(columns=[dg.TableColumn("time", "int"), dg.TableColumn("sex", "int")])

    released = number_asset("released", metadata={"dagster/column_schema": schema})
    node.otherwise = decide_execute
    materialize(node, released)
    assert node.steps[0].outputs[0].columns == ["time", "sex"]


@pytest.mark.slow
def test_partner_input_uses_fully_qualified_asset_name(node: FakeNode) -> None:
    partner = dg.AssetSpec("north_released", metadata={"comity/asset": "clinic-north.example/released"})

    pooled = empty_asset("pooled", deps=[partner])
    node.otherwise = decide_execute
    materialize(node, partner, pooled, unbound_reads="allow")
    assert node.steps[0].inputs == [InputSpec("clinic-north.example/released")]


@pytest.mark.slow
def test_unverified_input_is_refused_when_unbound_reads_is_refuse(node: FakeNode, ran: list[str]) -> None:
    def pair() -> list[dg.AssetsDefinition]:
        # Each time anew: an op keeps the gate that it got first.
        released = number_asset("released")

        @dg.asset(deps=[released])
        def pooled() -> int:
            ran.append("pooled")
            return 2

        return [released, pooled]

    node.otherwise = decide_execute
    text, metadata = get_step_failure(materialize(node, *pair(), unbound_reads="refuse"), "pooled")
    assert "reads released without verification" in text
    assert metadata["comity/causes"][0]["code"] == "input_not_bound"
    assert ran == []
    assert get_materialization_metadata(materialize(node, *pair()))["pooled"]["comity/inputs_not_bound"] == [
        "released"
    ]


def test_manually_yielded_materialization_event_is_refused(node: FakeNode) -> None:
    @dg.asset
    def released() -> Iterator[object]:
        yield dg.AssetMaterialization("somebody_elses")
        yield dg.Output(1)

    node.otherwise = decide_execute
    text, metadata = get_step_failure(materialize(node, released), "released")
    assert "reports a materialization of somebody_elses directly" in text
    assert metadata["comity/causes"][0]["code"] == "materialization_not_an_output"
