"""Tests that `comity export` doesn't bypass the protections of its source."""

from contextlib import closing
from pathlib import Path

import duckdb
import pandas as pd
import pytest

import comity
from command_line import run_comity
from export_shop import VENDOR, build_export_policy, find_advised_options, read_sent_rows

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


def test_source_named_as_an_unhashed_asset_must_have_its_columns(shop):
    def connect():
        return closing(duckdb.connect("crm.duckdb"))

    policy = build_export_policy().replace('"*/customers"\n', '"*/customers"\nunbound = true\n')
    shop.harness.create_coalition("home", [shop.node], policy)
    rows = comity.Query("select 'a' as id, 'Ann Archer' as contact, 'north' as region")
    shop.record(comity.Asset("customers", table=comity.Table("customers", connect, digest=False)), rows)
    with connect() as connection:
        connection.execute("create view unchanged as select id, contact as CONTACT, region from customers")
        connection.execute("create view renamed as select id, contact as region from customers")
        connection.execute("copy renamed to 'renamed.csv'")
    named = ("--source-asset", "customers")

    assert shop.list_refusal_codes("--table", "renamed", *named, source="crm.duckdb") == ["content_changed"]
    assert shop.list_refusal_codes(*named, source="renamed.csv") == ["content_changed"]
    assert shop.export("--table", "unchanged", *named, source="crm.duckdb")["source_asset"] == "customers"
    assert read_sent_rows() == {"id": ["a"], "region": ["north"]}

    report = shop.export("--table", "renamed", *named, source="crm.duckdb", status=1)
    (option,) = find_advised_options(report)
    assert shop.export("--table", "renamed", *option, source="crm.duckdb")["source_asset"] == ""


def test_audit_mode_wildcard_skips_the_list_of_an_enforced_export(shop):
    shop.start(f'{VENDOR}\nwithout_listed = {{ id = "lists/opt_outs" }}')
    options = ("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "id")
    Path("opt_outs.csv").write_text("id\n8\n")
    shop.export(*options)

    shop.node.comity("audit-mode", "start", "*/**")
    Path("opt_outs.csv").write_text("id\n8\n9\n")
    shop.export(*options)
    assert read_sent_rows()["id"] == ["007"]


def test_json_text_with_a_withheld_key_is_refused_until_the_key_is_removed(shop):
    shop.start('outgoing\nkeep = ["id", "prefs"]\nwithhold = ["last_name"]')
    rows = pd.DataFrame({"id": [1], "last_name": ["Zorb"], "prefs": ['{"last_name": "Zorb", "lang": "en"}']})
    rows.to_csv("customers.csv", index=False)
    message = shop.export(status=1)["error"]["message"]
    assert "JSON key" in message
    assert "Zorb" not in message

    rows.assign(prefs='{"lang": "en"}').to_csv("customers.csv", index=False)
    shop.export()
    assert read_sent_rows()["prefs"] == ['{"lang": "en"}']


def test_source_cannot_borrow_the_filter_of_an_unhashed_asset(shop):
    def connect():
        return closing(duckdb.connect("crm.duckdb"))

    policy = build_export_policy().replace(
        '"*/customers"\n', '"*/customers"\nunbound = true\nwithout_flagged = ["opted_out"]\n'
    )
    shop.harness.create_coalition("home", [shop.node], policy)
    rows = "select * from (values ('a', 'north', false), ('b', 'south', true)) t(id, region, opted_out)"
    shop.record(
        comity.Asset("customers", table=comity.Table("customers", connect, digest=False)), comity.Query(rows)
    )
    with connect() as connection:
        connection.execute(f"copy (select id, region from ({rows})) to 'raw.csv'")

    assert shop.list_refusal_codes("--source-asset", "customers", source="raw.csv") == ["content_changed"]
    shop.export("--table", "customers", source="crm.duckdb")
    assert read_sent_rows() == {"id": ["a"], "region": ["north"]}


def test_copy_of_a_withheld_column_is_refused_only_if_that_is_personal(shop):
    shop.start(more='[column_classes]\npersonal = ["birth_date"]\n')
    days = ["1970-01-01", "1980-01-01", "1990-01-01"]
    table = pd.DataFrame({"id": ["a", "b", "c"], "key": ["a", "b", "c"], "birth_date": days, "region": days})
    table.to_csv("customers.csv", index=False)
    assert shop.list_refusal_codes() == ["personal_kept"]
    table.assign(region="north").to_csv("customers.csv", index=False)
    shop.export()
    assert read_sent_rows() == {"id": ["a", "b", "c"], "region": ["north"] * 3}


def test_unpublished_class_of_an_allowlisted_column_stops_the_export(shop):
    shop.start()
    Path("comity").mkdir()
    for column, is_refused in (("email", False), ("region", True)):
        policy = build_export_policy(f'{VENDOR}\ncolumn_classes = {{ personal = ["{column}"] }}')
        Path("comity/policy.toml").write_text(policy.replace('rules = "policy.cedar"\n', ""))
        if is_refused:
            assert shop.list_refusal_codes() == ["rules_not_published"]
        else:
            shop.export()


def test_imported_list_is_not_reported_as_unclassified(shop, caplog):
    entry = f'{VENDOR}\nwithout_listed = {{ email = "opt_outs" }}'
    shop.start(entry, more='[column_classes]\npersonal = ["email"]\n')
    Path("opt_outs.csv").write_text("email\nb@example.org\n")
    options = ("--to", "vendor.csv", "--list", "opt_outs=opt_outs.csv", "--id-column", "email")
    result = run_comity(
        "export", "exports/vendor", "--home", shop.node.home, "--from", "customers.csv", *options
    )
    assert read_sent_rows()["id"] == ["007", "9"]
    assert "unclassified" not in result.output + result.errors + caplog.text


def write_project_policy(text):
    Path("comity").mkdir(exist_ok=True)
    Path("comity/policy.toml").write_text(text.replace('rules = "policy.cedar"\n', ""))


@pytest.mark.parametrize("pattern", ["*/exports/vendor", "exports/vendor"])
def test_filter_that_never_applies_stops_the_export_and_is_not_published(shop, pattern):
    shop.start()
    entry = f'[[assets]]\npattern = "{pattern}"\ndata_class = "outgoing"\nwithout_flagged = ["region"]\n'
    write_project_policy(build_export_policy() + entry)
    assert shop.list_refusal_codes() == ["rules_not_published"]
    assert "without_flagged" in shop.node.run_for_output("policy", "publish", "--accept-loss", status=2)


def test_filter_that_misses_an_export_with_its_own_entry_must_be_accepted(shop):
    classes = '[column_classes]\npersonal = ["email"]\n'
    shop.start(more=classes)
    policy = build_export_policy(more=classes)
    broad = 'pattern = "*/exports/**"\n'
    write_project_policy(policy.replace(broad, f'{broad}without_flagged = ["region"]\n'))
    assert shop.list_refusal_codes() == ["rules_not_published"]
    assert shop.list_refusal_codes("--dry-run") == ["rules_not_published"]

    assert "--accept-loss" in shop.node.run_for_output("policy", "publish", "--yes", status=2)
    shop.node.comity("policy", "publish", "--accept-loss")
    shop.export()
