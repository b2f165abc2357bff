"""Tests lookups and erasure notices with sealed sources and lists, and with an agent that queries a sealed source."""

from pathlib import Path

import pandas as pd
import pytest

import comity
from agents import create_agent, create_query_member
from comity.libraries.os_utils.memory_folder import MEMORY_VARIABLE
from erasure_shop import build_erasure_entry, send
from export_shop import VENDOR, read_sent_rows
from recipient_shop import PSEUDONYMIZED, publish, start_project
from script_clinic import read_all_files
from study_coalitions import back_up_node

pytestmark = pytest.mark.slow
PEOPLE = [f"MZQXWKV{number:02}" for number in range(20)]
CUSTOMERS = pd.DataFrame({"id": PEOPLE, "region": "north"})
SEALED = 'sealed = ["internal"]\n'
ENTRY = build_erasure_entry("rxco", "members").replace("customers.csv", "data/customers.parquet")


def start_sealed_project(shop, entry):
    start_project(shop, {"members": f'{PSEUDONYMIZED}\nwithout_listed = {{ id = "lists/opt_outs" }}'})
    policy = Path("comity/policy.toml")
    policy.write_text(SEALED + policy.read_text())
    publish(shop, entry, "--accept-loss")
    back_up_node(shop.node)
    shop.record("customers", CUSTOMERS, store="data")


def write_list(people):
    table = pd.DataFrame({"person": people})
    table.to_csv("erasures.csv", index=False)
    return table


@pytest.mark.parametrize("is_imported", [False, True], ids=["recorded list", "imported list"])
def test_sealed_source_and_opt_out_list_are_indexed_without_storing_an_id(shop, is_imported):
    lists = 'lists = { "lists/opt_outs" = { file = "erasures.csv", id = "person" } }\n'
    start_sealed_project(shop, ENTRY + lists if is_imported else ENTRY)
    for day in (1, 2):
        table = write_list(PEOPLE[:day])
        if not is_imported:
            shop.record(comity.Asset("lists/opt_outs", subject="person"), table, store="data")
        send(shop, day)

    first = read_sent_rows("out/rxco/members_2030-01-01.csv")
    assert read_sent_rows("out/rxco/erase_2030-01-02.csv") == {"id": first["id"][:1]}
    found = [shop.node.comity("why", "--subject", person)["recipients"] for person in PEOPLE[:3]]
    summaries = [[(each["deliveries"], bool(each["told_at"])) for each in own] for own in found]
    assert summaries == [[], [(1, True)], [(2, False)]]
    files = read_all_files(shop.harness.directory)
    assert [Path(name).name for name, data in files.items() if b"mzqxwkv" in data.lower()] == ["erasures.csv"]


@pytest.mark.parametrize("file_format", ["parquet", "csv"])
def test_sealed_list_of_erasures_stops_the_delivery_until_an_unsealed_one_replaces_it(shop, file_format):
    start_sealed_project(shop, ENTRY.replace("erasures.csv", f"data/lists/opt_outs.{file_format}"))
    store = comity.Files("data", format=file_format)
    shop.record(comity.Asset("lists/opt_outs", subject="person"), write_list(PEOPLE[:1]), store=store)

    notice = shop.node.comity("export", "--all", status=1)["feeds"][-1]
    assert (notice["asset"], notice["error"]["code"]) == ("erasures", "input_sealed")
    assert not list(Path("out/rxco").iterdir())
    publish(shop, ENTRY, "--accept-loss")
    assert send(shop, 1) == {"exports/members": "delivered"}


def test_agents_query_of_a_sealed_source_is_not_searched(shop, tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    shop.node = create_query_member(shop.harness)
    shop.start(f'{VENDOR}\nsubject = "id"', header=SEALED)
    back_up_node(shop.node)
    data = shop.node.home / "data"
    shop.record("customers", CUSTOMERS.assign(contact="by mail"), store=data)
    shop.export(source=data / "customers.parquet")
    assert shop.node.comity("why", "--subject", PEOPLE[0])["is_complete"]

    agent = create_agent(shop.node)
    assert agent.query_rows("SELECT min(id) FROM customers") == [(PEOPLE[0],)]
    report = shop.node.comity("why", "--subject", PEOPLE[0], "--letter", status=1)
    assert len(report["recipients"]) == 1
    (gap,) = report["not_searched"]
    assert (gap["channel"], gap["recipient"].endswith(agent.name)) == ("agent", True)
    assert agent.name not in report["letter"]
