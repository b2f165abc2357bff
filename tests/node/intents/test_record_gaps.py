"""Tests that every runner applies the same rule before it relies on a record whose data may have been rewritten."""

import collections

import dagster as dg
import duckdb
import pandas as pd
import pytest

import comity
from agents import CredentialHolder, create_query_member, write_asset_version
from comity.dagster_bridge import govern
from comity.node.client import NodeClient, NodeError, StartRequest
from comity.node.client.stored_data_schemas import InputEvidence, PartitionName, WriteEvidence
from comity.steps.lifecycle.input_evidence import InputFacts
from dagster_runs import get_step_failure
from exec_runs import ExecWorkspace
from study_coalitions import NORTH, back_up_node, build_policy_toml, restore_node, run_study_harness
from warehouse_clinic import CODE, materialize_governed, open_step

pytestmark = pytest.mark.slow
POLICY = build_policy_toml(
    {
        "*/export": 'outgoing\nkeep = ["id"]\nunbound = true',
        "*/filtered": 'internal\nwithout_listed = { id = "optouts" }',
        f"{NORTH}/**": "internal\nunbound = true",
    }
)
ROWS = pd.DataFrame({"id": [1]})


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


@pytest.fixture
def node(harness, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path))
    node = harness.member(NORTH)
    harness.create_coalition("home", [node], POLICY)
    return node


@pytest.fixture(params=["one coalition", "two coalitions"])
def any_node(request, harness, node):
    if request.param == "two coalitions":
        policy = build_policy_toml(dict.fromkeys(("*/base", "*/near", "*/far"), "internal\nunbound = true"))
        harness.create_coalition("study", [node, harness.member("institute.example")], policy)
    return node


class Warehouse:
    """Unhashed tables and views, which steps create and read."""

    def __init__(self, node):
        self.node = node
        self.connection = duckdb.connect()

    def get_asset(self, name):
        return comity.Asset(name, table=comity.Table(name, self.connection, digest=False), writes_itself=True)

    def create(self, kind, name, *sources):
        with open_step(self.node, inputs=map(self.get_asset, sources), outputs=[self.get_asset(name)]):
            rows = f"from {sources[0]}" if sources else "select 1 as id"
            self.connection.execute(f"create or replace {kind} {name} as {rows}")

    def can_read(self, source, output="report", **options):
        """Check whether a script may read a table, and that Dagster decides the same."""
        try:
            with open_step(self.node, inputs=[self.get_asset(source)], outputs=[output], **options) as step:
                step.write(output, ROWS)
        except comity.ReadRefused as exc:
            codes = exc.codes
        else:
            codes = []
        asset = dg.asset(name=output, deps=[source])(lambda: ROWS)
        result = materialize_governed(self.node, [asset], **options)
        causes = [] if result.success else get_step_failure(result, output)[1]["comity/causes"]
        assert [cause["code"] for cause in causes] == codes
        assert codes in ([], ["content_changed"])
        return not codes


def toggle_audit_mode(node, name):
    for action in ("start", "end"):
        node.comity("audit-mode", action, name)


@pytest.mark.parametrize("gap", ["view_source", "audit_mode"])
def test_blocking_gap_can_be_waived_except_for_an_export(any_node, gap):
    warehouse = Warehouse(any_node)
    warehouse.create("table", "base")
    warehouse.create("view", "near", "base")
    warehouse.create("view", "far", "near")
    assert warehouse.can_read("far", "export")
    if gap == "view_source":
        warehouse.create("table", "base")
    else:
        toggle_audit_mode(any_node, "base")
        assert not warehouse.can_read("base")
    assert not warehouse.can_read("far")
    assert warehouse.can_read("far", unbound_reads="allow")
    assert not warehouse.can_read("far", "export", unbound_reads="allow")

    warehouse.create("table", "base")
    warehouse.create("view", "near", "base")
    assert not warehouse.can_read("far")
    warehouse.create("view", "far", "near")
    assert warehouse.can_read("far", "export")


def test_waiver_does_not_cover_a_hashed_input_of_an_export(node):
    @dg.asset
    def base():
        return ROWS

    def can_read(output):
        reader = dg.asset(name=output, deps=[base])(lambda: ROWS)
        return materialize_governed(node, [base, reader], select=output, unbound_reads="allow").success

    assert materialize_governed(node, [base], unbound_reads="allow").success
    toggle_audit_mode(node, "base")
    assert can_read("report")
    assert not can_read("export")


def test_filter_list_cannot_be_waived(node):
    optouts = comity.Asset("optouts", subject="id")
    with open_step(node, outputs=[optouts]) as step:
        step.write("optouts", ROWS)
    toggle_audit_mode(node, "optouts")
    with pytest.raises(comity.StepError), open_step(node, outputs=["filtered"], unbound_reads="allow"):
        pytest.fail("the step ran")
    asset = dg.asset(name="filtered")(lambda: ROWS)
    assert not materialize_governed(node, [asset], unbound_reads="allow", wait_max_s=0.0).success


@pytest.mark.parametrize("gap", ["unfinished_start", "restore"])
def test_other_gaps_only_warn(harness, node, caplog, gap):
    warehouse = Warehouse(node)
    warehouse.create("table", "base")
    if gap == "restore":
        restore_node(harness, node, back_up_node(node))
        node.comity("node", "restore", "--confirm")
    else:
        node.bridge.start_output(StartRequest(node.step("base").intent, "base"))
    assert warehouse.can_read("base", "export")
    assert "without a content hash" in caplog.text
    warehouse.create("table", "base")
    caplog.clear()
    assert warehouse.can_read("base", "export")
    assert "without a content hash" not in caplog.text


def test_step_can_report_lost_writes_only_for_its_own_inputs(harness, node):
    def report(source, lost):
        evidence = InputEvidence(source, "unhashed", writes=WriteEvidence(lost_writes=[PartitionName(lost)]))
        node.bridge.start_output(
            StartRequest(node.step("report", "base").intent, "report", inputs=[evidence])
        )

    warehouse = Warehouse(node)
    for name in ("base", "other"):
        warehouse.create("table", name)
    restore_node(harness, node, back_up_node(node))
    report("other", "other")
    report("base", "other")
    assert warehouse.can_read("other")
    with pytest.raises(NodeError, match="after the node's backup"):
        report("base", "base")
    assert not warehouse.can_read("base")


def test_omitted_input_counts_as_unhashed_unless_the_client_sends_no_evidence(node):
    def start(*evidence):
        intent = node.step("report", "base", "other").intent
        node.bridge.start_output(StartRequest(intent, "report", inputs=list(evidence)))

    for name in ("base", "other"):
        Warehouse(node).create("table", name)
    toggle_audit_mode(node, "base")
    with pytest.raises(NodeError) as raised:
        start(InputEvidence("other", "unhashed"))
    assert raised.value.code == "content_changed"
    start()


def test_runner_must_state_the_kind_of_every_input():
    with pytest.raises(ValueError, match="other"):
        InputFacts().build_evidence(["base", "other"], {"base": "hashed"})


def test_earlier_partition_in_deps_counts_as_unhashed(node):
    days = dg.DailyPartitionsDefinition("2020-01-01", end_date="2020-01-03")
    previous = dg.AssetDep("totals", partition_mapping=dg.TimeWindowPartitionMapping(-1, -1))

    class ConstantIOManager(dg.IOManager):
        def handle_output(self, context, obj): ...

        def load_input(self, context):
            return ROWS

    def run(first, last=None, **options):
        @dg.asset(partitions_def=days, deps=[previous])
        def totals():
            return ROWS

        resources = {"io_manager": ConstantIOManager()}
        govern(
            dg.Definitions([totals], resources=resources),
            home=node.home,
            code_root=CODE,
            purpose="study",
            **options,
        )
        tags = {
            "dagster/asset_partition_range_start": f"2020-01-0{first}",
            "dagster/asset_partition_range_end": f"2020-01-0{last or first}",
        }
        return dg.materialize([totals], tags=tags, resources=resources, raise_on_error=False)

    assert run(1).success
    (materialization,) = run(2).asset_materializations_for_node("totals")
    assert materialization.metadata["comity/inputs_not_bound"].value == ["totals"]
    assert not run(2, unbound_reads="refuse").success
    toggle_audit_mode(node, "totals")
    assert get_step_failure(run(2), "totals")[1]["comity/causes"][0]["code"] == "content_changed"
    assert run(1, 2).success


def test_input_that_a_later_op_of_a_graph_loads_counts_as_hashed(node, tmp_path):
    @dg.asset
    def base():
        return ROWS

    @dg.op
    def create_rows():
        return ROWS

    @dg.op
    def copy_rows(rows, base):
        return rows

    @dg.graph_asset
    def loading(base):
        return copy_rows(create_rows(), base)

    resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(tmp_path / "storage"))}
    assert materialize_governed(node, [base], resources=resources).success
    toggle_audit_mode(node, "base")
    assert materialize_governed(node, [base, loading], select="loading", resources=resources).success


def test_exec_refuses_an_unhashed_input_after_audit_mode(node, tmp_path):
    workspace = ExecWorkspace(tmp_path / "work", node.home)
    workspace.intent.write_text(workspace.intent.read_text().replace("survival_study", "study"))
    Warehouse(node).create("table", "patients")
    before = workspace.run("--json")
    assert before.status == 0, before
    toggle_audit_mode(node, "patients")
    after = workspace.run("--json")
    assert after.status != 0
    assert "content_changed" in after.output + after.errors


def test_agent_reads_only_data_that_matches_a_hash(harness):
    clinic = create_query_member(harness)
    harness.create_coalition("home", [clinic], build_policy_toml({"*/**": "internal"}))
    path = write_asset_version(clinic, "visits", {"id": [1]})
    agent = CredentialHolder.create(clinic, "agent").issue_credential("--asset", "*/**", "--purpose", "study")
    toggle_audit_mode(clinic, "visits")
    assert agent.query_rows("select id from visits") == [(1,)]
    write_asset_version(clinic, "visits", {"id": [2]})
    toggle_audit_mode(clinic, "visits")
    pd.DataFrame({"id": [3]}).to_parquet(path)
    assert not agent.call_tool("query", sql="select id from visits").get("rows")


def test_hashed_inputs_need_no_additional_request(node, monkeypatch):
    def count_and_send(client, method, path, *args):
        # The number of polls for a decision depends on timing.
        if method == "POST":
            counts[path.split("/")[2].partition("?")[0]] += 1
        return send(client, method, path, *args)

    @dg.asset
    def first():
        return ROWS

    @dg.asset(deps=[first])
    def second():
        return ROWS

    @dg.asset(deps=[first])
    def third(second):
        return second

    counts = collections.Counter()
    send = NodeClient._send_request
    with open_step(node, outputs=["base"]) as step:
        step.write("base", ROWS)
    monkeypatch.setattr(NodeClient, "_send_request", count_and_send)
    with open_step(node, inputs=["base"], outputs=["report"]) as step:
        step.write("report", step.read("base"))
    script = dict(counts)
    counts.clear()
    assert materialize_governed(node, [first, second, third]).success
    # These are the counts of version 0.6.0, which presented no evidence, plus each asset's description.
    assert script == {"steps": 1, "starts": 1, "reads": 1, "actuations": 1}
    assert counts == {"steps": 3, "starts": 3, "reads": 1, "actuations": 3, "values": 1, "model-lineage": 3}
