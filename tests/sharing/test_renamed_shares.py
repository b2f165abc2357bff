"""Tests that renaming a shared export doesn't remove the protections in the organization's own policy."""

import pandas as pd
import pytest

import comity
from comity.node.coalition.initial_policy import PERSONAL_RULE, generate_shared_policy_files
from direct_uploads import EXPORT, DirectWrite, to_parquet
from shared_study import create_shared_study
from study_coalitions import NORTH, SOUTH, build_policy_toml

pytestmark = pytest.mark.slow

RAW = pd.DataFrame({"ward": ["north", "south"], "days": [4, 7], "name": "Ann", "id": ["1001", "1002"]})
DENIED = ["export_unplaced"]
REFUSED = ["fetch_refused"]


def create_study(harness, own_entries, shared_entries=None, rules=""):
    study = create_shared_study(
        harness, build_policy_toml({**(shared_entries or {}), "*/**": "open"}), check_shares="basic"
    )
    harness.create_coalition("home", [study.north], build_policy_toml(own_entries), rules)
    return study


def read(study, name="renamed"):
    """Return the columns that the partner receives, or the causes of its failure."""
    try:
        with study.open_reading_step(f"{NORTH}/{name}") as step:
            step.write("pooled", rows := step.read(f"{NORTH}/{name}"))
    except comity.StepError as error:
        assert "released" not in str(error)  # noqa: PT017  # the own policy is private
        return error.codes
    return rows.to_dict("list")


def list_blockers(study, rows, name="renamed", **claims):
    write = DirectWrite(study.north.bridge, name).upload(to_parquet(rows))
    return [cause.code for cause in write.record(**{"columns": list(rows), **claims}).not_shared]


@pytest.mark.parametrize(
    ("default", "order"),
    [
        ({"*/**": "internal"}, "old stop share run"),
        ({"*/**": "outgoing"}, "old run share run stop remove"),
        ({}, "share run"),
    ],
)
def test_renamed_export_is_withheld_until_it_is_rebuilt_under_its_own_entry(study_harness, default, order):
    study = create_study(study_harness, {"*/released": EXPORT, **default})
    actions = {
        "old": lambda: study.release(RAW),
        "stop": lambda: study.north.comity("share", "released", "--stop"),
        "share": lambda: study.north.comity("share", "renamed"),
        "run": lambda: study.release(RAW, "renamed"),
        "remove": lambda: study_harness.change_policy("home", [study.north], build_policy_toml(default)),
    }
    for action in order.split():
        actions[action]()
    study_harness.restart(study.north)
    assert read(study) == REFUSED
    (fix,) = study.north.comity("share", "renamed")[0]["recipients"][0]["missing"]
    assert 'pattern = "*/renamed"' in fix

    study_harness.change_policy("home", [study.north], build_policy_toml({"*/renamed": EXPORT, **default}))
    assert read(study) == REFUSED
    study.release(RAW, "renamed")
    rows = read(study)
    assert rows["name"] == ["hidden"] * 2
    assert set(rows["id"]).isdisjoint(RAW.id)


def test_only_data_that_another_share_protects_is_withheld(study_harness):
    entries = {
        "*/released": f'{EXPORT}withhold = ["notes"]',
        "*/filtered": 'outgoing\nwithout_flagged = ["opted_out"]\ndrop = ["salary"]',
        "*/unshared": 'outgoing\nmask = ["beds"]',
    }
    study = create_study(
        study_harness, {**entries, "*/**": "internal"}, {"*/masked": 'open\nmask = { name = "x" }'}
    )
    unrelated_frame = RAW[["ward"]].assign(beds=3, floor=1)
    cities = pd.DataFrame({"city": ["a", "b"], "age": 40})
    assert study.north.comity("share", "filtered")[0]["warnings"] == []
    study.release(cities.assign(opted_out=False), "filtered")
    (warning,) = study.north.comity("share", "renamed")[0]["warnings"]
    for column in ("ID", "name", "notes", "salary", "opted_out"):
        assert list_blockers(study, unrelated_frame.assign(**{column: 1})) == DENIED, column
    assert list_blockers(study, cities) == DENIED
    assert list_blockers(study, RAW[["ward", "days"]].assign(unlisted=1)) == DENIED
    assert list_blockers(study, RAW, columns=[]) == DENIED

    write = DirectWrite(study.north.bridge, "renamed").upload(to_parquet(unrelated_frame))
    assert warning in write.record(columns=list(unrelated_frame)).warnings
    assert read(study) == unrelated_frame.to_dict("list")
    study.north.comity("share", "masked")
    assert list_blockers(study, unrelated_frame.assign(name="x"), "masked") == []

    assert list_blockers(study, RAW) == DENIED
    study_harness.change_policy(
        "home", [study.north], build_policy_toml({**entries, "*/renamed": "outgoing"})
    )
    assert read(study) == RAW.to_dict("list")


@pytest.mark.parametrize(
    "entry", ['outgoing\nkeep = ["ward"]', 'outgoing\ndrop = ["*name"]'], ids=["keep", "drop"]
)
def test_version_with_unknown_columns_stays_withheld_under_a_new_entry(study_harness, entry):
    study = create_study(study_harness, {"*/released": entry, "*/**": "internal"})
    study.north.comity("share", "renamed")
    assert list_blockers(study, RAW, columns=[]) == DENIED
    study_harness.change_policy(
        "home", [study.north], build_policy_toml({"*/renamed": entry, "*/**": "internal"})
    )
    assert read(study) == REFUSED


def test_new_coalition_for_the_new_name_does_not_bypass_the_own_policy(study_harness):
    study = create_study(study_harness, {"*/released": EXPORT})
    south = study_harness.member(SOUTH)
    # This is the policy that `comity coalition invite --asset renamed --keep ...` generates.
    files = generate_shared_policy_files("new", ["*/renamed"], "study", is_closed=True, keep=["ward", "id"])
    study_harness.create_coalition("new", [study.north, south], files["policy.toml"], PERSONAL_RULE)
    study.north.comity("share", "renamed", "--to", SOUTH)
    # The node uses the checked file's columns, whatever the step reports.
    assert list_blockers(study, RAW[["ward", "id"]], columns=[]) == DENIED
    assert list_blockers(study, RAW[["ward"]], columns=[]) == []


def test_class_from_an_upstream_asset_is_protected_under_the_new_name(study_harness):
    source = 'internal\ncolumn_classes = { personal = ["name"] }'
    study = create_study(
        study_harness, {"*/released": "outgoing", "*/people": source, "*/**": "internal"}, rules=PERSONAL_RULE
    )
    study.north.comity("share", "renamed")
    study.release(RAW, "people")
    with comity.step(inputs=["people"], outputs=["renamed"], **study.build_step_options(study.north)) as step:
        step.write("renamed", step.read("people"))
    assert read(study) == REFUSED
