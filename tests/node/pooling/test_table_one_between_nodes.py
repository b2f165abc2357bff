"""Tests a Table 1 query across three running nodes, with one approval, one proof, and one shared result."""

import csv
from pathlib import Path

import pytest

import comity
import command_line
from comity.attestation.bundles.engine_ids import ENGINES
from comity.node.client import pool_client
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.policy_editions import require_supported_policies
from comity.node.coalition.table_terms import describe_table_terms
from comity.protocol.decision_inputs.editions import Edition
from pooling_study import (
    build_pooling_policy,
    build_visits_table,
    create_officer_options,
    create_pooling_study,
    get_latest_query,
    get_roots_path,
    offer_table,
)
from study_coalitions import INSTITUTE, NORTH, SOUTH, run_study_harness

POLICY = build_pooling_policy("visits").replace("9] }", "9], edges = [7] }")


@pytest.mark.slow
def test_single_approval_and_proof_cover_table_one(tmp_path):
    with run_study_harness() as harness:
        institute, north, south = create_pooling_study(harness, POLICY)
        offer_table(
            north, institute, "visits", build_visits_table(east=40, icu=30), "--approval", "officer", "--cut"
        )
        offer_table(south, institute, "visits", build_visits_table(east=20, icu=10), "--without", "age")
        describe = ("pool", "--describe", "visits", "--by", "sex")
        assert "age was omitted" in institute.run_for_output(*describe, "--explain")
        assert "cannot be broken down by site" in institute.run_for_output(*describe, "--by-site", status=2)
        assert "apply only with `describe`" in institute.run_for_output(
            "pool", "SELECT 1", "--by", "sex", status=2
        )
        assert institute.comity(*describe, status=75)["sites"] == {NORTH: "waits", SOUTH: "answered"}

        asset = get_latest_query(north, "visits")["answer_asset"]
        person = create_officer_options(north)
        seen, bins = north.comity("release", "show", asset, *person)["parts"]
        assert [row[:2] for row in bins["rows"]] == [
            ["bins of days", group] for group in ("all", "female", "male")
        ]
        assert {row[0]: row[1] for row in seen["rows"]}.items() >= {("n", "140"), ("sum of days", "770")}
        north.comity("release", "approve", asset, "--to", INSTITUTE, "--yes", *person)
        result = institute.comity(*describe, "--out", tmp_path / "t.csv", "--proof", tmp_path / "t.proof")
        assert [site for site, day in result["cuts"].items() if day] == [NORTH]
        assert f"age was omitted, because it is not offered by {SOUTH}" in str(result["notes"])
        *csv_rows, footnote = csv.reader((tmp_path / "t.csv").read_text().splitlines())
        assert ["ward=icu, n (%)", "80 (40.0%)", "2 of 2", "40 (40.0%)"] in [row[:4] for row in csv_rows]

        cut = f"Data cut: {NORTH} on {result['cuts'][NORTH]}"
        assert cut in footnote[0]
        verified = command_line.run_comity(
            "verify", tmp_path / "t.proof", "--roots", get_roots_path(institute)
        ).output
        assert (cut in verified, "80 (40.0%)" in verified, "bins of" in verified) == (True, True, False)
        page = pool_client.get_aggregates(institute.reader(), result["version"])
        assert [[cell.text for cell in row[:-1]] for row in page.rows[: len(csv_rows) - 1]] == csv_rows[1:]
        assert cut in page.notes[0]
        assert result["cuts"][NORTH] in institute.run_for_output("pool", "--tables")

        options = {"home": institute.home, "store": tmp_path, "sites": [SOUTH]}
        frame = comity.pool(describe="visits", columns=["days"], asset="table_one", **options)
        assert (list(frame[frame.statistic == "mean"].value), frame.attrs["cuts"]) == ([5.5], {SOUTH: None})
        sql = "SELECT days >= 7 AS long, count(*) / sum(count(*)) OVER () AS share FROM visits GROUP BY ALL"
        assert list(comity.pool(sql, asset="shares", **options).share) == [0.6, 0.4]


def test_edges_are_described_validated_and_require_sixth_edition(tmp_path):
    def write_policy(text):
        Path(tmp_path / "policy.toml").write_text(text.replace('rules = "policy.cedar"', ""))
        return read_policy(tmp_path / "policy.toml")

    source = write_policy(POLICY)
    assert (
        "grouping and filtering allowed at the thresholds 7"
        in describe_table_terms(source.policy.tables[0])[-1]
    )
    fifth_edition_engines = [engine for engine, edition in ENGINES.items() if edition == Edition.FIFTH]
    require_supported_policies([write_policy(build_pooling_policy("visits"))], fifth_edition_engines)
    with pytest.raises(comity.ConfigError, match="uses `edges`"):
        require_supported_policies([source], fifth_edition_engines)
    for invalid_value, advice in (("[7, 3]", "ascending order"), (str(list(range(9))), "at most 8")):
        with pytest.raises(comity.ConfigError, match=advice):
            write_policy(POLICY.replace("[7]", invalid_value))
    with pytest.raises(comity.ConfigError, match="Remove `edges`"):
        write_policy(POLICY.replace("days", "age"))
