"""Tests feeds whose source, entry, date, or timing changes between deliveries, with a real node."""

import re
import shlex
from contextlib import chdir, closing
from datetime import UTC, datetime
from pathlib import Path
from shutil import copytree

import duckdb
import pytest

from comity.node.cli.terminal.progress import ProgressLine
from comity.node.client.recipient_client import fetch_attempts
from comity.steps.export import destinations
from comity.steps.export.recipient_delivery import RecipientDelivery
from export_shop import find_advised_options, read_sent_rows
from recipient_shop import PLAIN, build_entry, publish, start_project

pytestmark = pytest.mark.slow
RX = build_entry("rxco", "rx")
FIT = build_entry("fitco", "fit", "coaching")
FILTERED = f'{PLAIN}\nwithout_listed = {{ id = "lists/out" }}'
TYPED = {"d": "date '2026-03-04'", "b": "true", "n": "1234.5::decimal(10, 2)", "other": "1"}
LAYOUT = 'layout = { true = "Y", date_format = "%d.%m.%Y", decimal_separator = ",", separator = ";" }\n'


def send(shop, *options, status=0):
    return shop.node.comity("export", *(options or ["--all"]), status=status)["feeds"]


def list_statuses(results):
    return [each["status"] for each in results]


def run_sql(statement):
    with closing(duckdb.connect("w.duckdb")) as connection:
        connection.execute(statement)


def read_from_table(entry, table):
    return entry.replace('from = "customers.csv"', f'from = "w.duckdb"\ntable = "{table}"')


def explain_export(shop, asset):
    explanation = shop.node.comity("why", asset)
    (export,) = (each["export"] for each in explanation["intents"])
    return explanation, export


def test_file_that_its_delivery_stopped_is_not_shown_as_unconfirmed_and_the_advice_sends_it(shop):
    second = '[[rxco.files]]\nexport = "exports/fit"\nfrom = "other.csv"\nname = "fit.csv"\n'
    start_project(shop, {"rx": PLAIN, "fit": PLAIN}, f'{RX}{second}layout = {{ encoding = "cp1252" }}\n')
    Path("other.csv").write_text("id,region\n1,Łódź\n", encoding="utf-8")
    _, culprit = send(shop, "--all", "--date", "2024-01-01", status=1)

    explanation, export = explain_export(shop, "exports/rx")
    assert export["has_failed"]
    assert "not confirmed" not in shop.node.run_for_output("why", "exports/rx")

    setting, table = re.search(r"`([^`]+)` in `(\w+)`", culprit["error"]["message"]).groups()
    publish(shop, f"{RX}{second}{table} = {{ {setting} }}\n", "--accept-loss")
    (warning,) = explanation["warnings"]
    send(shop, *shlex.split(re.search(r"`comity export (.*)`", warning["advice"])[1]))
    assert Path("out/rxco/rx_2024-01-01.csv").exists()


def test_upload_that_the_destination_rejects_has_failed_in_every_view(shop, monkeypatch):
    def reject(*_):
        raise PermissionError("Permission denied")

    start_project(shop, {"rx": PLAIN}, RX)
    monkeypatch.setattr(destinations, "_send_to_disk", reject)
    (result,) = send(shop, status=1)

    assert (result["error"]["code"], result["version"]) == ("file_unusable", None)
    assert [each.status for each in fetch_attempts(shop.node.bridge, "exports/rx")] == ["failed"]
    assert explain_export(shop, "exports/rx")[1]["has_failed"]


def test_type_that_changes_the_format_of_a_column_is_refused_until_it_is_accepted(shop):
    def load(**changes):
        columns = ", ".join(f"{value} as {name}" for name, value in (TYPED | changes).items())
        run_sql(f"create or replace table t as select {columns}")

    start_project(shop, {"rx": 'keep = ["d", "b", "n", "other"]'}, read_from_table(RX, "t") + LAYOUT)
    load()
    send(shop)
    load(n="1234.5::double", other="'x'")
    send(shop)
    (file,) = Path("out/rxco").iterdir()
    sent = file.read_bytes()

    for name, value in [("d", "'2026-03-04'"), ("d", "timestamp '2026-03-04'"), ("b", "1"), ("n", "'1.5'")]:
        load(**{name: value})
        (result,) = send(shop, "--all", "--dry-run", status=1)
        assert result["error"]["code"] == "export_not_sendable"
        assert repr(name) in result["error"]["message"]
    (result,) = send(shop, status=1)
    assert file.read_bytes() == sent

    (option,) = find_advised_options(result)
    shop.node.comity("export", "--all", *option, status=2)
    send(shop, "--recipient", "rxco", *option)
    send(shop)


def test_unpublished_destination_or_list_stops_a_feed_and_a_plain_export(shop):
    def warns():
        findings = shop.node.comity("node", "doctor", status=None)["checks"]
        return any(each["about"] == "recipients.toml" for each in findings)

    entry = f'{RX}lists = {{ "lists/out" = {{ file = "out.csv", id = "id" }} }}\n'
    start_project(shop, {"rx": FILTERED}, entry)
    Path("out.csv").write_text("id\n8\n")
    plain = ("--list", "lists/out=out.csv", "--id-column", "id")
    assert not warns()

    for old, new in [
        ("out/rxco", "rxco"),
        ("out.csv", "new.csv"),
        ('"id" }', '"id", csv = { header = 2 } }'),
    ]:
        Path("comity/recipients.toml").write_text(entry.replace(old, new))
        assert send(shop, status=1)[0]["error"]["code"] == "recipient_inactive"
        assert shop.list_refusal_codes(*plain, asset="exports/rx", to="out/rxco/a.csv") == [
            "recipient_inactive"
        ]
    assert warns()
    assert not list(Path("out/rxco").iterdir())

    Path("comity/recipients.toml").write_text(entry)
    with chdir(copytree(".", "../deployed")):
        send(shop)
    publish(shop, entry.replace("out/rxco", "rxco"), "--accept-loss")
    send(shop)
    assert len(list(Path("rxco").iterdir())) == 1


def test_overlapping_job_waits_and_then_takes_the_next_number_or_skips(shop, monkeypatch):
    start_project(shop, {"rx": PLAIN}, RX.replace("{date}", "{sequence}"))
    monkeypatch.setenv("COMITY_LEASE_WAIT_S", "0")
    results = []
    pending = []
    take_turn = RecipientDelivery.take_turn

    def let_other_job_go_first(delivery):
        if pending:
            send(shop, *pending.pop())
        return take_turn(delivery)

    def start_during_upload(_line, text, *_):
        if text.startswith("preparing the upload") and not results:
            results.append(None)
            results.extend(send(shop, status=1))

    monkeypatch.setattr(RecipientDelivery, "take_turn", let_other_job_go_first)
    pending.append(["--all"])
    assert list_statuses(send(shop, "--all", "--missing")) == ["skipped"]
    pending.append(["--all"])
    assert list_statuses(send(shop)) == ["delivered"]

    # The turn lasts from the choice of the number until the end of the upload.
    monkeypatch.setattr(ProgressLine, "update", start_during_upload)
    send(shop)
    assert results[1]["error"]["code"] == "lease_held"
    assert sorted(path.stem for path in Path("out/rxco").iterdir()) == ["rx_1", "rx_2", "rx_3", "rx_4"]


def test_feed_from_a_file_shares_the_list_in_another_feeds_database(shop):
    run_sql("create table t as select * from read_csv('customers.csv', all_varchar = true)")
    run_sql("create table opt_outs as select '8' as id")
    lists = 'lists = { "lists/out" = { table = "opt_outs", id = "id" } }\n'
    both = read_from_table(RX, "t") + lists + FIT
    start_project(shop, {"rx": FILTERED, "fit": FILTERED})

    for database in ("", 'from = "other.duckdb", ', 'from = "postgresql://a:secret@db/w", '):
        publish(shop, both + lists.replace("table", f"{database}table"), "--accept-loss", status=2)
    publish(shop, both + lists.replace("table", 'from = "w.duckdb", table'), "--accept-loss")
    (result,) = send(shop, "--recipient", "fitco")
    assert read_sent_rows(result["destination"])["id"] == ["007", "9"]
    assert list_statuses(send(shop)) == ["delivered"] * 2


def test_doubtful_date_needs_a_confirmation_that_stops_no_other_recipient(shop):
    start_project(shop, {"rx": PLAIN, "fit": PLAIN}, RX + FIT)
    future = ("--recipient", "rxco", "--date", "2099-01-01")
    shop.node.comity("export", *future, status=2)
    send(shop, *future, "--yes")

    results = send(shop, "--all", "--date", "2024-01-01", status=1)
    assert list_statuses(results) == ["delivered", "failed"]
    send(shop, *shlex.split(re.search(r"`comity export (.*)`", results[1]["error"]["message"])[1]))
    today = datetime.now(UTC).date().isoformat()
    assert list_statuses(send(shop, "--all", "--date", today)) == ["delivered"] * 2
