"""Tests `comity export --recipient`, `--all`, and `--dry-run`, with a real node."""

from dataclasses import replace
from pathlib import Path

import pytest

from comity.node.cli.terminal.progress import ProgressLine
from comity.node.client.recipient_client import fetch_attempts, publish_recipients
from comity.node.client.recipient_schemas import Feed, FeedList, RecipientEntry, RecipientsRequest
from comity.steps.export.filter_lists import ListImport
from export_shop import VENDOR, read_sent_rows
from recipient_shop import PLAIN, build_entry, start_project
from study_coalitions import APPROVED, DEFERRED, build_asset_rule, create_approver

pytestmark = pytest.mark.slow
FILTERED = f'{VENDOR}\nwithout_listed = {{ id = "lists/opt_outs" }}'
FEED = Feed("exports/vendor", "customers.csv", "{date}.csv")
FILTERED_FEED = replace(FEED, lists=[FeedList("lists/opt_outs", "opt_outs.csv", "person")])


def build_recipient(key, feed=FEED, **settings):
    Path(key).mkdir(exist_ok=True)
    return RecipientEntry(key, key.title(), "study", f"{Path(key).resolve()}/", [feed], **settings)


def publish(shop, *recipients):
    publish_recipients(shop.node.reader(), RecipientsRequest(list(recipients)))


def send(shop, *options, status=0):
    """Run a job, and return each recipient's result."""
    return {each["recipient"]: each for each in shop.node.comity("export", *options, status=status)["feeds"]}


def get_statuses(results):
    return {key: each["status"] for key, each in results.items()}


def list_attempts(shop):
    return [(each.recipient, each.status) for each in fetch_attempts(shop.node.bridge, "exports/vendor")]


def test_all_continues_after_a_failure_and_missing_sends_only_the_rest(shop, monkeypatch):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text("person\n8\n")
    ended = build_recipient("c", FILTERED_FEED, until="2020-01-01")
    publish(shop, build_recipient("a", FILTERED_FEED), build_recipient("b", FILTERED_FEED), ended)
    Path("a").rmdir()
    reads = []
    find_record = ListImport.find_record
    monkeypatch.setattr(ListImport, "find_record", lambda *values: reads.append(1) or find_record(*values))

    results = send(shop, "--all", "--date", "2024-03-01", status=1)
    assert get_statuses(results) == {"a": "failed", "b": "delivered", "c": "skipped"}
    assert (read_sent_rows("b/2024-03-01.csv")["id"], len(reads)) == (["007", "9"], 1)

    Path("a").mkdir()
    results = send(shop, "--all", "--missing", "--date", "2024-03-01")
    assert get_statuses(results) == {"a": "delivered", "b": "skipped", "c": "skipped"}
    assert send(shop, "--recipient", "c", status=1)["c"]["error"]["code"] == "recipient_inactive"
    assert list_attempts(shop) == [("a", "failed"), ("b", "delivered"), ("a", "delivered"), ("c", "failed")]
    assert not list(Path("c").iterdir())


def test_new_feed_without_the_list_of_another_is_refused_in_any_order(shop):
    lists = 'lists = { "lists/opt_outs" = { file = "opt_outs.csv", id = "person" } }\n'
    filtered = f'{PLAIN}\nwithout_listed = {{ id = "lists/opt_outs" }}'
    entries = build_entry("a", "a") + build_entry("m", "m") + lists + build_entry("z", "z")
    Path("opt_outs.csv").write_text("person\n8\n")
    start_project(shop, {"a": PLAIN, "m": filtered, "z": PLAIN}, entries)

    results = send(shop, "--all", status=1)
    assert get_statuses(results) == {"a": "failed", "m": "delivered", "z": "failed"}
    assert not list(Path("out/a").iterdir())

    shop.node.comity("policy", "confirm-list", "lists/opt_outs", "--exempt", "exports/a")
    assert get_statuses(send(shop, "--recipient", "a")) == {"a": "delivered"}


def test_earlier_date_needs_a_confirmation_and_options_cannot_override_the_entry(shop):
    shop.start()
    publish(shop, build_recipient("a"))
    send(shop, "--recipient", "a", "--date", "2024-03-02")

    for options in (["--date", "2024-03-01"], ["--allow-empty"], ["--to", "x.csv"], ["exports/vendor"]):
        shop.node.comity("export", "--recipient", "a", *options, status=2)
    assert list_attempts(shop) == [("a", "delivered")]
    send(shop, "--recipient", "a", "--date", "2024-03-01", "--yes")
    assert sorted(path.name for path in Path("a").iterdir()) == ["2024-03-01.csv", "2024-03-02.csv"]


def test_empty_file_with_a_new_date_is_refused_and_the_advised_setting_sends_it(shop):
    shop.start()
    publish(shop, build_recipient("a"))
    send(shop, "--all", "--date", "2024-03-01")
    Path("customers.csv").write_text("id,email,region\n")

    for options in (["--dry-run"], []):
        error = send(shop, "--all", "--date", "2024-03-02", *options, status=1)["a"]["error"]
        assert error["code"] == "export_not_sendable"
        assert "`allow_empty = true`" in error["message"]
    publish(shop, build_recipient("a", replace(FEED, allow_empty=True)))
    send(shop, "--all", "--date", "2024-03-02")


def test_dry_run_matches_the_real_run_and_leaves_no_trace(shop):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text("person\n8\n")
    publish(shop, build_recipient("a", FILTERED_FEED))
    kinds = ("intent", "actuation", "observation")
    records = len(shop.node.list_records("home", *kinds))

    preview = send(shop, "--all", "--dry-run")["a"]["preview"]
    assert (list_attempts(shop), list(Path("a").iterdir())) == ([], [])
    assert len(shop.node.list_records("home", *kinds)) == records
    version = send(shop, "--all")["a"]["version"]
    for field in ("rows", "columns", "rows_withheld", "columns_withheld"):
        assert preview[field] == version[field]

    Path("customers.csv").write_text("id\n1\n")
    options = ("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "person", "--allow-missing-columns")
    preview = shop.export("--dry-run", *options, to="a/other.csv")["preview"]
    assert (preview["rows"], preview["last_delivery"]["rows"], preview["removed_columns"]) == (
        1,
        2,
        ["region"],
    )


def test_dry_run_predicts_the_refusals_of_a_real_run(shop):
    shop.start('outgoing\nkeep = ["region"]\npseudonymize = ["id"]')
    publish(shop, build_recipient("a"), build_recipient("b"))
    send(shop, "--recipient", "a")
    Path("pii.csv").write_text("id,region\n" + "".join(f"{n},p{n}@mail.example.de\n" for n in range(30)))
    runs = [
        {"to": "elsewhere.csv"},
        {"to": "b/x.csv"},
        {"to": "a/x.csv", "source": "pii.csv"},
        {"asset": "exports/new"},
    ]

    predicted = [shop.list_refusal_codes("--dry-run", **run) for run in runs]
    assert list_attempts(shop) == [("a", "delivered")]
    assert predicted == [shop.list_refusal_codes(**run) for run in runs]
    assert len({codes[0] for codes in predicted}) == len(runs)


def test_dry_run_does_not_use_up_an_approval(shop):
    shop.start(rules=build_asset_rule("exports/vendor", DEFERRED, APPROVED))
    publish(shop, build_recipient("a"))
    waiting = send(shop, "--all", status=75)["a"]
    assert waiting["status"] == "waiting"
    create_approver(shop.node, "home")(waiting["intent"])

    assert send(shop, "--all", "--dry-run")["a"]["preview"]["needs"]
    assert get_statuses(send(shop, "--all", "--wait", 10)) == {"a": "delivered"}


def test_overlapping_jobs_take_turns_at_one_export_and_both_deliver(shop, monkeypatch):
    shop.start()
    publish(shop, build_recipient("a"), build_recipient("b"))
    monkeypatch.setenv("COMITY_LEASE_WAIT_S", "0")
    pending = ["read 3 rows", "uploaded"]
    results = []

    def update(_line, text, *_):
        if pending and text.startswith(pending[0]):
            pending.pop(0)
            results.append(send(shop, "--recipient", "b", status=1 if pending else 0)["b"])

    monkeypatch.setattr(ProgressLine, "update", update)
    send(shop, "--recipient", "a")

    assert results[0]["error"]["code"] == "lease_held"
    assert sorted(list_attempts(shop)) == [("a", "delivered"), ("b", "delivered"), ("b", "failed")]
