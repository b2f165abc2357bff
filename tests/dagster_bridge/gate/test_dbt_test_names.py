"""Tests dbt data tests that have the same name, which `dagster-dbt` reports as one asset check."""

import json

import pytest

from comity.dagster_bridge import govern
from dbt_commands import DbtCommand
from dbt_locations import build_dbt_definitions, use_forked_dbt
from dbt_shop import Shop
from study_coalitions import run_study_harness

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]


def test_pass_does_not_clear_the_failure_of_a_test_with_the_same_name(monkeypatch):
    use_forked_dbt(monkeypatch)
    with run_study_harness() as harness:
        shop = Shop(harness)
        shop.start()
        shop.write(
            "macros", lacks="{% test lacks(model, rows) %} from {{ model }} where {{ rows }} {% endtest %}"
        )
        # dbt runs the tests in the order of their unique IDs, in which the failing one comes first.
        tests = [{"lacks": {"name": "same", "rows": rows}} for rows in ("id > 0", "id < 0")]
        models = {"models": [{"name": "repeat_buyers", "data_tests": tests}]}
        (schema,) = (shop.folder / "models").glob("*.yml")
        schema.write_text(json.dumps(models))
        DbtCommand(shop.folder, "parse", program=["dbt"]).expect(0)

        definitions = build_dbt_definitions(shop.folder / "target/manifest.json", "build")
        job = govern(
            definitions, home=shop.node.home, code_root=shop.folder
        ).resolve_implicit_global_asset_job_def()
        result = job.execute_in_process(raise_on_error=False)
        assert not result.get_asset_check_evaluations()[0].passed
        assert not shop.is_readable("repeat_buyers")
