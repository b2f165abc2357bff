"""Tests where the node lets an export go, whose pseudonyms a recipient may get, and how recipients are published."""

import re
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pandas as pd
import pytest

from comity import Asset, StepError
from comity.node.client import NodeError
from comity.node.client.recipient_client import fetch_attempts
from comity.node.intents.execution import attempt_reports
from comity.steps.export import delivery
from export_destinations import open_destination
from export_shop import read_sent_rows
from recipient_shop import PLAIN, PSEUDONYMIZED, build_entry, publish, read_recipients, start_project
from shifted_clock import ShiftedClock
from study_coalitions import back_up_node, restore_node

pytestmark = pytest.mark.slow
RX = build_entry("rxco", "rx")
FIT = build_entry("fitco", "fit", "coaching")
ROWS = pd.DataFrame({"id": ["7", "8"], "region": ["north", "south"]})


def send(shop, export, to, *options):
    """Run an export, and return its cause codes, after checking that the file exists only if there are none."""
    report = shop.export(*options, asset=f"exports/{export}", to=to, status=None)
    codes = [cause["code"] for cause in report.get("causes", [])]
    assert "://" in to or Path(to).exists() == (not codes)
    return codes


def test_export_and_location_must_belong_to_the_same_recipient(shop):
    start_project(shop, {"rx": PLAIN, "fit": PLAIN, "other": PLAIN}, RX + FIT)
    Path("out/rxco2").mkdir()
    Path("link").symlink_to("out/fitco")

    for export, to in [
        ("rx", "out/fitco/a.csv"),
        ("rx", "out/rxco2/a.csv"),
        ("rx", "out/rxco/../a.csv"),
        ("rx", "a.csv"),
        ("other", "out/rxco/a.csv"),
        ("other", "link/a.csv"),
    ]:
        assert send(shop, export, to) == ["destination_not_allowed"]
    assert send(shop, "rx", "out/rxco/a.csv", "--purpose", "coaching") == ["destination_not_allowed"]
    assert not send(shop, "other", "out/rxco2/a.csv")
    assert not send(shop, "rx", "out/rxco/a.csv")

    *failed, delivered = fetch_attempts(shop.node.bridge, "exports/rx")
    assert {attempt.status for attempt in failed} == {"failed"}
    assert (delivered.status, delivered.recipient, delivered.rows) == ("delivered", "rxco", 3)


def test_no_other_runner_writes_or_reads_a_recipients_export(shop):
    start_project(shop, {"rx": PLAIN})
    shop.record(Asset("exports/rx"), ROWS)
    publish(shop, RX, "--accept-loss")

    with pytest.raises(StepError) as caught:
        shop.record(Asset("exports/rx"), ROWS)
    assert list(caught.value.codes) == ["destination_not_allowed"]
    with pytest.raises(NodeError) as refused:
        shop.node.bridge.submit_step(shop.node.build_step_request("upload", "exports/rx"))
    assert refused.value.code == "destination_not_allowed"


def test_ended_or_removed_recipient_stays_ended_until_the_file_is_edited(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    tomorrow = datetime.now(UTC).date() + timedelta(days=1)
    ending = build_entry("rxco", "rx", more=f"until = {tomorrow}")
    start_project(shop, {"rx": PLAIN}, ending)
    assert not send(shop, "rx", "out/rxco/a.csv")
    clock.day = 2
    assert send(shop, "rx", "out/rxco/b.csv") == ["recipient_inactive"]

    # Neither a review nor --yes extends the contract.
    publish(shop, RX, status=2)
    send(shop, "new", "new.csv")
    shop.node.comity("policy", "review", "--yes", status=None)
    assert send(shop, "rx", "out/rxco/b.csv") == ["recipient_inactive"]
    publish(shop, RX, "--accept-loss")
    assert not send(shop, "rx", "out/rxco/b.csv")

    # A missing file is an error, and an empty one removes the recipient without freeing its export.
    Path("comity/recipients.toml").unlink()
    shop.node.comity("policy", "publish", "--yes", status=2)
    publish(shop, "", status=2)
    publish(shop, "", "--accept-loss")
    assert send(shop, "rx", "out/rxco/c.csv") == send(shop, "rx", "c.csv") == ["recipient_inactive"]
    assert [feed.state for feed in read_recipients(shop).feeds if feed.recipient] == ["stopped"]


def test_only_changes_that_send_more_need_accepting(shop):
    Path("comity").mkdir()
    base = build_entry("rxco", "rx", more="until = 2099-06-30")
    start_project(shop, {"rx": PLAIN, "fit": PLAIN}, base)
    (published,) = read_recipients(shop).recipients

    for text in [
        base + FIT,
        base.replace("2099-06-30", "2099-07-01"),
        base.replace("out/rxco", "out/elsewhere"),
        base.replace("customers.csv", "staff.csv"),
        base.replace("pharmacy", "coaching"),
        base + 'max_shrink = "26%"\n',
        base.replace("exports/rx", "exports/fit"),
        base + 'lists = { "lists/opt_outs" = { file = "none.csv", id = "id" } }\n',
    ]:
        publish(shop, text, status=2)
        assert read_recipients(shop).recipients == [published]
    publish(shop, base.replace("2099-06-30", '2099-06-29\ncontact = "desk"\nexpect_every = "26h"'))
    assert read_recipients(shop).recipients[0].entry.expect_every_s == 26 * 3_600


def test_two_recipients_share_pseudonyms_only_if_both_entries_say_so(shop):
    same_purpose = partial(build_entry, "fitco", "fit")
    start_project(shop, {"rx": PSEUDONYMIZED, "fit": PSEUDONYMIZED}, RX + same_purpose())
    assert not send(shop, "rx", "out/rxco/a.csv")
    assert send(shop, "fit", "out/fitco/a.csv") == ["pseudonyms_joinable"]
    publish(shop, RX + same_purpose(more='joins_with = ["rxco"]'), "--accept-loss")
    assert send(shop, "fit", "out/fitco/a.csv") == ["pseudonyms_joinable"]

    publish(shop, RX + FIT, "--accept-loss")
    assert not send(shop, "fit", "out/fitco/a.csv")
    theirs = read_sent_rows("out/rxco/a.csv")["id"]
    assert set(theirs).isdisjoint(read_sent_rows("out/fitco/a.csv")["id"])

    # With both entries' consent, the feed's key changes, which its entry must accept too.
    joined = build_entry("rxco", "rx", more='joins_with = ["fitco"]') + same_purpose(
        more='joins_with = ["rxco"]'
    )
    publish(shop, joined, "--accept-loss")
    report = shop.export(asset="exports/fit", to="out/fitco/b.csv", status=1)
    assert [cause["code"] for cause in report["causes"]] == ["pseudonym_key_changed"]
    publish(shop, joined + re.search(r"`(new_pseudonym_key.*?)`", report["error"]["message"])[1])
    assert not send(shop, "fit", "out/fitco/b.csv")
    assert read_sent_rows("out/fitco/b.csv")["id"] == theirs


@pytest.mark.parametrize("is_written_first", [True, False])
def test_declared_recipient_and_recipient_get_different_pseudonyms(shop, is_written_first):
    exports = {"rx": PSEUDONYMIZED, "manual": f'{PSEUDONYMIZED}\ndeclared_recipient = "Other Ltd."'}
    start_project(shop, exports, RX)
    write = partial(shop.record, Asset("exports/manual"), ROWS, purpose="pharmacy")
    if is_written_first:
        write()
        assert send(shop, "rx", "out/rxco/a.csv") == ["pseudonyms_joinable"]
    else:
        assert not send(shop, "rx", "out/rxco/a.csv")
        with pytest.raises(StepError) as caught:
            write()
        assert list(caught.value.codes) == ["pseudonyms_joinable"]


def test_export_without_a_recipient_needs_a_purpose_that_no_recipient_has(shop):
    start_project(
        shop, {"rx": PSEUDONYMIZED, "pilot": PSEUDONYMIZED}, build_entry("rxco", "rx", "operations")
    )
    assert not send(shop, "rx", "out/rxco/a.csv")
    assert send(shop, "pilot", "pilot.csv") == ["pseudonyms_joinable"]
    assert not send(shop, "pilot", "pilot.csv", "--purpose", "coaching")


def test_inherited_pseudonyms_go_to_only_one_recipient(shop):
    start_project(shop, {"rx": PLAIN, "fit": PLAIN}, RX + FIT)
    policy = Path("comity/policy.toml")
    upstream = '[[assets]]\npattern = "*/people"\ndata_class = "internal"\npseudonymize = ["id"]\n'
    policy.write_text(policy.read_text().replace("[[assets]]", f"{upstream}[[assets]]", 1))
    publish(shop, RX + FIT)
    shop.record(Asset("people", file="people.parquet"), ROWS)

    shop.export(asset="exports/rx", source="people.parquet", to="out/rxco/a.csv")
    report = shop.export(asset="exports/fit", source="people.parquet", to="out/fitco/a.csv", status=1)
    assert [cause["code"] for cause in report["causes"]] == ["pseudonyms_joinable"]


def test_key_or_directory_that_got_files_never_passes_to_another_party(shop):
    start_project(shop, {"rx": PLAIN, "fit": PLAIN}, RX + FIT)
    assert not send(shop, "rx", "out/rxco/a.csv")
    renamed = RX.replace("Rxco Inc.", "Other Ltd.")
    swapped = build_entry("rxco", "rx", to="out/fitco") + build_entry(
        "fitco", "fit", "coaching", to="out/rxco"
    )
    for text in (renamed.replace("out/rxco", "out/other") + FIT, swapped, RX.replace("[rxco", "[rx")):
        publish(shop, text, "--accept-loss", status=2)

    # Two steps don't help, unless a file arrives in between.
    publish(shop, renamed + FIT, "--accept-loss")
    publish(shop, renamed.replace("out/rxco", "out/other") + FIT, "--accept-loss", status=2)
    Path("comity/recipients.toml").write_text(renamed + FIT)
    assert not send(shop, "rx", "out/rxco/b.csv")
    publish(shop, renamed.replace("out/rxco", "out/other") + FIT, "--accept-loss")


def test_entry_claims_neither_the_directory_nor_the_files_of_another_job(shop):
    start_project(shop, {"rx": PLAIN, "fit": PLAIN, "new": PLAIN})
    for export, key in (("rx", "rxco"), ("fit", "fitco")):
        Path(f"out/{key}").mkdir(parents=True)
        assert not send(shop, export, f"out/{key}/a.csv")
    publish(shop, build_entry("fitco", "fit", to="out/rxco"), "--accept-loss", status=2)

    publish(shop, FIT + build_entry("newco", "new", to="out/rxco"), "--accept-loss")
    names = [
        shop.node.comity("uses", f"exports/{export}")["deliveries"][0]["recipient"]
        for export in ("rx", "fit")
    ]
    assert names == [f"{Path('out/rxco').resolve()}/", "Fitco Inc."]
    shop.node.comity("audit", "--out", "report")
    page = Path("report/report.html").read_text()
    assert all(f"<td>{name}</td>" in page for name in names)


def test_unpublished_end_or_removal_stops_the_feed(shop):
    start_project(shop, {"rx": PLAIN, "fit": PLAIN}, RX + FIT)
    for text in (
        FIT,
        build_entry("rxco", "rx", more="until = 2020-01-01") + FIT,
        "rxco = 1\n" + FIT,
        f'{RX}lists = {{ new = {{ file = "new.csv", id = "id" }} }}\n{FIT}',
    ):
        Path("comity/recipients.toml").write_text(text)
        feeds = shop.node.comity("export", "--all", status=1)["feeds"]
        assert {feed["recipient"]: feed["status"] for feed in feeds} == {
            "rxco": "failed",
            "fitco": "delivered",
        }
    assert not list(Path("out/rxco").iterdir())


@pytest.mark.parametrize("has_attempts", [True, False], ids=["current", "as_stored_by_0.8.0"])
def test_files_from_before_an_entry_count_as_its_recipients(shop, monkeypatch, has_attempts):
    start_project(shop, {"rx": PSEUDONYMIZED, "fit": PSEUDONYMIZED})
    Path("out/rxco").mkdir(parents=True)
    with monkeypatch.context() as patch:
        if not has_attempts:
            patch.setattr(attempt_reports, "_save_attempt", lambda _, attempt: attempt)
        assert not send(shop, "rx", "out/rxco/a.csv")

    publish(shop, RX + build_entry("fitco", "fit", "operations"), "--accept-loss")
    assert send(shop, "fit", "out/fitco/a.csv") == ["pseudonyms_joinable"]
    assert send(shop, "rx", "out/rxco/b.csv") == ["pseudonym_key_changed"]
    publish(shop, build_entry("rxco", "rx", "operations") + FIT, "--accept-loss")
    assert not send(shop, "rx", "out/rxco/b.csv") + send(shop, "fit", "out/fitco/a.csv")


def test_pseudonyms_that_a_restore_has_forgotten_go_to_nobody_else(shop):
    start_project(shop, {"rx": PSEUDONYMIZED, "fit": PSEUDONYMIZED}, RX)
    assert not send(shop, "fit", "first.csv")
    backup = back_up_node(shop.node)
    assert not send(shop, "rx", "out/rxco/a.csv")
    restore_node(shop.harness, shop.node, backup)
    shop.node.comity("node", "restore", "--confirm")

    publish(shop, RX + build_entry("fitco", "fit"), "--accept-loss")
    assert send(shop, "fit", "out/fitco/a.csv") == ["pseudonyms_joinable"]
    publish(shop, RX + FIT, "--accept-loss")
    assert not send(shop, "fit", "out/fitco/a.csv") + send(shop, "rx", "out/rxco/b.csv")


@pytest.mark.parametrize("has_failed", [False, True])
def test_retry_that_reports_nothing_leaves_its_feed_failed(shop, monkeypatch, has_failed):
    start_project(shop, {"rx": PLAIN}, RX)
    if has_failed:
        shop.export(asset="exports/rx", source="missing.csv", to="out/rxco/a.csv", status=1)
    checks = []
    upload = delivery.upload_file

    def note_health_and_upload(*arguments, **options):
        checks.extend(problem["check"] for problem in shop.node.reader().get_status()["problems"])
        return upload(*arguments, **options)

    monkeypatch.setattr(delivery, "upload_file", note_health_and_upload)
    assert not send(shop, "rx", "out/rxco/a.csv")
    assert checks == ["feeds" if has_failed else "uploads"]


def test_restored_node_sends_nothing_until_the_file_is_published_again(shop):
    start_project(shop, {"rx": PLAIN}, RX)
    restore_node(shop.harness, shop.node, back_up_node(shop.node))
    shop.node.comity("node", "restore", "--confirm")

    assert send(shop, "rx", "out/rxco/a.csv") == ["recipient_inactive"]
    assert len(read_recipients(shop).unknown_periods) == 1
    publish(shop, RX)
    assert not send(shop, "rx", "out/rxco/a.csv")


def test_feed_is_overdue_after_its_period_and_failed_until_the_next_delivery(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    start_project(shop, {"rx": PLAIN}, build_entry("rxco", "rx", more='expect_every = "26h"'))
    states = []
    for day, source in [(0, ""), (0, "customers.csv"), (2, ""), (2, "missing.csv"), (2, "customers.csv")]:
        clock.day = day
        if source:
            shop.export(asset="exports/rx", source=source, to="out/rxco/a.csv", status=None)
        (feed,) = read_recipients(shop).feeds
        states.append(feed.state)

        # Every view agrees.
        is_troubled = feed.state in ("overdue", "failed")
        findings = shop.node.comity("node", "doctor", status=None)["checks"]
        warnings = shop.node.comity("why", "exports/rx", status=None)["warnings"]
        assert any(each["check"] == "feeds" and each["verdict"] != "ok" for each in findings) == is_troubled
        assert any(warning["code"] == "feed_problem" for warning in warnings) == is_troubled
    assert states == ["never_sent", "ok", "overdue", "failed", "ok"]


def test_export_without_a_recipient_changes_its_server_only_with_the_printed_entry(shop, tmp_path):
    start_project(shop, {"rx": PLAIN})
    for name in ("s3", "sftp"):
        (tmp_path / name).mkdir()
    with open_destination("s3", tmp_path / "s3") as first:
        assert not send(shop, "rx", first.url)
    with open_destination("sftp", tmp_path / "sftp") as second:
        report = shop.export(asset="exports/rx", to=second.url, status=1)
        assert [cause["code"] for cause in report["causes"]] == ["destination_not_allowed"]
        assert not send(shop, "rx", "local.csv")

        entry = re.search(r'\[vendor\].*\.csv"', report["error"]["message"], re.DOTALL)[0]
        publish(
            shop, entry.replace("PURPOSE", "pharmacy").replace("SOURCE", "customers.csv"), "--accept-loss"
        )
        assert not send(shop, "rx", second.url)
