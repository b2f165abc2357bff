"""Tests that audit mode predicts the dbt models that an enforced build refuses, with and without Dagster."""

import pytest
from dagster_dbt.core import resource

from dbt_shop import select
from study_coalitions import APPROVED, DEFERRED, build_asset_rule, build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

KEEP = 'outgoing\nkeep = ["id", "region"]'
POLICY = 'closed = ["outgoing"]\n' + build_policy_toml(
    {
        "*/repeat_buyers": KEEP,
        "*/keyed": KEEP,
        "*/staged_rows": KEEP,
        "*/batched": KEEP,
        "*/contracted": 'outgoing\nkeep = ["id"]',
        "*/prices": KEEP,
        "*/filtered": f'{KEEP}\nwithout_flagged = ["refused"]',
        "*/unlisted": "outgoing",
        "*/personal": 'outgoing\nkeep = ["id", "email"]',
        "*/renamed": 'outgoing\nkeep = ["id", "handle"]',
        "*/scanned": KEEP,
        "*/**": "internal",
    },
    more='[column_classes]\npersonal = ["email"]\n',
)
CONTRACT = """models:
  - name: contracted
    config: {contract: {enforced: true}}
    columns:
      - {name: id, data_type: integer}
      - {name: region, data_type: text, constraints: [{type: not_null}]}
"""
REFUSALS = {
    "keyed": "restriction_not_enforceable",
    "staged_rows": "restriction_not_enforceable",
    "contracted": "restriction_not_enforceable",
    "batched": "restriction_not_enforceable",
    "prices": "restriction_not_enforceable",
    "filtered": "restriction_not_enforceable",
    "unlisted": "export_unlisted",
    "personal": "personal_kept",
    "renamed": "personal_kept",
    "scanned": "personal_kept",
}


def list_predicted_refusals(shop):
    entries = [
        observation
        for observation in shop.node.comity("audit-mode", "report")["observations"]
        if observation["in_newest"]
    ]
    refusals = [entry for entry in entries if entry["outcome"] == "refuse"]
    assert not {refusal["asset"] for refusal in refusals} & {
        e["asset"] for e in entries if e["outcome"] == "execute"
    }
    return sorted((refusal["asset"].partition("/")[2], refusal["code"]) for refusal in refusals)


def build(shop, runner):
    if runner == "dagster":
        assert shop.materialize("build").success
    else:
        shop.dbt("build").expect(0)


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_audit_mode_predicts_the_refusals_of_an_enforced_build(shop, runner, monkeypatch):
    # In audit mode, dagster-dbt starts dbt to get its version, which would look for updates.
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    # A model that would wait for approval is refused afterward.
    shop.start(build_asset_rule("filtered", DEFERRED, APPROVED) if runner == "dagster" else "", POLICY)
    shop.query("create table hook_runs (n integer)")
    hook = "insert into hook_runs values (1)"
    customers = "from {{ ref('customers') }}"
    shop.write(
        repeat_buyers=select("customers", pre_hook=hook),
        keyed=select("customers", materialized="incremental", unique_key="phone", pre_hook=hook),
        staged_rows="{{ config(materialized='incremental', unique_key='phone',"
        " pre_hook='create temp table staged as from customers', post_hook='drop table staged') }}"
        " -- {{ ref('customers') }}\nselect * from staged",
        batched="{{ config(materialized='incremental', incremental_strategy='microbatch', event_time='day',"
        " batch_size='year', begin=modules.datetime.date.today().isoformat()) }}"
        f" select id, region, current_date as day {customers}",
        contracted=f"select id, region {customers}",
        filtered=f"{{{{ config(materialized='incremental') }}}} select *, id = 1 as refused {customers}",
        unlisted=select("customers"),
        personal=select("customers"),
        relay=f"select id, email as handle {customers}",
        renamed=select("relay"),
        scanned="select 1 as id, 'ada@mail.example' as region",
        people=select("customers", meta={"comity": {"subject": "id"}}),
    )
    (shop.folder / "models/contract.yml").write_text(CONTRACT)
    (shop.folder / "seeds/prices.csv").write_text("id,cost\n1,2\n")
    (shop.folder / "macros/require_comity.sql").write_text("{% macro require_comity() %}{% endmacro %}")
    shop.node.comity("audit-mode", "start", "*/**")

    build(shop, runner)

    assert list_predicted_refusals(shop) == sorted({**REFUSALS, "people": "subjects_not_indexed"}.items())
    assert shop.query("select count(*) from hook_runs") == [(2,)]
    for table in ("repeat_buyers", "keyed", "staged_rows", "unlisted"):
        assert shop.query(f"from {table}") == shop.query("from customers")
    if runner == "command":
        shop.write(people=select("customers"))
        shop.dbt("run", "--select", "people", "keyed", "renamed").expect(0)
        assert list_predicted_refusals(shop) == sorted(REFUSALS.items())
        shop.node.comity("audit-mode", "end", "*/**")
        models = shop.dbt("--json", "build").expect(1).report["models"]
        assert {name: model["causes"][0] for name, model in models.items() if model["causes"]} == REFUSALS


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_first_audit_build_uses_the_lineage_that_macros_hide(shop, runner, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    entries = {
        "*/named": 'outgoing\nkeep = ["id", "label"]',
        "*/narrow": 'outgoing\nkeep = ["id", "label"]',
        "*/pivoted": "outgoing",
        "*/kept_pivot": 'outgoing\nkeep = ["region", "hits"]',
        "*/only_pivot": 'outgoing\nkeep = ["hits"]',
        "*/**": "internal",
    }
    classes = '[column_classes]\npersonal = ["email"]\n'
    shop.start("", 'closed = ["outgoing"]\n' + build_policy_toml(entries, more=classes))
    (shop.folder / "macros/hidden.sql").write_text(
        "{% macro label() %}email as label{% endmacro %}"
        "{% macro hits() %}count(*) filter (where email > 'b') as hits{% endmacro %}"
    )
    pivot = "select region, {{ hits() }} from {{ ref('customers') }} group by 1"
    shop.write(
        repeat_buyers="select id, {{ label() }} from {{ ref('customers') }}",
        named="select id, label from {{ ref('repeat_buyers') }}",
        narrow="select id from {{ ref('repeat_buyers') }}",
        summary="select max(length(label)) as roster from {{ ref('repeat_buyers') }}",
        pivoted=pivot,
        kept_pivot=pivot,
        only_pivot=pivot,
    )
    shop.node.comity("audit-mode", "start", "*/**")

    if runner == "command":
        lines = shop.dbt("build").expect(0).output.splitlines()
        (warning,) = (line for line in lines if "unclassified" in line)
        assert "summary" in warning
    else:
        build(shop, runner)

    refused = {name for name, _ in list_predicted_refusals(shop)}
    assert refused == {"named", "pivoted", "kept_pivot", "only_pivot"}
    review = shop.node.reader().list_exports()
    unclassified = {asset.partition("/")[2]: columns for asset, columns in review.unclassified.items()}
    assert unclassified["summary"] == ["roster"]
    (export,) = (candidate for candidate in review.exports if candidate.asset.endswith("/pivoted"))
    region, hits = export.columns
    assert (region.is_personal, hits.is_personal, hits.sources) == (False, True, ["customers.email"])
    if runner == "command":
        shop.node.comity("audit-mode", "end", "*/**")
        models = shop.dbt("--json", "build").expect(1).report["models"]
        assert {name for name, model in models.items() if model["causes"]} == refused


def test_first_audit_build_predicts_what_a_rule_withholds_from_a_renamed_column(shop):
    rule = """@id("personal-stays") @mode("restrict") @reason("personal_column")
        forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
        when { resource.column_class == "personal" };"""
    entries = dict.fromkeys(("*/keyed", "*/only", "*/dropped"), "outgoing") | {"*/**": "internal"}
    shop.start(rule, build_policy_toml(entries, more='[column_classes]\npersonal = ["email"]\n'))
    (shop.folder / "macros/hidden.sql").write_text("{% macro label() %}email as label{% endmacro %}")
    shop.write(
        repeat_buyers="select id, {{ label() }} from {{ ref('customers') }}",
        keyed=select("repeat_buyers", materialized="incremental", unique_key="label"),
        dropped=select("repeat_buyers", materialized="incremental", unique_key="id"),
        only="select label from {{ ref('repeat_buyers') }}",
    )
    shop.node.comity("audit-mode", "start", "*/**")

    shop.dbt("build").expect(0)

    refusals = [("keyed", "restriction_not_enforceable"), ("only", "columns_none_permitted")]
    assert list_predicted_refusals(shop) == refusals
