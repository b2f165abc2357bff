"""Tests that `comity export` doesn't bypass the protections of its source."""

from pathlib import Path

import pandas as pd
import pytest

from export_shop import build_export_policy, read_sent_rows

pytestmark = pytest.mark.slow


def test_unpublished_mask_on_the_source_stops_the_export_until_it_is_published(shop):
    shop.start()
    rows = pd.DataFrame({"id": ["a"], "contact": ["Ann Archer"], "region": ["north"]})
    shop.record("customers", rows, store="store.duckdb")
    masked = '"*/customers"\nmask = { region = "hidden" }\n'
    Path("comity").mkdir()
    policy = build_export_policy().replace('rules = "policy.cedar"\n', "")
    Path("comity/policy.toml").write_text(policy.replace('"*/customers"\n', masked))

    assert shop.list_refusal_codes("--table", "customers", source="store.duckdb") == ["rules_not_published"]
    shop.node.comity("policy", "publish")
    shop.record("customers", rows, store="store.duckdb")
    shop.export("--table", "customers", source="store.duckdb")
    assert read_sent_rows()["region"] == ["hidden"]
