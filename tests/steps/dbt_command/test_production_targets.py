"""Tests that a development target is refused, and that audit mode predicts it."""

import re

import pytest


@pytest.mark.slow
def test_development_target_is_refused_until_the_printed_option_is_passed(shop):
    shop.start(production_targets=("prod",))
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt("seed", "--target", "dev").expect(0)
    observations = shop.node.comity("audit-mode", "report")["observations"]
    assert "relation_mismatch" in [entry["code"] for entry in observations]
    shop.node.comity("audit-mode", "end", "*/**")

    refused = shop.dbt("seed", "--target", "dev").expect(1)
    assert not shop.node.list_records("home", "permit")
    assert [each["codes"] for each in shop.node.comity("why", "customers")["refused"]] == [
        ["relation_mismatch"]
    ]

    option = re.search(r"`(--target \w+)`", refused.output)[1]
    shop.dbt("seed", *option.split()).expect(0)


@pytest.mark.slow
def test_inspection_with_a_default_target_for_development_reads_the_recorded_tables(shop):
    shop.start(production_targets=("prod",))
    shop.dbt("build").expect(0)
    profile = shop.folder / "profiles.yml"
    profile.write_text(profile.read_text().replace("target: prod", "target: dev"))
    assert shop.inspect() == {"customers": "matches", "repeat_buyers": "matches"}
