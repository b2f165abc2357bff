"""Tests that a step stops if a typo or an old edition would leave data unprotected, and that the printed fix works."""

import re
import shlex
from pathlib import Path

import pandas as pd
import pytest

import comity
from comity.node.client.misspellings import find_misspelled_mask
from comity.protocol.decision_inputs.editions import Edition
from script_clinic import _CODE, NO_NAMES, read_all_files, run_source_step
from study_coalitions import NORTH, build_policy_toml, run_study_harness, use_founding_edition

PEOPLE = pd.DataFrame({"nickname": [f"Zq{n}-ada" for n in range(40)], "days": [n % 7 for n in range(40)]})
FEED = 'outgoing\nkeep = ["nickname", "days"]\nmask = { nicknmae = "hidden" }'
POLICY = build_policy_toml(
    {"*/feed": FEED, "*/vendor_export": 'outgoing\nkeep = ["days"]', "*/**": "internal"}
)


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with run_study_harness() as running:
        yield running


@pytest.fixture
def member(harness, monkeypatch):
    created = harness.member(NORTH)
    monkeypatch.setenv("COMITY_HOME", str(created.home))
    return created


@pytest.fixture
def north(harness, member):
    harness.create_coalition("home", [member], POLICY)
    return member


def predict_refusals(north, asset):
    north.comity("audit-mode", "start", f"*/{asset}")
    run_source_step(asset, PEOPLE, store="audited")
    rows = north.comity("audit-mode", "report")["observations"]
    north.comity("audit-mode", "end", f"*/{asset}")
    return [row["code"] for row in rows if row["outcome"] == "refuse"]


def has_nicknames():
    return any("Zq" in pd.read_parquet(file).to_csv() for file in Path("data").rglob("*.parquet"))


@pytest.mark.slow
def test_misspelled_mask_is_refused_until_corrected(harness, north):
    assert predict_refusals(north, "feed") == ["obligation_column_missing"]
    with pytest.raises(comity.WriteRefused) as refusal:
        run_source_step("feed", PEOPLE)
    assert not has_nicknames()
    typed, intended = re.search(r'change "(\w+)" to "(\w+)"', str(refusal.value)).groups()
    harness.change_policy("home", [north], POLICY.replace(typed, intended))
    run_source_step("feed", PEOPLE)
    assert set(pd.read_parquet("data/feed.parquet").nickname) == {"hidden"}


@pytest.mark.parametrize(
    ("masked", "column"),
    [("county", "country"), ("address_1", "address_2"), ("first_name", "last_name"), ("ip", "id")],
)
def test_mask_of_a_different_column_is_no_misspelling(masked, column):
    assert find_misspelled_mask([masked], [column]) is None


@pytest.mark.slow
def test_mistyped_export_is_refused_until_it_has_an_entry(harness, north):
    assert predict_refusals(north, "vendor_exprot") == ["export_unplaced"]
    with pytest.raises(comity.StepRefused) as refusal:
        run_source_step("vendor_exprot", PEOPLE)
    assert not has_nicknames()
    entry = "\n".join(re.search(r'(pattern = ".*?") and (data_class = ".*?")', str(refusal.value)).groups())
    harness.change_policy(
        "home", [north], POLICY.replace("[[assets]]", f"[[assets]]\n{entry}\n[[assets]]", 1)
    )
    run_source_step("vendor_exprot", PEOPLE)
    assert has_nicknames()


@pytest.mark.slow
def test_copy_of_withheld_column_is_refused_until_the_coalition_is_upgraded(harness, member):
    entries = {
        "*/people": 'health\ncolumns = { nickname = "identifier", days = "plain" }',
        "*/out": "released",
    }
    with use_founding_edition(Edition.FOURTH):
        harness.create_coalition("home", [member], build_policy_toml(entries), NO_NAMES)
    run_source_step("people", PEOPLE)

    def export():
        with comity.step(inputs=["people"], outputs=["out"], **_CODE) as step:
            step.write("out", step.read("people").rename(columns={"nickname": "label"}))

    with pytest.raises(comity.WriteRefused) as refusal:
        export()
    assert "data/out.parquet" not in read_all_files()
    member.comity(
        *shlex.split(re.search(r"comity (coalition upgrade --coalition \w+)", str(refusal.value))[1])
    )
    member.comity("coalition", "join", "next.toml")
    export()
    assert list(pd.read_parquet("data/out.parquet")) == ["days"]
