"""Tests that adopting data never removes an owner, a class, a restriction, a hash, or an objection."""

import re
import shlex
import sys
import time

import dagster as dg
import pandas as pd
import pytest

from comity.node.client import CheckRequest
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from dagster_runs import get_step_failure
from stored_projects import open_project
from study_coalitions import (
    INSTITUTE,
    NORTH,
    back_up_node,
    build_policy_toml,
    restore_node,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow
SUBJECT = {"comity/subject": "id"}
FILTERED = 'outgoing\nkeep = ["id", "ward"]\nwithout_listed = { id = "optouts" }'


def build_table(*ids, **columns):
    return pd.DataFrame({"id": list(ids), "ward": "A", **columns})


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


@pytest.fixture(params=["one coalition", "two coalitions"])
def start(request, project):
    def start_node(entries=None, shared=("unrelated",)):
        project.set_policy(entries or {})
        if request.param == "two coalitions":
            project.join_study(*shared)

    return start_node


def get_governance(project, asset, coalition="home"):
    return project.node.get_latest_version(asset, coalition)["governance"]


def get_cause(result, step):
    return get_step_failure(result, step)[1]["comity/causes"][0]["code"]


def report_check(project, asset, *, passed):
    version = project.node.get_latest_version(asset, "home")["actuation"]
    project.node.bridge.record_check(CheckRequest(asset, version, "rows", passed=passed))


@pytest.mark.parametrize("has_own_coalition", [False, True])
def test_partner_remains_an_owner_or_the_asset_is_skipped(project, has_own_coalition):
    coalition = "home" if has_own_coalition else "study"
    partner = project.harness.member(INSTITUTE)
    if has_own_coalition:
        project.set_policy({})
    shared = {"*/sales": "internal", "*/buyers": "internal"} if has_own_coalition else {"*/**": "internal"}
    project.harness.create_coalition("study", [project.node, partner], build_policy_toml(shared))
    partner.materialize("sales")
    wait_until_truthy(lambda: project.node.list_records("study", "actuation"))
    project.node.materialize("buyers", f"{INSTITUTE}/sales")
    project.node.materialize("totals", "buyers")
    project.add("buyers", build_table(1), deps=[dg.AssetKey([INSTITUTE, "sales"])])
    project.add("totals", build_table(1), deps=["buyers"])
    project.add("renamed", build_table(1), deps=["buyers"])
    project.add("new_buyers", build_table(1), deps=[dg.AssetKey([INSTITUTE, "sales"])])
    project.add("new_totals", build_table(1), deps=["new_buyers"])
    project.write_outside()

    results = project.adopt()
    assert {name for name in results if results[name] == "adopted"} == {"buyers", "totals"}
    assert all(INSTITUTE in results[name] for name in ("renamed", "new_buyers", "new_totals"))
    # The record passes its owners on, even if the project no longer declares the partner's asset.
    project.assets["totals"].deps = ()
    project.edit("totals", build_table(2))
    assert project.adopt("totals") == {"totals": "adopted"}
    assert get_governance(project, "totals", coalition)["owners"] == [INSTITUTE, NORTH]

    project.node.comity("invalidate", "totals", "--coalition", coalition)
    project.edit("totals", build_table(3))
    if project.adopt("totals") == {"totals": "adopted"}:
        assert get_governance(project, "totals", coalition)["owners"] == [INSTITUTE, NORTH]


def test_classes_and_restrictions_survive_or_the_asset_is_skipped(project, start):
    people = 'health\ncolumn_classes = { personal = ["name"] }'
    masked_class = 'internal\nmask = { ward = "hidden" }'
    project.has_default = False
    start({"people": people, "masked": masked_class})
    project.add("people", build_table(1, 2, name=["Ada Lovelace", "Bo Diddley"]))
    project.extra.append(
        lambda: dg.asset(name="copied")(lambda people: people.rename(columns={"name": "who"}))
    )
    project.add("masked", build_table(1))
    assert project.run().success
    before = {name: get_governance(project, name) for name in ("copied", "masked")}
    assert "health" in before["copied"]["data_classes"]
    assert before["masked"]["restrictions"]

    # Neither the project nor the policy says any longer where the classes came from.
    project.extra.clear()
    project.add("copied", build_table(1, who=["Ada Lovelace"]))
    project.add("export", build_table(1, who=["Ada Lovelace"]), deps=["copied"])
    project.write_outside("copied")
    project.edit("masked", build_table(2, ward="hidden"))
    assert project.adopt("copied,masked") == {"copied": "adopted", "masked": "adopted"}
    for name, field in (("copied", "data_classes"), ("masked", "restrictions")):
        assert get_governance(project, name)[field] == before[name][field]
    project.set_policy({"people": people, "export": "outgoing", "masked": "internal"})
    assert project.run("export").success
    assert list(project.load("export")) == ["id", "ward"]

    # A new record would claim the mask, which nothing checks any longer.
    project.edit("masked", build_table(3))
    assert "mask" in project.adopt("masked")["masked"]


def test_changed_rows_do_not_inherit_a_group_size_that_nothing_checks(project):
    project.set_policy({"counts": 'internal\nmin_group = { by = ["ward"], size = 2 }'})
    project.add("counts", build_table(1, 2))
    assert project.run().success
    project.set_policy({"counts": "internal"})
    project.edit("counts", build_table(1))
    assert project.adopt()["counts"] != "adopted"


def test_asset_with_its_own_class_inherits_none_and_is_adoptable(project, start):
    start({"people": "health", "export": "outgoing"})
    project.add("people", build_table(1))
    project.add("cleaned", build_table(1), deps=["people"])
    project.add("export", build_table(1), deps=["cleaned"])
    project.write_outside()
    assert project.adopt() == dict.fromkeys(project.assets, "adopted")


def test_failed_check_persists_until_the_data_changes(project, start):
    start()
    path = project.add_external("source", build_table(1))
    project.add("derived", build_table(1), deps=["source"])
    assert project.adopt("source") == {"source": "adopted"}
    assert project.run("derived").success
    report_check(project, "derived", passed=False)
    project.edit("derived", build_table(2))
    assert project.adopt("derived")["derived"] != "adopted"

    report_check(project, "source", passed=False)
    with project.audit_mode("source"):
        pass
    assert "hasn't changed" in project.adopt("source")["source"]
    assert not project.run("derived").success
    build_table(2).to_csv(path, index=False)
    assert project.adopt("source") == {"source": "adopted"}
    assert project.run("derived").success


@pytest.mark.parametrize("invalidated", [-1, 0], ids=["latest", "earlier"])
def test_corrected_source_is_adoptable_after_an_invalidation(project, start, invalidated):
    start()
    path = project.add_external("source", build_table(0))
    versions = []
    project.add("derived", build_table(1), deps=["source"])
    for number in range(3):
        build_table(number).to_csv(path, index=False)
        assert project.adopt("source") == {"source": "adopted"}
        versions.append(project.node.get_latest_version("source", "home")["actuation"])
    project.node.comity("invalidate", versions[invalidated], "--coalition", "home")
    if invalidated == -1:
        assert project.adopt("source")["source"] != "adopted"
        assert not project.run("derived").success
        build_table(9).to_csv(path, index=False)
    project.adopt("source")
    assert project.run("derived").success


@pytest.mark.parametrize("versions", [1, 2])
def test_rolled_back_data_is_not_adoptable(project, start, versions):
    start()
    for number in range(versions):
        project.add("source", build_table(number), "files")
        assert project.run().success
    project.node.comity("invalidate", "source", "--coalition", "home")
    wait_until_truthy(lambda: len(project.node.list_records("home", "actuation")) > versions)
    assert project.adopt() != {"source": "adopted"}
    assert versions == 1 or "rolled back" in project.inspect()["source"]["reason"]


def test_lost_write_is_not_adoptable(project, start):
    start()
    project.add("people", build_table(1))
    project.add("derived", build_table(1), deps=["people"])
    project.add("new", build_table(1), deps=["people"])
    project.add("export", build_table(1), deps=["derived"])
    assert project.run("people", "derived").success
    backup = back_up_node(project.node)
    project.assets["derived"].value = build_table(2)
    assert project.run("derived", "new").success
    restore_node(project.harness, project.node, backup)

    results = project.adopt("people,derived,new")
    assert results.keys() == {"derived", "new"}
    assert all("restore" in reason for reason in results.values())
    assert get_cause(project.run("export"), "export") == "content_changed"
    assert project.run("derived", "export").success


def test_temporarily_missing_source_keeps_its_hash(project, start):
    start()
    declared = project.add_external("declared", build_table(1))
    project.extra.append(lambda: dg.AssetSpec("managed"))
    project.add("derived", build_table(1), deps=["declared", "managed"])
    build_table(1).to_pickle(managed_path := project.data / "managed")
    assert project.adopt("declared,managed") == {"declared": "adopted", "managed": "adopted"}
    before = project.node.list_records("home", "actuation")
    for path in (declared, managed_path):
        path.unlink()
    assert "adopted" not in project.adopt("declared,managed").values()
    assert len(project.node.list_records("home", "actuation")) == len(before)
    build_table(2).to_csv(declared, index=False)
    assert get_cause(project.run("derived"), "derived") == "content_changed"


def test_hand_fixed_table_is_adoptable_after_the_policy_withholds_a_column(project, start):
    start({"fixed": "internal"}, shared=["fixed"])
    project.add("fixed", build_table(1, notes="x"), "pandas")
    project.add("reader", build_table(1), deps=["fixed"])
    assert project.run("fixed").success
    project.set_policy({"fixed": 'internal\ndrop = ["notes"]'})
    project.execute_sql("pandas", "update public.fixed set id = 2")
    assert "notes" in project.adopt("fixed")["fixed"]
    project.execute_sql("pandas", "alter table public.fixed drop column notes")
    assert project.adopt("fixed") == {"fixed": "adopted"}
    assert project.run("reader").success


@pytest.mark.parametrize(
    ("store", "listed"),
    [("pickle", [2]), ("external", [2]), ("table", [2]), ("pickle", []), ("external", [])],
)
def test_adopted_list_filters_exports(project, store, listed):
    project.set_policy({"clean": FILTERED, "stale": FILTERED})
    optouts = pd.DataFrame({"id": pd.Series(listed, dtype="int64")})
    if store == "external":
        project.add_external("optouts", optouts, metadata=SUBJECT)
    else:
        project.add("optouts", optouts, store, metadata=SUBJECT)
    project.add("clean", build_table(1, 3), "table" if store == "table" else "pickle", deps=["optouts"])
    project.add("stale", build_table(1, 2), "table" if store == "table" else "pickle", deps=["optouts"])
    project.write_outside()
    assert "adopted" not in project.adopt("clean").values() or store == "external"

    results = project.adopt()
    assert results.get("clean", "adopted") == results.get("optouts", "adopted") == "adopted"
    assert (results["stale"] == "adopted") == (not listed)
    assert project.inspect("clean")["clean"]["unchecked"] == ["the list filter optouts"]
    project.add("stale", build_table(1, 2), deps=["optouts"])
    assert project.run("stale").success
    assert list(project.load("stale").id) == ([1] if listed else [1, 2])


def test_interrupted_adoption_can_be_retried(project, monkeypatch):
    project.set_policy({})
    for name in ("first", "second"):
        project.add(name, build_table(1))
    project.write_outside()
    record = StepLifecycle.record_existing_data

    def record_and_interrupt(*args):
        record(*args)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(StepLifecycle, "record_existing_data", record_and_interrupt)
        assert project.call("adopt", "*").status != 0
    assert project.adopt() == {"second": "adopted"}
    assert project.adopt() == {}
    assert project.inspect_statuses() == {"first": "matches", "second": "matches"}


def test_repeated_adoption_stays_fast(project):
    project.set_policy({})
    seconds = []
    for number in range(200):
        started_at = time.process_time()
        response = project.node.step("source", orchestrator="comity", step="adopt")
        project.node.record_outputs(response, str(number).encode())
        assert project.node.read("source", content=str(number).encode()).admitted
        seconds.append(time.process_time() - started_at)
    assert min(seconds[-20:]) < 4 * min(seconds[10:30])


def test_error_names_partitions_from_before_comity_and_its_command_works(project, monkeypatch):
    days = dg.StaticPartitionsDefinition(["mon", "tue", "wed"])
    project.set_policy({})
    project.add("visits", lambda day: build_table(1, day=day), partitions_def=days)
    project.extra.append(lambda: dg.asset(name="totals")(lambda visits: pd.concat(visits.values())))
    for day in ("mon", "tue"):
        project.write_outside("visits", partition=day)
    assert project.run("visits", partition="wed").success
    message = get_step_failure(project.run("totals"), "totals")[0]
    assert "mon, tue" in message
    assert "wed" not in message

    monkeypatch.chdir(project.file.parent)
    project.file.rename(project.file.with_name("definitions.py"))
    monkeypatch.setitem(sys.modules, "definitions", None)
    command = shlex.split(re.search(r"comity (adopt \S+)", message)[1])
    output = project.node.run_for_output(*command)
    assert "DEBUG" not in output
    assert project.run("totals").success
