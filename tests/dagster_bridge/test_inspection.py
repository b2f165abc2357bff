"""Tests that `comity inspect` finds data that differs from its record or the policy, and raises no false alarm."""

import shutil

import dagster as dg
import pandas as pd
import pyarrow as pa
import pytest

import comity
from agents import update_node_config
from comity.node.client import NodeClient, NodeNotRunningError
from command_line import run_comity
from ports import find_free_ports
from stored_projects import IS_THOROUGH, PATH_STORES, list_available_stores, open_project, parse_inspection
from study_coalitions import APPROVED, DEFERRED, REFUSED, back_up_node, build_asset_rule
from trusted_workload import TrustedWorkload
from warehouses import FAKESNOW_WARNS, create_warehouse
from workload_issuer import run_workload_issuer

pytestmark = pytest.mark.slow
STORES = list_available_stores()
KEEP = 'outgoing\nkeep = ["id", "ward"]\n'
SECRET = "zq-secret"


def build_table(*ids, **columns):
    return pd.DataFrame({"id": list(ids), "ward": "A", **columns})


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


def test_results_in_every_store(project):
    def assert_statuses(status):
        files = project.read_files()
        results = project.inspect()
        assert {name: entry["status"] for name, entry in results.items()} == dict.fromkeys(STORES, status), (
            results
        )
        assert project.read_files() == files
        assert SECRET not in str(results)

    project.set_policy(dict.fromkeys(STORES, "internal"))
    for store in STORES:
        project.add(store, build_table(1, notes=SECRET), store)
    assert_statuses("skipped")
    assert project.run().success
    assert_statuses("matches")
    project.set_policy(dict.fromkeys(STORES, 'internal\ndrop = ["notes"]'))
    assert_statuses("violates")
    project.set_policy(dict.fromkeys(STORES, "internal"))
    assert_statuses("matches")
    for store in STORES:
        project.assets[store].value = build_table(2, notes=SECRET)
    project.write_outside()
    assert_statuses("changed")
    assert project.adopt() == dict.fromkeys(STORES, "adopted")
    assert_statuses("matches")
    shutil.rmtree(project.data)
    project.data.mkdir()
    assert_statuses("unreadable")


def test_table_that_a_step_stored_during_an_outage_is_reported_once_its_run_has_ended(project, monkeypatch):
    def fail(*_):
        raise NodeNotRunningError("The node is down.")

    project.set_policy({})
    project.add("visits", build_table(1))
    assert project.run().success
    project.assets["visits"].value = build_table(2)
    for request in ("record_materialization", "report_failure", "report_refusal"):
        monkeypatch.setattr(NodeClient, request, fail)
    assert not project.run().success
    assert project.inspect_statuses() == {"visits": "changed"}


def test_missing_dagster_home_is_reported_as_a_wrong_setting(project, monkeypatch, tmp_path):
    project.set_policy({})
    project.add("visits", build_table(1))
    with monkeypatch.context() as patch:
        patch.setenv("DAGSTER_HOME", str(tmp_path / "missing"))
        assert project.call("inspect", "*", "--json", status=2).json["error"]["code"] == "config_wrong"


def test_governed_data_raises_no_false_alarm(project):
    settings = {
        "export": KEEP,
        "open": "outgoing",
        "masked": 'outgoing\nkeep = ["id", "email"]\nmask = { email = "hidden" }',
        "personal": 'outgoing\nkeep = ["email"]\nkeep_personal = ["email"]',
        "pseudonyms": 'outgoing\nkeep = ["email"]\npseudonymize = ["email"]',
        "general": "internal\ngeneralize = { id = { step = 10 }, email = { first = 2 } }",
        "listed": KEEP + 'without_listed = { id = "optouts" }',
        "listed_pseudonyms": KEEP + 'without_listed = { id = "optouts" }\npseudonymize = ["id"]',
        "flagged": KEEP + 'without_flagged = ["refused"]',
        "grouped": KEEP + 'min_group = { by = ["refused"], size = 2 }',
        "masked_group": 'internal\nmin_group = { by = ["ward"], size = 2, distinct = "id" }\nmask = { id = 0 }',
        "dropped": 'internal\ndrop = ["email"]',
    }
    stores = [store for store in STORES if store not in PATH_STORES] if IS_THOROUGH else ["pickle", "table"]
    entries = {f"{store}_{name}": entry for store in stores for name, entry in settings.items()}
    people = build_table(
        1, 2, 3, email=[f"{name}@mail.example" for name in "abc"], refused=[False, False, True]
    )
    classes = '[column_classes]\npersonal = ["email"]\n'
    project.set_policy(entries, more=classes)
    project.add("optouts", build_table(2), metadata={"comity/subject": "id"})
    for name in entries:
        project.add(name, people, name.partition("_")[0], deps=["optouts"])
    result = project.run()
    assert result.success, [event.step_key for event in result.get_step_failure_events()]

    def expect_no_alarm():
        results = project.inspect()
        assert {name: entry for name, entry in results.items() if entry["status"] != "matches"} == {}
        for store in stores:
            assert "the list filter optouts" in results[f"{store}_listed"]["unchecked"]
        return results

    expect_no_alarm()
    project.set_policy({**entries, "unrelated": "outgoing"}, more=classes)
    results = expect_no_alarm()
    assert all("pseudonym" in str(results[f"{store}_pseudonyms"]["unchecked"]) for store in stores)
    assert project.adopt() == {}


def test_audit_mode_output_violates_the_policy(project):
    project.set_policy({"export": KEEP})
    project.add("export", build_table(1, name=SECRET))
    assert project.run().success
    with project.audit_mode("export"):
        assert project.run().success
        assert project.inspect_statuses() == {"export": "violates"}
    entry = project.inspect()["export"]
    assert (entry["status"], "name" in entry["reason"]) == ("violates", True)
    assert project.run().success
    assert project.inspect_statuses() == {"export": "matches"}


def test_unhashed_table_is_compared_by_columns(project):
    project.set_policy({"large": "internal\nunbound = true", "export": KEEP + "unbound = true"})
    for name in ("large", "export"):
        location = comity.Table(name, "warehouse", digest=False)
        project.add(name, build_table(1), "table", metadata={"comity/data": location})
    assert project.run().success
    assert project.inspect_statuses() == {"large": "columns_match", "export": "columns_match"}
    project.execute_sql("table", "alter table large add column more text")
    project.execute_sql("table", "update export set ward = 'ada@mail.example'")
    assert project.inspect_statuses() == {"large": "changed", "export": "violates"}
    assert project.adopt("large") == {"large": "adopted"}
    assert project.inspect_statuses("large") == {"large": "columns_match"}
    assert project.adopt("large") == {}


@pytest.mark.parametrize("entry", ['internal\ndrop = ["name"]\n', KEEP])
def test_placeholder_of_a_withheld_column_is_a_change_only_once_it_has_values(project, entry):
    project.set_policy({"large": entry + "unbound = true"})
    location = comity.Table("large", "warehouse", digest=False)
    project.add("large", build_table(1, name=SECRET), "table", metadata={"comity/data": location})
    project.write_outside()
    assert project.run().success
    assert project.execute_sql("table", "select name from large") == [(None,)]
    assert (project.inspect_statuses(), project.adopt()) == ({"large": "columns_match"}, {})
    project.set_policy({"large": "internal\nunbound = true"})
    assert (project.inspect_statuses(), project.adopt()) == ({"large": "columns_match"}, {})
    project.execute_sql("table", "update large set name = 'x'")
    assert (project.inspect_statuses(), project.adopt()) == ({"large": "changed"}, {"large": "adopted"})


def test_values_outside_of_rows_are_unchecked_and_prevent_adoption(project):
    tables = {
        "used": build_table(1, ward=pd.Categorical(["A"])),
        "unused": build_table(1, ward=pd.Categorical(["A"], ["A", SECRET])),
        "attrs": build_table(1),
    }
    tables["attrs"].attrs["source"] = SECRET
    project.set_policy({"*": KEEP})
    for store in ("pickle", "parquet", "files"):
        for name, table in tables.items():
            project.add(f"{store}_{name}", table, store)
    project.write_outside()
    with_secret = {
        path.stem for path, data in project.read_files().items() if SECRET.encode() in (data or b"")
    }
    assert with_secret >= {"pickle_unused", "pickle_attrs", "parquet_unused", "parquet_attrs"}
    assert {name for name, entry in project.inspect().items() if entry["unchecked"]} == with_secret
    assert {name for name, result in project.adopt().items() if result != "adopted"} == with_secret


def test_arrow_metadata_is_neither_adopted_nor_written_in_a_closed_export(project):
    project.set_policy({"export": KEEP})
    project.add("export", pa.table({"id": [1], "ward": ["A"]}, metadata={"source": SECRET}))
    project.write_outside()
    assert project.adopt()["export"] != "adopted"
    assert project.run().success
    assert SECRET.encode() not in project.get_path("export").read_bytes()


def test_class_that_is_added_upstream_applies_to_existing_exports(project):
    masked_class = 'internal\ncolumn_classes = { personal = ["email"] }\nmask = { email = "hidden" }'
    entries = {"masked": masked_class, **dict.fromkeys(("written", "adopted", "from_masked"), "outgoing")}
    project.set_policy(entries)
    for name, deps in (("people", []), ("written", ["people"]), ("adopted", ["people"])):
        project.add(name, build_table(1, name="x"), deps=deps)
    project.add("masked", build_table(1, email="x"))
    project.add("from_masked", build_table(1, email="hidden"), deps=["masked"])
    assert project.run("people", "written", "masked", "from_masked").success
    project.write_outside("adopted")
    assert project.adopt() == {"adopted": "adopted"}
    project.set_policy({**entries, "people": 'internal\ncolumn_classes = { personal = ["name"] }'})
    failed = {name: status for name, status in project.inspect_statuses().items() if status != "matches"}
    assert failed == {"written": "violates", "adopted": "violates"}


def test_data_is_evaluated_for_the_purpose_of_its_record(project):
    rule = build_asset_rule(
        "notes",
        '@mode("restrict") @reason("small") @obliges("min_group_rows(column=id, rows=2)")',
        'context.purpose == "care"',
    )
    care_purpose = '[[purposes]]\nname = "care"\n'
    project.set_policy({}, rule, care_purpose)
    project.add("notes", build_table(1))
    project.options["purpose"] = "care"
    assert project.run().success
    project.options.clear()
    project.set_policy({"unrelated": "outgoing"}, rule, care_purpose)
    assert project.inspect_statuses() == {"notes": "matches"}
    assert project.call("inspect", "*", "--purpose", "study").status == 1


@pytest.mark.parametrize("has_record", [True, False])
def test_reason_for_corrupt_data_contains_no_values(project, has_record):
    stores = ("pickle", "files", *PATH_STORES[:2])
    project.set_policy(dict.fromkeys(stores, "internal"))
    for store in stores:
        project.add(store, build_table(1), store)
    if has_record:
        assert project.run().success
    else:
        project.write_outside()
    for path in project.data.rglob("*"):
        if path.is_file() and path.suffix != ".comity":
            path.write_bytes(f"c{SECRET}\nward\n1,2,{SECRET}\n".encode())
    results = project.inspect()
    adoption = project.adopt()
    assert all(results[store]["status"] in ("unreadable", "changed") for store in stores), results
    assert "adopted" not in adoption.values()
    assert SECRET not in str((results, adoption))


def test_compacted_table_is_changed_until_it_is_adopted(project):
    deltalake = pytest.importorskip("deltalake")
    project.set_policy({"lake": 'internal\npseudonymize = ["id"]'})
    project.add("lake", build_table(1, 2), "delta")
    assert project.run().success
    path = project.data / "delta/public/lake"
    deltalake.write_deltalake(path, pd.read_parquet(next(path.glob("*.parquet"))), mode="overwrite")
    entry = project.inspect()["lake"]
    assert (entry["status"], "compacted" in entry["reason"]) == ("changed", True)
    assert project.adopt() == {"lake": "adopted"}
    assert project.inspect_statuses() == {"lake": "matches"}


def test_failed_partitions_are_listed(project):
    days = dg.StaticPartitionsDefinition(["mon", "tue", "wed", "thu"])
    project.set_policy({"*": KEEP})
    stores = ("pickle", "pandas", "table")
    for store in stores:
        location = {"comity/data": comity.Table(store, "warehouse", partition_column="ward")}
        metadata = location if store == "table" else {"partition_expr": "ward"}
        project.add(
            store, lambda day: build_table(1, ward=day), store, partitions_def=days, metadata=metadata
        )
    assert set(project.inspect_statuses().values()) == {"skipped"}
    for day in ("mon", "tue", "wed"):
        assert project.run(partition=day).success
    assert project.inspect_statuses() == dict.fromkeys(stores, "matches")
    build_table(2, ward="tue").to_pickle(project.data / "pickle/tue")
    project.execute_sql("pandas", "update public.pandas set id = 2 where ward = 'tue'")
    project.execute_sql("table", "update \"table\" set id = 2 where ward = 'tue'")
    for entry in project.inspect().values():
        assert (entry["status"], entry["partitions"], entry["failed_partitions"]) == ("changed", 3, ["tue"])
    assert project.adopt() == dict.fromkeys(stores, "adopted")
    assert project.inspect_statuses() == dict.fromkeys(stores, "matches")


def test_sealed_data_is_listed_as_unchecked(project):
    project.set_policy({"export": KEEP}, top_level_settings='sealed = ["outgoing"]\n')
    back_up_node(project.node)
    project.add("export", build_table(1), "files")
    assert project.run().success
    entry = project.inspect()["export"]
    assert (entry["status"], "sealed" in str(entry["unchecked"])) == ("columns_match", True)
    assert project.adopt() == {}


def test_approval_is_not_needed_and_a_refusal_is_a_violation(project):
    entries = {"approved": KEEP}
    project.set_policy(entries)
    project.add("approved", build_table(1))
    project.add("refused", build_table(1))
    assert project.run().success
    needs_approval = build_asset_rule("approved", DEFERRED, APPROVED)
    project.set_policy(entries, needs_approval)
    assert project.inspect_statuses() == {"approved": "matches", "refused": "matches"}
    project.edit("approved", build_table(1, name=SECRET))
    project.set_policy(entries, needs_approval + build_asset_rule("refused", REFUSED))
    assert project.inspect_statuses() == {"approved": "violates", "refused": "violates"}


def test_inspection_signs_nothing_and_needs_no_partner(project):
    project.set_policy({"shared": KEEP})
    project.join_study("shared")
    project.add("shared", build_table(1))
    project.add("own", build_table(1), deps=["shared"])
    assert project.run().success
    project.partner.stop()

    def count_records():
        return [
            len(project.node.list_records(name, "intent", "start", "actuation")) for name in ("home", "study")
        ]

    before = count_records()
    assert project.inspect_statuses() == {"shared": "matches", "own": "matches"}
    project.edit("shared", build_table(1, name=SECRET))
    project.edit("own", build_table(2))
    assert project.inspect_statuses() == {"shared": "violates", "own": "changed"}
    assert count_records() == before


def test_preview_inspects_its_own_data(project, monkeypatch):
    project.set_policy({"export": KEEP})
    project.add("export", build_table(1), "files")
    project.add("untouched", build_table(1), "files")
    assert project.run().success
    project.node.comity("preview", "start", "pr-1", "--class", "data-steward")
    with monkeypatch.context() as patch:
        patch.setenv("COMITY_PREVIEW", "pr-1")
        project.assets["export"].value = build_table(2)
        assert project.run("export").success
        assert project.inspect_statuses() == {"export": "matches", "untouched": "matches"}
    assert project.inspect_statuses() == {"export": "matches", "untouched": "matches"}


def test_steps_that_store_nothing_are_skipped(project):
    project.set_policy({"export": KEEP, "upload": "outgoing"}, top_level_settings='closed = ["outgoing"]\n')
    project.add("export", build_table(1))
    project.add("upload", None, "nowhere", deps=["export"])
    project.add("notification", None, "nowhere", deps=["export"])
    project.extra.append(lambda: dg.asset(name="unannotated", deps=["export"])(lambda: None))
    assert project.run().success
    skipped = dict.fromkeys(("upload", "notification", "unannotated"), "skipped")
    assert project.inspect_statuses() == {"export": "matches", **skipped}
    assert project.adopt() == {}


@pytest.mark.parametrize("kind", ["token", "workload"])
def test_worker_inspects_only_the_assets_in_its_scope(project, monkeypatch, kind):
    update_node_config(project.node, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    project.set_policy({"export": KEEP})
    project.add("people", build_table(1))
    project.add("export", build_table(1), deps=["people"])
    assert project.run().success
    with run_workload_issuer() as issuer:
        if kind == "token":
            variables = project.node.comity("worker", "issue", "etl", "--asset", "export")["variables"]
        else:
            variables = TrustedWorkload(
                project.node.home, issuer, "--class", "data-steward"
            ).build_variables()
            project.node.comity("worker", "trust", "prod", "--asset", "export")

        def inspect_as_worker():
            with monkeypatch.context() as patch:
                patch.setitem(project.options, "home", None)
                for name, value in variables.items():
                    patch.setenv(name, value)
                results = parse_inspection(
                    run_comity("inspect", "*", "--file", project.file, "--json", status=None)
                )
            return {name: entry["status"] for name, entry in results.items()}

        assert inspect_as_worker() == {"people": "skipped", "export": "matches"}
        project.edit("export", build_table(1, name=SECRET))
        assert inspect_as_worker() == {"people": "skipped", "export": "violates"}


@FAKESNOW_WARNS
def test_billed_warehouse_is_scanned_only_for_exports_and_restricted_tables(project):
    pytest.importorskip("fakesnow")
    warehouse = create_warehouse("snowflake")
    project.set_policy({"export": KEEP, "restricted": 'internal\ndrop = ["name"]'})
    for name in ("plain", "export", "restricted"):
        warehouse.run(f"create table {{s}}.{name} as select 1 as id, 'A' as ward")
        project.add(name, None, "nowhere", metadata={"comity/data": warehouse.table(name)})
    assert project.adopt() == dict.fromkeys(project.assets, "adopted")
    assert project.inspect_statuses() == {
        "plain": "columns_match",
        "export": "matches",
        "restricted": "matches",
    }
    warehouse.run(*(f"update {{s}}.{name} set id = 2" for name in project.assets))
    assert project.inspect_statuses() == {
        "plain": "columns_match",
        "export": "changed",
        "restricted": "changed",
    }
