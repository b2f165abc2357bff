"""Tests that a typo, an old edition, or a missing scan stops a step, and that the printed fix works."""

import json
import re
import shlex
import sqlite3
from contextlib import closing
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


@pytest.mark.slow
def test_export_that_cannot_be_scanned_is_refused_until_its_columns_are_plain(harness, north):
    table = comity.Table("vendor_export", lambda: closing(sqlite3.connect("tables.db")))

    def export():
        with comity.step(outputs=[comity.Asset("vendor_export", table=table)], **_CODE) as step:
            step.write("vendor_export", comity.Query("select 3 as days"))

    with pytest.raises(comity.WriteRefused) as refusal:
        export()
    with closing(sqlite3.connect("tables.db")) as database:
        assert database.execute("select name from sqlite_master").fetchall() == []
        line = re.search("`(plain = .*?)`", str(refusal.value))[1]
        harness.change_policy("home", [north], POLICY.replace('keep = ["days"]', f'keep = ["days"]\n{line}'))
        export()
        assert database.execute("select * from vendor_export").fetchall() == [(3,)]


@pytest.mark.slow
def test_audit_mode_predicts_that_an_export_cannot_be_scanned(north):
    north.comity("audit-mode", "start", "*/**")
    for name in ("vendor_export", "own"):
        table = comity.Table(name, lambda: closing(sqlite3.connect("tables.db")))
        with comity.step(outputs=[comity.Asset(name, table=table)], **_CODE) as step:
            step.write(name, comity.Query("select 3 as days, 4 as unlisted"))
    rows = north.comity("audit-mode", "report")["observations"]
    (refusal,) = (row for row in rows if row["outcome"] == "refuse")
    assert (refusal["asset"], refusal["code"]) == (f"{NORTH}/vendor_export", "restriction_not_enforceable")
    assert 'plain = [\\"days\\"]' in json.dumps(refusal)


@pytest.mark.slow
def test_yes_does_not_publish_a_misspelled_drop(harness, north):
    run_source_step("people", PEOPLE)
    entry = '[[assets]]\npattern = "*/people"\ndata_class = "internal"\ndrop = ["nikcname"]\n[[assets]]'
    text = POLICY.replace("[[assets]]", entry, 1)
    file = harness.write_policy_files("home", text) / "policy.toml"
    publish = ("policy", "publish", "--policy", file, "--yes")
    intended = re.search(r"did you mean (\w+)\?", north.run_for_output(*publish, status=2))[1]
    assert north.comity("coalition", "show")["epoch"] == 0
    file.write_text(text.replace("nikcname", intended))
    assert north.comity(*publish)["in_force"]
