"""Tests that `comity why --subject` lists a person's recipients, and never states more than it searched."""

import re
import shlex
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import GovernedFilesIOManager
from comity.node.cli.decisions.why_recipient_output import FORMAT_HINT
from comity.node.client import NodeClient, NodeError
from comity.node.client.transfer_client import fetch_transfers
from comity.node.views import transfers
from command_line import run_comity
from dagster_runs import materialize
from erasure_shop import ERASURES, build_erasure_entry, write_ids
from export_shop import VENDOR
from recipient_shop import build_entry, publish, start_project, write_policy
from script_clinic import read_all_files, run_copy_step, run_source_step
from shifted_clock import ShiftedClock
from study_coalitions import INSTITUTE, back_up_node, build_policy_toml, prune_decisions, restore_node
from transcripts import iter_page_steps
from waiting import PollTimer

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[3] / "docs/subject-requests.md"
PERSONAL = 'keep = ["id", "region"]\nkeep_personal = ["email"]'
INDEXED = f'{PERSONAL}\nsubject = "id"'
PSEUDONYMIZED = 'keep = ["region"]\npseudonymize = ["id"]'


def write_people(*ids):
    table = pd.DataFrame(
        {"id": ids, "email": [f"{n}@example.org" for n in range(len(ids))], "region": "north"}
    )
    table.to_csv("customers.csv", index=False)
    return table


def look_up(shop, person, *options, status=0):
    return shop.node.comity("why", "--subject", person, *options, status=status)


def list_found(report):
    return [(each["name"], each["basis"], each["deliveries"]) for each in report["recipients"]]


def list_gaps(report):
    return [(each["channel"], each["problem"], each["is_personal"]) for each in report["not_searched"]]


def format_day(days=0):
    return (datetime.now(UTC) + timedelta(days=days)).date().isoformat()


def test_lists_recipients_of_person_in_period(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    coded = f'{PSEUDONYMIZED}\nsubject = "id"'
    rxco = build_entry("rxco", "members", more='contact = "privacy@rxco.example"')
    rxco += '[[rxco.files]]\nexport = "exports/claims"\nfrom = "customers.csv"\nname = "claims_{date}.csv"\n'
    exports = {"members": INDEXED, "claims": INDEXED, "steps": coded}
    start_project(shop, exports, rxco + build_entry("fitco", "steps", "coaching"))
    for clock.day, people in enumerate([("Zq1", "Zq2"), ("Zq1", "Zq2"), ("Zq2", "Zq3")]):
        write_people(*people)
        shop.node.comity("export", *(["--all"] if clock.day else ["--recipient", "rxco"]))

    report = look_up(shop, "zq1")
    assert list_found(report) == [("Rxco Inc.", "delivered", 2), ("Fitco Inc.", "delivered", 1)]
    first, second = report["recipients"]
    assert (first["contact"], first["purpose"]) == ("privacy@rxco.example", "pharmacy")
    assert round((first["last_at"] - first["first_at"]) / 86_400) == 1
    assert second["columns"] == [
        {"name": "id", "treatment": "pseudonymized"},
        {"name": "region", "treatment": "unchanged"},
    ]
    assert list_found(look_up(shop, "Zq1", "--until", format_day())) == [("Rxco Inc.", "delivered", 1)]
    assert not look_up(shop, "Zq1", "--since", format_day(2))["recipients"]
    assert list_found(look_up(shop, "Zq1", "exports/steps")) == [("Fitco Inc.", "delivered", 1)]
    assert not look_up(shop, "Zq4")["recipients"]
    look_up(shop, "Zq1", "--since", format_day(4), status=2)
    look_up(shop, "Zq1", "exports/steps", "--letter", status=2)
    assert not [name for name, data in read_all_files(shop.node.home).items() if b"zq1" in data.lower()]

    # Pruning loses the permits that show the treatment, but no delivery.
    clock.day = 0
    prune_decisions(shop.harness, shop.node)
    pruned = look_up(shop, "Zq1", "--until", format_day())
    assert list_found(pruned) == [("Rxco Inc.", "delivered", 1)]


@pytest.mark.parametrize(
    ("settings", "is_personal"), [(PERSONAL, True), (PSEUDONYMIZED, True), ('keep = ["region"]', False)]
)
def test_export_without_index_is_named_and_fails_if_personal(shop, monkeypatch, settings, is_personal):
    clock = ShiftedClock(monkeypatch)
    start_project(shop, {"secret_feed": settings}, build_entry("rxco", "secret_feed"))
    shop.node.comity("export", "--all")
    report = look_up(shop, "8", "--letter", status=int(is_personal))
    assert list_gaps(report) == [("delivery", "not_indexed", is_personal)]
    assert (report["is_complete"], report["recipients"]) == (not is_personal, [])
    assert "could not search" in report["letter"]
    assert not re.search("secret|Rxco", report["letter"])

    clock.day = 1
    assert not look_up(shop, "8", "--since", format_day(1))["not_searched"]


def test_node_reads_earlier_deliveries_before_the_first_lookup(shop, monkeypatch):
    shop.start(f"outgoing\n{INDEXED}")
    write_people("Zq1")
    shop.export()
    shop.node.stop()
    read = []
    original = transfers.DisclosureReader.read_any_version
    monkeypatch.setattr(
        transfers.DisclosureReader, "read_any_version", lambda *given: read.append(1) or original(*given)
    )

    shop.harness.start(shop.node)

    timer = PollTimer(60)
    while not read:
        timer.pause()
    assert len(look_up(shop, "Zq1")["recipients"]) == 1


def test_version_from_before_subject_was_set_fails_the_lookup(shop):
    start_project(shop, {"members": 'keep = ["id"]'}, build_entry("rxco", "members"))
    shop.node.comity("export", "--all")
    write_policy({"members": 'keep = ["id"]\nsubject = "id"'})
    shop.node.comity("policy", "publish", "--yes")
    shop.node.comity("export", "--all")
    report = look_up(shop, "8", status=1)
    assert list_found(report) == [("Rxco Inc.", "delivered", 1)]
    assert list_gaps(report) == [("delivery", "not_indexed", True)]


def test_inherited_pseudonyms_count_as_personal(shop):
    start_project(shop, {"coded": PSEUDONYMIZED, "copy": 'keep = ["id", "region"]'})
    run_source_step("exports/coded", write_people("a", "b"), home=shop.node.home)
    run_copy_step("exports/coded", "exports/copy", home=shop.node.home)
    assert list_gaps(look_up(shop, "a", "exports/copy", status=1)) == [("export", "not_indexed", True)]


def test_unconfirmed_upload_is_possible_delivery_and_failed_one_is_none(shop, monkeypatch):
    start_project(shop, {"members": INDEXED}, build_entry("rxco", "members"))
    Path("out/rxco").rmdir()
    shop.node.comity("export", "--all", status=1)
    assert not look_up(shop, "8")["recipients"]

    def lose_node(*_arguments, **_options):
        raise KeyboardInterrupt

    Path("out/rxco").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(NodeClient, "confirm_delivery", lose_node)
        run_comity("export", "--all", "--home", shop.node.home, status=130)
    assert list_found(look_up(shop, "8")) == [("Rxco Inc.", "possibly_delivered", 1)]


def test_upload_step_sends_people_of_its_input_even_if_it_fails(shop):
    start_project(shop, {"letters": f'{INDEXED}\ndeclared_recipient = "Mailer"', "upload": ""})
    failures = [ConnectionError()]

    @dg.asset(key=["exports", "letters"])
    def letters():
        return pd.DataFrame({"id": ["a", "b"], "email": "someone@example.org", "region": "north"})

    @dg.asset(key=["exports", "upload"], ins={"rows": dg.AssetIn(letters.key)})
    def upload(rows) -> None:
        if failures:
            raise failures.pop()

    def run(asset):
        resources = {"io_manager": GovernedFilesIOManager(base="data", home=str(shop.node.home))}
        return materialize(shop.node, letters, upload, select=[asset], resources=resources).success

    assert run("exports/letters")
    assert list_found(look_up(shop, "a")) == [("Mailer", "declared", 1)]
    assert not run("exports/upload")
    assert ("Mailer", "possibly_delivered", 1) in list_found(look_up(shop, "a"))
    assert run("exports/upload")
    assert run("exports/upload")
    assert list_found(look_up(shop, "a")) == [("Mailer", "declared", 2), ("Mailer", "possibly_delivered", 1)]
    assert not look_up(shop, "c")["recipients"]


def test_unfinished_step_counts_once_its_asset_becomes_an_export(shop):
    start_project(shop, {})
    with pytest.raises(ConnectionError), comity.step(outputs=["exports/upload"], home=shop.node.home):
        raise ConnectionError
    assert not look_up(shop, "a")["not_searched"]

    write_policy({"upload": ""})
    publish(shop, "", "--accept-loss")
    assert list_gaps(look_up(shop, "a", status=1)) == [("upload", "not_indexed", True)]


def test_lookup_must_name_one_of_several_kinds(shop):
    recipients = build_entry("rxco", "members") + build_entry("fitco", "staff", "coaching")
    start_project(shop, {"members": INDEXED, "staff": f'{PERSONAL}\nsubject = "email"'}, recipients)
    shop.node.comity("export", "--all")
    unnamed = look_up(shop, "8", status=1)
    assert (unnamed["recipients"], unnamed["other_id_kinds"]) == ([], ["email", "id"])

    message = look_up(shop, "8", "--letter", status=2)["error"]["message"]
    by_email, by_id = map(shlex.split, re.findall("`(--id-kind .*?)`", message))
    assert "comity why" not in message
    report = look_up(shop, "8", "--letter", *by_id, status=1)
    assert list_found(report) == [("Rxco Inc.", "delivered", 1)]
    assert list_gaps(report) == [("delivery", "other_kind", True)]
    assert "Fitco" not in report["letter"]
    assert look_up(shop, "8", *by_id, *by_email)["is_complete"]
    assert "Zq1" not in look_up(shop, "8", "--id-kind", "Zq1", status=2)["error"]["message"]


def test_suggested_command_has_all_kinds_whose_columns_have_the_same_name(shop):
    filtered = f'{PERSONAL}\nwithout_listed = {{ id = "lists/opt_outs" }}'
    rxco = build_entry("rxco", "members") + 'lists = { "lists/opt_outs" = { file = "out.csv", id = "id" } }\n'
    Path("out.csv").write_text("id\nZq2\n")
    write_people("Zq1", "Zq2")
    start_project(shop, {"members": filtered, "visits": INDEXED}, rxco + build_entry("fitco", "visits"))
    shop.node.comity("export", "--recipient", "rxco")
    shop.node.comity("policy", "confirm-list", "lists/opt_outs", "--exempt", "exports/visits")
    shop.node.comity("export", "--all")

    message = look_up(shop, "Zq1", "--letter", "--since", "2020-01-01", status=2)["error"]["message"]
    assert [each in message for each in ("exports/members", "exports/visits", "Zq1")] == [True, True, False]
    (command,) = re.findall("`comity (why .*?)`", message)
    assert "--since 2020-01-01" in command
    report = shop.node.comity(*shlex.split(command.replace(" ID ", " Zq1 ")))
    assert report["is_complete"]
    assert all(name in report["letter"] for name in ("Rxco", "Fitco"))


def test_answer_begins_with_recipients_and_format_hint_stays_out_of_the_letter(shop):
    start_project(shop, {"members": INDEXED}, build_entry("rxco", "members"))
    shop.node.comity("export", "--all")
    command = ("why", "--home", shop.node.home, "--subject")
    assert run_comity(*command, "8").output.startswith("Rxco Inc.")
    assert not run_comity(*command, "8", "--letter").errors
    unknown = run_comity(*command, "008", "--letter")
    assert FORMAT_HINT in unknown.errors
    assert FORMAT_HINT not in unknown.output


def test_lost_index_restore_and_audit_mode_make_answer_incomplete(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    start_project(shop, {"members": INDEXED}, build_entry("rxco", "members"))
    shop.node.comity("export", "--all")
    clock.day = 1
    backup = back_up_node(shop.node)
    write_people("late", "8", "9")
    shop.node.comity("export", "--all")
    clock.day = 2
    restore_node(shop.harness, shop.node, backup)
    report = look_up(shop, "late", "--letter", status=1)
    assert [period["reason"] for period in report["unknown_periods"]] == ["restore"]
    assert f"from {format_day(1)} to {format_day(2)}" in report["letter"]
    assert look_up(shop, "8", "--until", format_day())["is_complete"]

    clock.day = 3
    shop.node.comity("node", "restore", "--confirm")
    shop.node.comity("audit-mode", "start", "*/**")
    report = look_up(shop, "8", "--since", format_day(3), status=1)
    assert [period["reason"] for period in report["unknown_periods"]] == ["audit_mode"]

    (shop.node.home / "people.sqlite3").write_bytes(b"damaged" * 1_000)
    assert list_gaps(look_up(shop, "8", "--until", format_day(), status=1)) == [
        ("delivery", "unreadable", True)
    ]


def test_letter_has_no_internal_names_and_keeps_user_text(shop):
    entry = build_entry("rxco", "secret_feed", more='contact = "{0} [b] run `comity why x`"')
    start_project(shop, {"secret_feed": INDEXED, "secret_file": INDEXED}, entry)
    write_people("Zq1", "Zq2")
    shop.node.comity("export", "--all")
    shop.export(asset="exports/secret_file", to="secret_place.csv")
    letter = run_comity("why", "--subject", "Zq1", "--letter", "--home", shop.node.home).output
    assert len(look_up(shop, "Zq1")["recipients"]) == 2
    assert "{0} [b] run `comity why x`\n" in letter
    assert not re.search("(?i)zq|secret|exports|/|north", letter)


def test_role_of_steps_and_workers_cannot_list_transfers(shop):
    shop.start()
    with pytest.raises(NodeError) as refusal:
        fetch_transfers(NodeClient.from_directory(shop.node.home, "bridge"))
    assert refusal.value.code == "role_forbidden"


def test_notice_counts_only_until_the_next_delivery(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    people = [f"M{number}" for number in range(20)]
    write_ids(people, [])
    start_project(shop, {"members": 'keep = ["id"]\nsubject = "id"'}, build_erasure_entry("rxco", "members"))

    def find_told_time(person, *options):
        (recipient,) = look_up(shop, person, *options)["recipients"]
        return recipient["told_at"]

    shop.node.comity("export", "--all")
    clock.day = 1
    write_ids(people[1:], ["M0"])
    shop.node.comity("export", "--all")
    assert datetime.fromtimestamp(find_told_time("M0"), UTC).date().isoformat() == format_day(1)
    assert find_told_time("M1") is None
    clock.day = 2
    write_ids(people, [])
    shop.node.comity("export", "--all")
    assert find_told_time("M0", "--until", format_day()) is None


def test_guide_shows_real_output(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    people = [f"M{number}" for number in range(1001, 1021)]
    exports = {"eligibility": INDEXED, "activity": f'{PSEUDONYMIZED}\nsubject = "id"', "newsletter": PERSONAL}
    rxco = build_entry("rxco", "eligibility", more=f'contact = "privacy@rxco.example"\n{ERASURES}')
    write_ids(people, [])
    start_project(shop, exports, rxco + build_entry("fitco", "activity", "coaching"))
    for clock.day in range(3):
        if clock.day == 2:
            write_ids(people[1:], people[:1])
        write_people(*people[clock.day // 2 :])
        shop.node.comity("export", *(["--all"] if clock.day else ["--recipient", "rxco"]))
    shop.export(asset="exports/newsletter", to="newsletter.csv")

    for step in iter_page_steps(GUIDE.read_text()):
        output = run_comity(*shlex.split(step.command)[1:], "--home", shop.node.home, status=1).output
        for days, shown in enumerate(["2027-01-08", "2027-01-09", "2027-01-10"]):
            output = output.replace(format_day(days), shown.replace("-", "\0"))
        lines = tuple(filter(None, step.expected_lines))
        replace(step, expected_lines=lines).assert_output_matches(
            output.replace("\0", "-").replace(str(Path.cwd()), "/srv/feeds")
        )


def test_delivery_that_two_coalitions_record_counts_once(shop):
    shop.start(f'{VENDOR}\nsubject = "id"')
    policy = build_policy_toml({"*/exports/**": "released"})
    shop.harness.create_coalition("study", [shop.node, shop.harness.member(INSTITUTE)], policy)
    shop.export("--purpose", "study")
    for options in ([], ["--coalition", "study"]):
        assert list_found(look_up(shop, "8", *options)) == [("", "delivered", 1)]
