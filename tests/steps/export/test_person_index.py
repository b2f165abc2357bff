"""Tests that exports are indexed by person, and that the index never claims more than was observed."""

import tomllib
from dataclasses import replace

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import comity
from comity.libraries.data_subjects.person_hashes import hash_spelling
from comity.node.client import NodeClient, NodeError, subject_client
from comity.node.client.connections import read_worker_access
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_search import (
    PersonFinding,
    compare_with_list,
    list_id_kinds,
    list_indexed_columns,
    search_person,
)
from comity.steps.enforcement.masking import hash_id_column
from comity.steps.enforcement.person_ids import _IdColumn
from comity.steps.tables import batches
from command_line import run_comity
from export_shop import VENDOR, read_sent_rows
from ports import find_free_ports
from script_clinic import run_copy_step, run_source_step
from study_coalitions import NORTH, back_up_node, restore_node

pytestmark = pytest.mark.slow

FILTER = 'without_listed = { id = "lists/opt_outs" }'
LIST = ("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "person")
WITHHELD_SUBJECT = 'outgoing\nkeep = ["region"]\nwithhold = ["id"]\nsubject = "ID"'
FOUND = PersonFinding(("id",))
OTHER_SPELLING = PersonFinding(("id",), is_other_spelling=True)
ABSENT = PersonFinding()


def send(shop, ids, *options, regions=None):
    """Export some people, and return the ID of the version's record."""
    pd.DataFrame({"id": ids, "region": regions or "north"}).to_csv("customers.csv", index=False)
    shop.export(*options)
    return get_record(shop)


def get_record(shop, asset="exports/vendor"):
    return bytes.fromhex(shop.node.get_latest_version(asset)["actuation"])


def get_list_index(shop):
    return bytes.fromhex(
        [*subject_client.iter_indexed_versions(shop.node.reader(), "lists/opt_outs")][-1]["index"]
    )


def search(shop, record, *people, kind="id"):
    home = NodeDirectory(shop.node.home)
    return [search_person(home, [record], kind, person)[record] for person in people]


def write_list(*people):
    pd.DataFrame({"person": people}).to_csv("opt_outs.csv", index=False)


def test_export_is_indexed_after_its_filter_and_before_its_pseudonyms(shop):
    shop.start(f'outgoing\nkeep = ["region"]\npseudonymize = ["id"]\n{FILTER}')
    home = NodeDirectory(shop.node.home)
    write_list("Zq2002")
    first = send(shop, ["Zq2001", "Zq2002", "Zq2003; Zq2004"], *LIST)
    (kind,) = list_id_kinds(home)
    assert kind == f"{NORTH}/lists/opt_outs"
    assert search(shop, first, " ZQ2001", "Zq2002", "zq2004", kind=kind) == [
        OTHER_SPELLING,
        ABSENT,
        OTHER_SPELLING,
    ]
    assert search(shop, first, "Zq2001", kind=kind) == [FOUND]
    assert search(shop, first, "Zq2001") == [PersonFinding(problem="other_kind")]

    write_list("Zq2002", "ZQ2001")
    second = send(shop, ["Zq2001", "Zq2003"], *LIST)
    listed = get_list_index(shop)
    assert compare_with_list(home, [first, second], kind, listed) == {first: "excluded", second: "clear"}
    assert compare_with_list(home, [second], kind, listed, columns=["payer"]) == {second: "not_indexed"}
    stored = b"".join(path.read_bytes() for path in home.path.rglob("*") if path.is_file())
    assert b"zq200" not in stored.lower()


def test_consent_list_excludes_whoever_has_left_it(shop):
    shop.start(f'{VENDOR}\nonly_listed = {{ id = "lists/opt_outs" }}')
    home = NodeDirectory(shop.node.home)
    write_list("M1", "M2")
    first = send(shop, ["M1", "M2", "M3"], *LIST)
    write_list("M1", "M3")
    second = send(shop, ["M1", "M2", "M3"], *LIST)
    (kind,) = list_id_kinds(home)
    verdicts = compare_with_list(home, [first, second], kind, get_list_index(shop), keeps_listed=True)
    assert verdicts == {first: "excluded", second: "clear"}
    assert list_indexed_columns(home, [first])[first][0].spelling == "upper"


@pytest.mark.parametrize("setting", ['subject = "id"', FILTER])
@pytest.mark.parametrize("is_streamed", [False, True])
def test_people_in_a_small_group_are_not_indexed(shop, monkeypatch, setting, is_streamed):
    if is_streamed:
        monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
    shop.start(f'{VENDOR}\n{setting}\nmin_group = {{ by = "region", size = 2 }}')
    write_list("4")
    record = send(shop, [1, 2, 3], *(LIST if setting == FILTER else ()), regions=["north", "south", "north"])
    (kind,) = list_id_kinds(NodeDirectory(shop.node.home))
    assert read_sent_rows() == {"id": ["1", "3"], "region": ["north", "north"]}
    assert search(shop, record, "1", "2", "3.0", kind=kind) == [FOUND, ABSENT, FOUND]


@pytest.mark.parametrize("source", ["people.parquet", "people.duckdb"])
def test_withheld_subject_is_indexed_across_batches_and_parts(shop, monkeypatch, source):
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
    monkeypatch.setattr(subject_client, "CHUNK_BYTES", 100_001)
    shop.start(WITHHELD_SUBJECT)
    table = pa.table({"id": range(150_000), "region": ["north"] * 150_000})
    pq.write_table(table, "people.parquet", row_group_size=50_000)
    with duckdb.connect("people.duckdb") as database:
        database.execute("create table people as from 'people.parquet'")
    shop.export(*(("--table", "people") if source.endswith("duckdb") else ()), source=source)
    assert list(read_sent_rows()) == ["region"]
    assert search(shop, get_record(shop), "0", "149999", "150000") == [FOUND, FOUND, ABSENT]


def test_spellings_of_earlier_batches_are_indexed_once_a_column_turns_out_to_be_mixed():
    key = bytes(32)
    sent = [["7", "8"], ["M1", "9"], ["m2", "Mx3", "ß4"]]
    column = _IdColumn("id", "", key)
    for batch, spellings in zip(sent, [["normalized", "upper"], ["upper"], []], strict=True):
        column.add_batch(pa.chunked_array([hash_id_column(pa.chunked_array([batch]), "id", key)]), None)
        assert column.spellings == spellings
    indexed = {int(each) for part in column.spelling_parts for each in part}
    assert indexed == {hash_spelling(key, text) for batch in sent for text in batch}


def test_export_that_cannot_be_indexed_is_sent_and_not_searched(shop):
    shop.start(WITHHELD_SUBJECT)
    for problem, columns in [
        ("pseudonymized", {"id": ["1", "p_" + "0" * 32]}),
        ("invalid_ids", {"id": [1.0, 1.5]}),
        ("invalid_ids", {"id": [[1], [2]]}),
        ("invalid_ids", {"id": ["", None]}),
        ("column_missing", {}),
    ]:
        pq.write_table(pa.table({"region": ["north", "south"], **columns}), "people.parquet")
        shop.export(source="people.parquet")
        assert read_sent_rows() == {"region": ["north", "south"]}
        assert search(shop, get_record(shop), "7") == [PersonFinding(problem=problem)]


@pytest.mark.parametrize("fault", ["unsorted", "missing_part", "other_key", "other_rows", "damaged_file"])
def test_failed_upload_leaves_the_version_not_searched(shop, monkeypatch, fault):
    shop.start(f'{VENDOR}\nsubject = "id"')
    upload = subject_client.upload_person_index

    def upload_with_fault(client, actuation, rows, columns, hashes):
        if fault == "missing_part":
            part = subject_client.PersonIndexRequest(actuation, rows, columns, 8, hashes[8:])
            client._post("/v1/person-indexes", part, subject_client.PersonIndexResponse)
        if fault == "other_key":
            columns = [replace(column, check="00") for column in columns]
        hashes = hashes[8:] + hashes[:8] if fault == "unsorted" else hashes
        upload(client, actuation, rows - (fault == "other_rows"), columns, hashes)

    monkeypatch.setattr(subject_client, "upload_person_index", upload_with_fault)
    if fault == "damaged_file":
        NodeDirectory(shop.node.home).person_index.write_bytes(b"damaged" * 1_000)
    record = send(shop, [1, 2])
    assert read_sent_rows()["id"] == ["1", "2"]
    problem = {"other_rows": "other_rows", "damaged_file": "unreadable"}.get(fault, "not_indexed")
    assert search(shop, record, "1", "3") == [PersonFinding(problem=problem)] * 2
    if fault == "damaged_file":
        NodeDirectory(shop.node.home).person_index.rename("damaged")
        assert search(shop, send(shop, [1, 2]), "1") + search(shop, record, "1") == [
            FOUND,
            PersonFinding(problem="not_indexed"),
        ]


def test_index_survives_a_key_renewal_and_a_restore(shop):
    shop.start(f'{VENDOR}\nsubject = "id"')
    first = send(shop, [1, 2, 3])
    shop.node.stop()
    shop.node.comity("key", "renew")
    shop.harness.start(shop.node)
    second = send(shop, [1, 2, 4])
    backup = back_up_node(shop.node)
    lost = send(shop, [1, 2, 5])
    restore_node(shop.harness, shop.node, backup)
    shop.node.comity("node", "restore", "--confirm")
    latest = send(shop, [1, 2, 6])

    findings = search_person(NodeDirectory(shop.node.home), [first, second, lost, latest], "id", "3")
    assert list(findings.values()) == [FOUND, ABSENT, PersonFinding(problem="not_indexed"), ABSENT]
    assert search(shop, second, "4") + search(shop, latest, "6") == [FOUND, FOUND]


def test_python_step_is_indexed_unless_an_input_masked_its_subject(shop):
    entry = '[[assets]]\npattern = "*/coarse"\ndata_class = "internal"\ngeneralize = { id = { first = 2 } }'
    shop.start(f"{WITHHELD_SUBJECT}\n{entry}")
    store = comity.Files("tables")
    export = comity.Asset("exports/vendor", store=store)
    frame = pd.DataFrame({"id": ["A17", "B18"], "region": ["north", "south"]})
    run_source_step(export, frame, home=shop.node.home)
    assert search(shop, get_record(shop), "a17", "a18") == [FOUND, ABSENT]

    coarse = comity.Asset("coarse", store=store)
    run_source_step(coarse, frame, home=shop.node.home)
    run_copy_step(coarse, export, home=shop.node.home)
    assert search(shop, get_record(shop), "A17") == [PersonFinding(problem="pseudonymized")]


def test_worker_indexes_only_the_versions_in_its_scope(shop, monkeypatch):
    home = NodeDirectory(shop.node.home)
    listen = f"127.0.0.1:{find_free_ports(1)[0]}"
    write_config(home.config, replace(read_config(home.config), workers_listen=listen), replace=True)
    shop.start(f'{VENDOR}\nsubject = "id"')
    other = shop.node.comity("worker", "issue", "other", "--asset", "exports/other")["variables"]
    own = shop.node.comity("worker", "issue", "own", "--asset", "exports/vendor")["variables"]
    with monkeypatch.context() as environment:
        for name, value in own.items():
            environment.setenv(name, value)
        run_comity("export", "exports/vendor", "--from", "customers.csv", "--to", "vendor.csv")
    record = get_record(shop)
    assert search(shop, record, "007", "7") == [FOUND, ABSENT]

    outsider = NodeClient.from_worker_access(read_worker_access(other))
    with pytest.raises(NodeError) as raised:
        subject_client.upload_person_index(outsider, record.hex(), 3, [], b"")
    assert raised.value.code == "outside_of_token"


def test_review_proposes_the_subject(shop):
    shop.start("outgoing")
    pd.DataFrame({"customer_id": range(100, 160), "region": "north"}).to_csv("customers.csv", index=False)
    shop.export(status=1)
    (policy,) = shop.harness.directory.glob("site-home-*/policy.toml")
    shop.node.comity("policy", "review", "--yes", "--policy", policy)
    assert tomllib.loads(policy.read_text())["assets"][0]["subject"] == "customer_id"
    shop.export()
    assert search(shop, get_record(shop), "100", kind="customer_id") == [PersonFinding(("customer_id",))]
