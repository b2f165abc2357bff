"""Tests what `comity why`, the export review, and the warnings say about projects that are as large as dbt packages."""

import logging
from types import SimpleNamespace

import dagster as dg
import pytest

from comity.node.client import NodeError, OutputSpec, StepRequest
from comity.node.client.column_schemas import ColumnShape
from comity.node.client.export_schemas import UNCLASSIFIED_MARKER
from comity.node.coalition.column_proposals import propose_column_decisions
from comity.protocol.limits import PARTITION_GROUPS_MAX
from comity.steps.dbt.stored_failures import is_sampled_by_elementary
from comity.steps.node_access.retrying_client import UNCLASSIFIED_WARNINGS_MAX, RetryingClient
from dbt_shop import select
from study_coalitions import NORTH, build_policy_toml

PEOPLE = 'internal/unreviewed\ncolumn_classes = { personal = ["name"] }'
ENTRIES = {"*/users": PEOPLE, "*/wide": 'outgoing\nkeep = ["id"]', "*/**": "internal"}
POLICY = f'closed = ["outgoing"]\n{build_policy_toml(ENTRIES)}'


def write_models(shop):
    numbers = ", ".join(f"{number} as metric_{number}" for number in range(60))
    shop.write(
        users="select 1 as id, 'Ada' as name",
        tickets=f"select id, name as requester, {numbers} from {{{{ ref('users') }}}}",
        labels="select id, requester as label from {{ ref('tickets') }}",
        wide=select("tickets"),
        **{f"mart_{number}": select("labels") for number in range(6)},
    )


@pytest.mark.slow
def test_why_shows_path_within_one_command_and_build_warns_once(shop):
    shop.start(policy=POLICY)
    write_models(shop)

    output = shop.dbt("build", "--select", "users+").expect(0).output

    assert output.count("unclassified") == 1
    (origin,) = shop.node.comity("why", "mart_0.label")["intents"][0]["column_classes"]
    assert (origin["asset"], origin["column"]) == (f"{NORTH}/users", "name")
    path = [f"{step['asset'].partition('/')[2]}.{step['column']}" for step in origin["path"]]
    assert path == ["labels.label", "tickets.requester", "users.name"]
    assert "tickets.requester" in shop.node.run_for_output("why", "mart_0.label")


@pytest.mark.slow
def test_review_of_wide_export_in_audit_mode_shows_sources_and_classes(shop):
    shop.start(policy=POLICY)
    write_models(shop)
    (shop.folder / "review.toml").write_text(POLICY.replace('rules = "', '# rules = "'))
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt("build", "--select", "+wide").expect(0)
    command = ("policy", "review", "--check", "--policy", shop.folder / "review.toml")

    (export,) = shop.node.comity(*command, status=1)["undecided"]

    columns = {column["name"]: column for column in export["columns"]}
    assert columns["metric_7"]["sources"] == ["tickets.metric_7 (assumed)"]
    assert [name for name, column in columns.items() if column["is_personal"]] == ["requester"]
    output = shop.node.run_for_output(*command, status=1)
    assert all(name in output for name in columns)
    assert len(output.splitlines()) < len(columns) / 2


@pytest.mark.slow
def test_review_of_join_in_audit_mode_lists_one_source_in_a_narrow_table(shop):
    shop.start(policy=POLICY)
    left = "customers_of_" + "every_region_" * 4
    right = "orders_of_" + "every_region_" * 4
    shop.write(
        **{left: "select 1 as id, 'annual' as plan", right: "select 1 as buyer"},
        wide=f"select c.* from {{{{ ref('{left}') }}}} c join {{{{ ref('{right}') }}}} on id = buyer",
    )
    (shop.folder / "review.toml").write_text(POLICY.replace('rules = "', '# rules = "'))
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt("build", "--select", "+wide").expect(0)
    command = ("policy", "review", "--check", "--policy", shop.folder / "review.toml")

    (export,) = shop.node.comity(*command, status=1)["undecided"]

    assert [column["sources"] for column in export["columns"]] == [[f"({left} or {right}).plan (assumed)"]]
    lines = shop.node.run_for_output(*command, status=1).splitlines()
    assert max(len(line) for line in lines if line.startswith(("COLUMN", "plan"))) <= 160


@pytest.mark.slow
def test_too_many_outputs_are_refused_and_audit_mode_predicts_it(shop):
    shop.start(policy=POLICY)
    names = [f"model_{number}" for number in range(PARTITION_GROUPS_MAX + 2)]
    outputs = [OutputSpec(name, reads=names[index - 1 : index]) for index, name in enumerate(names)]
    request = StepRequest("dbt", "run", "shop", "shop", "0" * 64, outputs, purpose="study")

    with pytest.raises(NodeError) as refused:
        shop.node.bridge.submit_step(request)

    assert refused.value.code == "intent_unwritable"
    assert "--exclude" in refused.value.hint
    shop.node.comity("audit-mode", "start", "*/**")
    shop.node.bridge.submit_step(request)
    assert "--exclude" in shop.node.run_for_output("audit-mode", "report")


@pytest.mark.slow
def test_unsummarized_warnings_about_unclassified_assets_are_limited(shop, caplog):
    shop.start()
    client = RetryingClient(shop.node.bridge, 0.0)

    with caplog.at_level(logging.WARNING, "comity"):
        for number in range(30):
            client.warn(f"mart_{number}{UNCLASSIFIED_MARKER} it has personal columns")

    assert sum("unclassified" in message for message in caplog.messages) == UNCLASSIFIED_WARNINGS_MAX + 1


def test_review_treats_ids_of_people_alike():
    people = ["assignee_id", "requester_id", "submitter_external_id", "created_by_id", "mentor_id"]
    shapes = [ColumnShape(name, "whole", 9, 7, digits=3) for name in [*people, "brand_id"]]

    proposals = propose_column_decisions("feed", [*shapes, ColumnShape("mentor_email", "text", 9, 7)], [])

    assert {proposals[name].decision for name in people} == {"withhold"}
    assert proposals["brand_id"].decision == "keep"


@pytest.mark.parametrize(
    ("meta", "variables", "expected"),
    [
        ({}, {}, True),
        ({}, {"test_sample_row_count": 0}, False),
        ({}, {"disable_tests_results": True}, False),
        ({"disable_test_samples": True}, {}, False),
        ({"test_sample_row_count": 2}, {"test_sample_row_count": 0}, True),
    ],
)
def test_elementary_settings_decide_whether_rows_are_sampled(meta, variables, expected):
    test = SimpleNamespace(meta={}, config=SimpleNamespace(meta=meta))

    assert is_sampled_by_elementary(test, variables) is expected


@pytest.mark.slow
def test_dagster_step_with_too_many_outputs_says_how_to_split_it(shop):
    shop.start(policy=POLICY)

    @dg.multi_asset(specs=[dg.AssetSpec(f"model_{number}") for number in range(PARTITION_GROUPS_MAX + 1)])
    def models():
        raise AssertionError("The step must not run.")

    result = shop.govern(dg.Definitions([models])).execute_in_process(raise_on_error=False)

    assert "@dbt_assets" in result.failure_data_for_node("models").error.to_string()
