"""Tests that audit mode predicts which models a failed dbt data test would block."""

import pytest

from dbt_shop import select

SCHEMA = "models: [{name: empty, columns: [{name: id, data_tests: [not_null: {config: {severity: LEVEL}}]}]}]"


@pytest.mark.slow
def test_failed_data_test_is_predicted_for_readers_until_it_only_warns(shop):
    shop.start()
    shop.node.comity("audit-mode", "start", "*/**")
    shop.write(empty="select null::int as id", reader=select("empty"))

    for severity, status, expected in (("error", 1, [("reader", "observation_failed")]), ("warn", 0, [])):
        (shop.folder / "models/empty.yml").write_text(SCHEMA.replace("LEVEL", severity))
        shop.dbt("build", "--select", "empty+").expect(status)

        rows = shop.node.comity("audit-mode", "report")["observations"]
        refused = [row for row in rows if row["outcome"] == "refuse" and row["in_newest"]]
        assert [(row["asset"].partition("/")[2], row["code"]) for row in refused] == expected
