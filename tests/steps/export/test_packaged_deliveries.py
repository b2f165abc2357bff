"""Tests deliveries of several files, with their ZIP files, manifests, and names, against a real node."""

import csv
import io
import json
import random
import re
import shutil
import signal
import subprocess
import sys
import time
import zipfile
from contextlib import closing
from itertools import product
from pathlib import Path

import duckdb
import psycopg2
import pytest

from comity.node.api import leases
from comity.node.cli.terminal.progress import ProgressLine
from comity.node.client.recipient_client import fetch_attempts, publish_recipients
from comity.node.client.recipient_schemas import RecipientsRequest
from comity.node.coalition import recipients_file
from comity.steps.export import destinations
from comity.steps.export.file_urls import FileUrl
from export_destinations import open_destination
from export_shop import read_sent_rows
from openpgp_keys import open_keyring
from postgresql_server import run_postgresql
from recipient_shop import PLAIN, publish, read_recipients, start_project
from study_coalitions import (
    APPROVED,
    DEFERRED,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    restore_node,
)

pytestmark = pytest.mark.slow
OUT = Path("out/vendor")
MANIFEST = 'manifest = "all.sha256"'
PAIR = {"people": "people.csv", "visits": "visits.csv"}
NUMBERED = {"people": "people_{sequence}.csv", "visits": "visits_{sequence}.csv"}
OPT_OUTS = 'lists = { "lists/opt_outs" = { file = "opt_outs.csv", id = "person" } }'
KILLED_JOB = """
import os, signal, sys
from comity.node.cli import main
from comity.node.cli.terminal.progress import ProgressLine
from comity.node.client import NodeClient
from comity.steps.export import destinations

remaining = int(sys.argv.pop(1))

def count(*_):
    global remaining
    remaining -= 1
    if not remaining:
        os.kill(os.getpid(), signal.SIGKILL)

def count_after(function):
    return lambda *arguments: (function(*arguments), count())[0]

ProgressLine.update = lambda _, text, *__: text.startswith(("checking and", "uploaded")) and count()
destinations.replace_file = count_after(destinations.replace_file)
NodeClient.confirm_delivery = count_after(NodeClient.confirm_delivery)
main()
"""


def build_vendor(names, settings="", more="", source='from = "{}.csv"'):
    """Return an entry that sends the table with each key of `names` under its value. `more` is for every file."""
    text = f'[vendor]\nname = "Vendor"\npurpose = "pharmacy"\nto = "{OUT}"\n{settings}\n'
    for table, name in names.items():
        text += (
            f'[[vendor.files]]\nexport = "exports/{table}"\nname = "{name}"\n{source.format(table)}\n{more}\n'
        )
    return text


def start(shop, names, *settings, policy=PLAIN, **options):
    write_sources(names, "north")
    start_project(shop, dict.fromkeys(names, policy), build_vendor(names, *settings, **options))


def write_sources(tables, region):
    for table in tables:
        Path(f"{table}.csv").write_text(
            f"id,email,region\n7,a@example.org,{region}\n8,b@example.org,{table}\n"
        )


def send(shop, *options, status=0):
    return shop.node.comity("export", "--recipient", "vendor", *options, status=status)["feeds"]


def list_codes(results):
    return [each.get("error", {}).get("code") for each in results]


def list_files():
    return sorted(str(path.relative_to(OUT)) for path in OUT.rglob("[!.]*") if path.is_file())


def list_states(shop):
    return [feed.state for feed in read_recipients(shop).feeds]


def passes_sha256sum(manifest):
    command = ["sha256sum", "--check", "--strict", manifest.name]
    return subprocess.run(command, cwd=manifest.parent, capture_output=True, check=False).returncode == 0


def read_comments(manifest):
    return [json.loads(line[1:]) for line in manifest.read_text().splitlines() if line.startswith("#")]


def run_at_progress(monkeypatch, prefix, occurrence, action):
    """Run `action` when the job's progress starts with `prefix` for the given time."""
    # Within a list, the action doesn't count as the step's code, which may not write files.
    pending = [*[None] * (occurrence - 1), action]

    def update(_line, text, *_):
        if pending and text.startswith(prefix) and (due := pending.pop(0)):
            due()

    monkeypatch.setattr(ProgressLine, "update", update)


def test_school_roster_has_five_fixed_names_and_no_manifest(shop):
    """Clever takes five related CSV files, whose names never change."""
    names = {
        table: f"{table}.csv" for table in ("schools", "students", "teachers", "sections", "enrollments")
    }
    with duckdb.connect("school.duckdb") as database:
        for table in names:
            database.execute(
                f"create table {table} as select '7' id, 'a@example.org' email, '{table}' region"
            )
    start(shop, names, source='from = "school.duckdb"\ntable = "{}"')

    send(shop)

    assert list_files() == sorted(names.values())
    for table, name in names.items():
        assert read_sent_rows(OUT / name) == {"id": ["7"], "region": [table]}


def test_research_tables_arrive_in_a_dated_directory_with_a_manifest(shop):
    """All of Us takes one CSV file for each table, under the submission's date."""
    names = {table: f"{{date}}-v1/{table}.csv" for table in ("person", "measurement")}
    start(shop, names, 'manifest = "{date}-v1/files.sha256"')
    manifest = OUT / "2024-03-01-v1/files.sha256"
    manifest.parent.mkdir()

    previews = send(shop, "--date", "2024-03-01", "--dry-run")
    assert not list_files()
    results = send(shop, "--date", "2024-03-01")

    assert {each["manifest"] for each in previews + results} == {str(manifest.resolve())}
    assert passes_sha256sum(manifest)
    assert read_comments(manifest) == [
        {
            "file": f"{table}.csv",
            "rows": 2,
            "columns": ["id", "region"],
            "record": result["version"]["record"],
        }
        for table, result in zip(names, results, strict=True)
    ]
    assert not re.search("email|exports|pharmacy", manifest.read_text())


def test_registry_gets_one_zip_of_quoted_tables_with_their_row_counts(shop):
    """N3C takes a dated ZIP file of pipe-separated tables, in which every field is quoted."""
    names = {"person": "DATAFILES/PERSON.csv", "visit": "DATAFILES/VISIT.csv", "counts": "DATA_COUNTS.csv"}
    columns = '[{ column = "region", name = "SITE" }, { column = "id", name = "ID" }]'
    layout = f'layout = {{ separator = "|", quoting = "all", columns = {columns} }}'
    start(shop, names, f'zip = "site_omop_{{date:%Y%m%d}}.zip"\n{MANIFEST}', layout)

    # The second ZIP file replaces the first, whose members must not count as newer than each other.
    send(shop, "--date", "2024-03-01")
    results = send(shop, "--date", "2024-03-01")

    assert list_files() == ["all.sha256", "site_omop_20240301.zip"]
    with zipfile.ZipFile(OUT / "site_omop_20240301.zip") as archive:
        assert archive.namelist() == list(names.values())
        assert archive.read("DATAFILES/VISIT.csv") == b'"SITE"|"ID"\n"north"|"7"\n"visit"|"8"\n'
    assert passes_sha256sum(OUT / "all.sha256")
    assert [(each["file"], each["rows"], each["columns"]) for each in read_comments(OUT / "all.sha256")] == [
        (name, 2, ["SITE", "ID"]) for name in names.values()
    ]
    assert [each["name_in_zip"] for each in results] == list(names.values())
    assert len({each["delivery"] for each in results}) == len(names)
    assert list_states(shop) == ["ok"] * len(names)


def test_payment_batch_is_a_pipe_separated_file_in_a_zip(shop):
    """The payment gateway takes a ZIP file that contains one pipe-separated batch."""
    start(
        shop, {"batch": "batch.txt"}, 'zip = "batch_{date:%y%m%d}_{time}.zip"', 'layout = { separator = "|" }'
    )

    send(shop, "--date", "2024-03-01")

    (name,) = list_files()
    assert re.fullmatch(r"batch_240301_\d{6}\.zip", name)
    with zipfile.ZipFile(OUT / name) as archive:
        rows = csv.reader(io.StringIO(archive.read("batch.txt").decode()), delimiter="|")
    assert list(rows) == [["id", "region"], ["7", "north"], ["8", "batch"]]


@pytest.mark.parametrize(("scheme", "more"), [("s3", ""), ("sftp", ""), ("sftp", "direct_upload = true")])
def test_manifest_on_a_server_covers_the_encrypted_zip(shop, tmp_path, scheme, more):
    write_sources(PAIR, "north")
    start_project(shop, dict.fromkeys(PAIR, PLAIN))
    with open_keyring() as keyring, open_destination(scheme, tmp_path) as server:
        Path("comity/vendor.asc").write_bytes(keyring.export(keyring.create_key()))
        entry = build_vendor(PAIR, f'zip = "all.zip.pgp"\nencrypt_to = "vendor.asc"\n{MANIFEST}\n{more}')
        location = FileUrl.parse(server.url).display.removesuffix("vendor.csv")
        publish(shop, entry.replace(str(OUT), location), "--accept-loss")

        send(shop)

        for name, data in server.read_all().items():
            Path(name).write_bytes(data)
        assert passes_sha256sum(Path("all.sha256"))
        with zipfile.ZipFile(io.BytesIO(keyring.decrypt("all.zip.pgp"))) as archive:
            assert archive.namelist() == list(PAIR.values())


def test_audience_file_has_a_unix_timestamp_in_its_name(shop):
    """Adobe Audience Manager reads a ten-digit timestamp and the kind of update from the name."""
    start(
        shop,
        {"traits": "ftp_dpm_4711_{timestamp}.sync"},
        "",
        'layout = { separator = "\\t", header = false, columns = ["id", "region"] }',
    )
    before = int(time.time())

    send(shop)

    (name,) = list_files()
    assert before <= int(re.fullmatch(r"ftp_dpm_4711_(\d{10})\.sync", name)[1]) <= time.time()


def test_clearing_files_are_numbered_without_a_gap_or_a_repeat(shop, monkeypatch):
    """Valitor requires consecutive numbers in the files' names."""
    names = {"clearing": "CLR_{sequence:02}.txt"}
    start(shop, names, "first_sequence = 97")
    send(shop, "--dry-run")
    send(shop)

    # A file that can't have arrived leaves its number free, but one whose commit was interrupted doesn't.
    Path("clearing.csv").unlink()
    send(shop, status=1)
    write_sources(names, "north")

    def commit_and_fail(temporary, path):
        temporary.rename(path)
        raise OSError("The connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(destinations, "replace_file", commit_and_fail)
        assert list_codes(send(shop, status=1)) == ["delivery_not_confirmed"]
    assert list_codes(send(shop, "--sequence", 98, status=1)) == ["export_not_sendable"]
    send(shop)

    (result,) = send(shop, status=1)
    field = re.search(r"to (\{sequence:\d+\})", result["error"]["message"])[1]
    publish(shop, build_vendor({"clearing": f"CLR_{field}.txt"}), "--accept-loss")
    send(shop)
    assert list_files() == ["CLR_100.txt", "CLR_97.txt", "CLR_98.txt", "CLR_99.txt"]


def test_restored_node_needs_the_next_number(shop):
    start(shop, NUMBERED)
    send(shop)
    backup = back_up_node(shop.node)
    send(shop)
    restore_node(shop.harness, shop.node, backup)
    shop.node.comity("node", "restore", "--confirm")
    publish(shop, build_vendor(NUMBERED))

    results = send(shop, status=1)
    assert list_codes(results) == ["recipient_inactive"] * 2
    command = re.search("`comity (.*?)`", results[0]["error"]["message"])[1]
    shop.node.comity(*command.replace("NUMBER", "3").split())
    send(shop)

    assert list_files() == [f"{table}_{number}.csv" for table, number in product(NUMBERED, "1234")]


def test_overlapping_jobs_never_share_a_number(shop, monkeypatch):
    start(shop, NUMBERED)
    # The first job loses its turn, as if it had been suspended.
    monkeypatch.setattr(leases, "REVOCABLE_AFTER_S", 0)
    run_at_progress(monkeypatch, "checking the source", 1, lambda: send(shop))

    assert list_codes(send(shop, status=1)) == ["export_not_sendable", "delivery_incomplete"]
    send(shop)
    assert list_files() == ["people_1.csv", "people_2.csv", "visits_1.csv", "visits_2.csv"]


@pytest.mark.parametrize("content", [None, "id,email\n7,a@example.org\n", "id,email,region\n"])
def test_nothing_is_uploaded_if_the_last_file_is_missing_invalid_or_emptied(shop, content):
    start(shop, NUMBERED)
    send(shop)
    Path("visits.csv").unlink()
    if content is not None:
        Path("visits.csv").write_text(content)

    people, visits = send(shop, status=1)

    assert people["error"]["code"] == "delivery_incomplete" != visits["error"]["code"]
    assert (people["version"], visits["version"]) == (None, None)
    assert (list_files(), list_states(shop)) == (["people_1.csv", "visits_1.csv"], ["failed"] * 2)
    write_sources(NUMBERED, "south")
    send(shop)
    assert read_sent_rows(OUT / "people_2.csv")["region"] == ["south", "people"]


def test_delivery_without_its_manifest_is_incomplete_and_missing_repeats_it(shop, monkeypatch):
    start(shop, PAIR, MANIFEST)
    send(shop)
    assert [each["status"] for each in send(shop, "--missing")] == ["skipped"] * 2
    write_sources(PAIR, "south")
    replace_file = destinations.replace_file

    def refuse_manifest(temporary, path):
        if path.name == "all.sha256":
            raise PermissionError("Permission denied")
        replace_file(temporary, path)

    with monkeypatch.context() as patch:
        patch.setattr(destinations, "replace_file", refuse_manifest)
        assert list_codes(send(shop, status=1)) == ["delivery_not_confirmed"] * 2
    assert list_states(shop) == ["unconfirmed"] * 2
    assert not passes_sha256sum(OUT / "all.sha256")

    assert [each["status"] for each in send(shop, "--missing")] == ["delivered"] * 2
    assert passes_sha256sum(OUT / "all.sha256")


def test_opt_out_between_two_uploads_repeats_the_whole_delivery_under_a_new_number(shop, monkeypatch):
    filtered = f'{PLAIN}\nwithout_listed = {{ id = "lists/opt_outs" }}'
    write_sources(NUMBERED, "north")
    Path("opt_outs.csv").write_text("person\n1\n")
    entry = build_vendor(NUMBERED, 'manifest = "{sequence}.sha256"', OPT_OUTS)
    start_project(shop, dict.fromkeys([*NUMBERED, "other"], filtered), entry)

    def opt_out():
        Path("opt_outs.csv").write_text("person\n1\n8\n")
        shop.export("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "person", asset="exports/other")

    run_at_progress(monkeypatch, "uploaded", 2, opt_out)
    send(shop)

    assert list_files() == ["2.sha256", "people_1.csv", "people_2.csv", "visits_2.csv"]
    assert [read_sent_rows(OUT / f"{table}_2.csv")["id"] for table in NUMBERED] == [["7"], ["7"]]
    assert [
        [each.status for each in fetch_attempts(shop.node.bridge, f"exports/{table}")] for table in NUMBERED
    ] == [
        ["unconfirmed", "delivered"],
        ["failed", "delivered"],
    ]


def test_publishing_stops_at_each_changed_setting_of_the_delivery(shop):
    start(shop, NUMBERED)
    for setting in ('zip = "all.zip"', MANIFEST, "first_sequence = 5"):
        result = publish(shop, build_vendor(NUMBERED, setting), status=None)
        assert f"`{setting.split()[0]}`" in str(result)
        assert not read_recipients(shop).recipients[0].entry.zip


def test_single_file_cannot_bypass_the_manifest(shop):
    start(shop, PAIR, MANIFEST)

    report = shop.export(asset="exports/people", to=str(OUT / "people.csv"), status=1)

    assert (report["error"]["code"], list_files()) == ("destination_not_allowed", [])
    shop.node.comity(*re.search("`comity (export .*?)`", report["error"]["message"])[1].split())


def test_one_run_requests_the_approvals_of_all_files(shop):
    rules = "".join(build_asset_rule(f"exports/{table}", DEFERRED, APPROVED) for table in PAIR)
    write_sources(PAIR, "north")
    shop.harness.create_coalition(
        "home",
        [shop.node],
        build_policy_toml({"*/exports/**": f"outgoing\n{PLAIN}", "*/**": "internal"}),
        rules,
    )
    OUT.mkdir(parents=True)
    Path("recipients.toml").write_text(
        build_vendor(PAIR).replace(str(OUT), str(OUT.resolve())).replace("pharmacy", "study")
    )
    publish_recipients(
        shop.node.reader(),
        RecipientsRequest(recipients_file.read_recipients(Path("recipients.toml"), ["study"])),
    )

    approve = create_approver(shop.node, "home")
    for each in send(shop, status=75):
        approve(each["intent"])
    send(shop, "--wait", 30)

    assert list_files() == list(PAIR.values())


def test_write_between_the_reads_of_two_tables_appears_in_neither(shop, monkeypatch):
    with (
        run_postgresql("UTC") as server,
        closing(psycopg2.connect(server.replace("+psycopg2", ""))) as writer,
    ):

        def execute_for_each_table(statement):
            with writer, writer.cursor() as cursor:
                for table in PAIR:
                    cursor.execute(statement.format(table))

        execute_for_each_table("create table {} as select '7' as id, 'north' as region")
        url = f"postgresql://{writer.info.user}@/{writer.info.dbname}?host={writer.info.host}"
        start(shop, PAIR, source=f'from = "{url}"\ntable = "{{}}"')
        insert = "insert into {} values ('8', 'south')"
        run_at_progress(
            monkeypatch, "requesting a permit for exports/visits", 1, lambda: execute_for_each_table(insert)
        )

        for expected in (["7"], ["7", "8"]):
            send(shop)
            assert [read_sent_rows(OUT / name)["id"] for name in PAIR.values()] == [expected] * 2


def test_killed_job_never_leaves_a_manifest_that_passes_for_a_mixture(shop, monkeypatch):
    monkeypatch.setattr(leases, "REVOCABLE_AFTER_S", 0)
    start(shop, PAIR, MANIFEST)
    manifest = OUT / "all.sha256"
    send(shop)
    shutil.copytree(OUT, "first")

    # The points are two staged files, three uploads with their commits, and two confirmations.
    mixtures = 0
    for point in random.Random(133).sample(range(1, 11), 5):
        previous = manifest.read_bytes()
        write_sources(PAIR, f"zone{point}")
        arguments = [str(point), "export", "--all", "--home", shop.node.home]
        job = subprocess.run(
            [sys.executable, "-P", "-c", KILLED_JOB, *arguments], capture_output=True, check=False
        )
        assert job.returncode == -signal.SIGKILL, job.stderr

        is_new = [read_sent_rows(OUT / name)["region"][0] == f"zone{point}" for name in PAIR.values()]
        is_complete = manifest.read_bytes() != previous
        assert all(is_new) or not is_complete
        assert passes_sha256sum(manifest) == (is_complete or not any(is_new))
        if any(is_new) and not is_complete:
            mixtures += 1
            assert list_states(shop) == ["unconfirmed"] * 2
        send(shop, "--missing")
        assert passes_sha256sum(manifest)
    assert mixtures

    # Combine the files and manifests of two complete deliveries in every way.
    Path("mixed").mkdir()
    for folders in product([Path("first"), OUT], repeat=3):
        for folder, name in zip(folders, [*PAIR.values(), manifest.name], strict=True):
            shutil.copy(folder / name, "mixed")
        assert passes_sha256sum(Path("mixed", manifest.name)) == (len(set(folders)) == 1)
