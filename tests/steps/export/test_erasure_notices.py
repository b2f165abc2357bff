"""Tests that an erasure notice lists exactly the erased people whom its recipient received, against a real node."""

import hashlib
import json
import shlex
import zipfile
from dataclasses import replace
from pathlib import Path

import duckdb
import pandas as pd
import pytest

from comity.node.client import NodeError
from comity.node.client.erasure_schemas import NoticeFileRequest, NoticeTarget
from comity.node.client.recipient_client import check_notice, confirm_notice
from comity.steps.export import delivery
from comity.steps.export.erasure_notice import ErasureList
from comity.steps.lifecycle.errors import StepRefused
from comity.steps.storage.interfaces import FileError
from command_line import run_comity
from erasure_shop import build_erasure_entry, list_problems, send, write_ids
from export_shop import read_sent_rows
from openpgp_keys import open_keyring
from recipient_shop import PLAIN, PSEUDONYMIZED, publish, read_recipients, start_project, write_policy

pytestmark = pytest.mark.slow
SUBJECT = 'subject = "id"'
CLEAR = f"{PLAIN}\n{SUBJECT}"
HASHED = f"{PSEUDONYMIZED}\n{SUBJECT}"
PEOPLE = [f"M{number:03}" for number in range(40)]
OUT = Path("out/rxco")


def start(shop, settings=CLEAR, entry="", people=PEOPLE):
    """Deliver the first file, and return the ID that the recipient has for each person."""
    write_ids(people, [])
    start_project(shop, {"members": settings}, entry or build_erasure_entry("rxco", "members"))
    assert send(shop, 1) == {"exports/members": "delivered"}
    first = OUT / "members_2030-01-01.csv"
    return dict(zip(people, read_sent_rows(first).get("id", people), strict=True)) if first.exists() else {}


def read_notice(day):
    path = OUT / f"erase_2030-01-{day:02}.csv"
    return read_sent_rows(path) if path.exists() else None


def apply_advice(shop, problem, *options):
    shop.node.comity(*shlex.split(problem["command"])[1:], *options)


@pytest.mark.parametrize("settings", [CLEAR, HASHED], ids=["clear", "pseudonymized"])
def test_notice_lists_received_people_once_as_the_recipient_knows_them(shop, settings):
    known = start(shop, settings)
    write_ids(PEOPLE[3:], ["m002", "M999", " M000"])
    assert send(shop, 2) == {"exports/members": "delivered", "erasures": "delivered"}
    assert read_notice(2) == {"id": sorted([known["M000"], known["M002"]])}
    assert list_problems(shop) == {}
    assert send(shop, 3) == {"exports/members": "delivered"}

    # Someone who rejoins and is erased again needs a second notice.
    write_ids(PEOPLE[2:], ["M000"])
    send(shop, 4)
    write_ids(PEOPLE[3:], ["M000", "M002"])
    send(shop, 5)
    assert [read_notice(day) for day in (3, 4, 5)] == [None, None, {"id": [known["M002"]]}]


def test_failed_notice_is_repeated_and_a_possibly_received_person_is_never_listed(shop, monkeypatch):
    start(shop)
    upload_file = delivery.upload_file

    def fail_on_notice(file, digest, destination, *arguments, **options):
        if "erase_" in destination.path:
            raise FileError("The disk is full.")
        return upload_file(file, digest, destination, *arguments, **options)

    write_ids([*PEOPLE[1:], "M900"], ["M000"])
    with monkeypatch.context() as patch:
        patch.setattr(delivery, "upload_file", fail_on_notice)
        assert set(send(shop, 2, status=1).values()) == {"failed"}
    assert list(list_problems(shop)) == ["rxco (notice)"]

    write_ids(PEOPLE[1:], ["M000", "M900"])
    send(shop, 3)
    assert read_notice(3) == {"id": ["M000"]}
    apply_advice(shop, list_problems(shop).pop("rxco (by hand)"))
    send(shop, 4)
    assert (list_problems(shop), read_notice(4)) == ({}, None)


def test_large_notice_waits_for_a_confirmation_while_the_feed_continues(shop):
    start(shop)
    write_ids(PEOPLE[5:], PEOPLE[:5])
    assert send(shop, 2, status=75) == {"exports/members": "delivered", "erasures": "waiting"}
    skipped, notice = shop.node.comity(
        "export", "--all", "--missing", "--yes", "--date", "2030-01-02", status=75
    )["feeds"]
    assert (skipped["status"], notice["status"]) == ("skipped", "waiting")
    assert "--confirm-erasures 5" in notice["error"]["message"]
    shop.node.comity("export", "--recipient", "rxco", "--confirm-erasures", 4, status=75)
    assert not list(OUT.glob("erase_*"))
    apply_advice(shop, list_problems(shop)["rxco (notice)"], "--yes", "--date", "2030-01-03")
    assert (read_notice(3), list_problems(shop)) == ({"id": PEOPLE[:5]}, {})


@pytest.mark.parametrize(
    "change", ["no ID", "masked", "mixed case", "new key", "now clear", "ended", "no index"]
)
def test_someone_has_to_tell_a_recipient_that_no_notice_can_reach(shop, change, caplog):
    settings = {
        "no ID": f'keep = ["region"]\nwithhold = ["id"]\n{SUBJECT}',
        "masked": f'{CLEAR}\nmask = ["id"]',
        "no index": PLAIN,
    }
    people = ["Mx00", *PEOPLE[1:]] if change == "mixed case" else PEOPLE
    start(shop, settings.get(change, HASHED), people=people)
    write_ids(people[1:], [people[0].upper()])
    entry = build_erasure_entry("rxco", "members")
    if change == "new key":
        entry = entry.replace("pharmacy", "coaching")
        publish(shop, entry, "--accept-loss")
        message = shop.node.comity("export", "--all", status=1)["feeds"][0]["error"]["message"]
        publish(shop, entry + message.split("`")[1], "--accept-loss")
    elif change == "now clear":
        write_policy({"members": CLEAR})
        publish(shop, entry, "--accept-loss")
    elif change == "ended":
        publish(shop, build_erasure_entry("rxco", "members", more="until = 2020-01-01"))

    result = run_comity("export", "--all", "--yes", "--date", "2030-01-02", "--home", shop.node.home)
    assert ("--told-by-hand" in result.errors + caplog.text) == (change != "no index")
    assert not list(OUT.glob("erase_*"))
    ((about, problem),) = list_problems(shop).items()
    assert about == ("rxco (unsearched)" if change == "no index" else "rxco (by hand)")
    apply_advice(shop, problem)
    send(shop, 3)
    assert list_problems(shop) == {}


def look_up(shop, person):
    report = shop.node.comity("why", "--subject", person, "--letter")
    (recipient,) = report["recipients"]
    return recipient, report["letter"]


def test_notice_never_lists_an_id_that_was_only_sent_in_another_case(shop):
    start(shop, people=[*PEOPLE, "003AbZaB", "003AbYaB", "003AbYab"])
    write_ids([*PEOPLE, "003AbZaB", "003AbYaB"], ["003AbZab", "003AbYab"])
    send(shop, 2)
    assert read_notice(2) == {"id": ["003AbYab"]}
    never_sent, letter = look_up(shop, "003AbZab")
    assert (never_sent["is_other_spelling"], never_sent["told_at"]) == (True, None)
    assert "We sent" not in letter
    for twin in ("003AbZaB", "003AbYaB"):
        recipient, _ = look_up(shop, twin)
        assert (recipient["is_other_spelling"], recipient["told_at"]) == (False, None)

    # The twins stay in the feed, which doesn't bring the warning back. One of them can still be erased.
    apply_advice(shop, list_problems(shop)["rxco (by hand)"])
    assert look_up(shop, "003AbZab")[0]["told_by_hand_at"]
    send(shop, 3)
    assert (list_problems(shop), read_notice(3)) == ({}, None)
    write_ids([*PEOPLE, "003AbZaB"], ["003AbYaB"])
    send(shop, 4)
    assert read_notice(4) == {"id": ["003AbYaB"]}


def test_notice_has_only_strings_that_the_recipient_received(shop):
    exact = ["Bob@Example.org", "straße@example.org", "{0A1B2C3D-0000-4000-8000-00000000ABCD}"]
    people = [*exact, "Ann@Example.org", "N17 (old)", "4711.0", *PEOPLE]
    start(shop, f'keep = ["region"]\nkeep_personal = ["id"]\n{SUBJECT}', people=people)
    write_ids(PEOPLE, [*exact, "ann@example.org", "N17", "4711"])
    send(shop, 2)
    assert read_notice(2) == {"id": exact}
    assert list(list_problems(shop)) == ["rxco (by hand)"]
    assert look_up(shop, "straße@example.org")[0]["told_at"]
    assert not any(look_up(shop, person)[0]["told_at"] for person in ("ann@example.org", "N17", "4711"))


def test_pseudonym_of_a_mixed_case_id_is_reproduced_from_its_exact_spelling(shop):
    known = start(shop, HASHED, people=["Mx00", *PEOPLE])
    write_ids(PEOPLE, ["Mx00"])
    send(shop, 2)
    assert read_notice(2) == {"id": [known["Mx00"]]}


@pytest.mark.parametrize(("kind", "cell"), [("int64", "4700"), ("float64", "4700.00")])
def test_numeric_id_is_formatted_as_in_the_feed(shop, kind, cell):
    entry = build_erasure_entry("rxco", "members").replace("customers.csv", "customers.parquet")
    table = pd.DataFrame({"id": range(4700, 4720), "region": "north"}).astype({"id": kind})
    table.to_parquet("customers.parquet")
    write_ids([], [])
    start_project(shop, {"members": CLEAR}, entry + "layout = { decimal_places = 2 }")
    send(shop, 1)
    table[1:].to_parquet("customers.parquet", index=False)
    write_ids([], ["4700"])
    send(shop, 2)
    for name in ("members_2030-01-01.csv", "erase_2030-01-02.csv"):
        assert (OUT / name).read_text().splitlines()[1].split(",")[0] == cell


@pytest.mark.parametrize("failure", ["waiting", "no source"])
def test_person_who_leaves_the_list_before_a_notice_is_still_owed(shop, failure):
    start(shop)
    write_ids(PEOPLE[5:], PEOPLE[:5])
    if failure == "no source":
        Path("customers.csv").unlink()
    send(shop, 2, status=75 if failure == "waiting" else 1)
    write_ids(PEOPLE[6:], PEOPLE[5:6])
    send(shop, 3)
    assert read_notice(3) == {"id": PEOPLE[5:6]}
    write_ids(PEOPLE[6:], [])
    send(shop, 4)
    apply_advice(shop, list_problems(shop)["rxco (by hand)"])
    send(shop, 5)
    assert list_problems(shop) == {}
    told = [look_up(shop, person)[0] for person in PEOPLE[4:6]]
    assert [(bool(each["told_at"]), bool(each["told_by_hand_at"])) for each in told] == [
        (False, True),
        (True, False),
    ]


def test_entries_in_another_format_are_reported_while_the_delivery_continues(shop):
    start(shop)
    for day, entry in enumerate(["M-001", "M001 (deceased)", "1", ""], 2):
        write_ids(PEOPLE[2:], ["M000", "M999", entry])
        assert send(shop, day)["exports/members"] == "delivered"
        assert list(list_problems(shop)) == ["rxco (format)"]
    problem = list_problems(shop)["rxco (format)"]
    write_ids(PEOPLE[2:], ["M000", "M999", "M001"])
    apply_advice(shop, problem, "--yes", "--date", "2030-01-06")
    assert (read_notice(6), list_problems(shop)) == ({"id": ["M001"]}, {})

    write_ids(PEOPLE[2:], ["GUEST-1"])
    send(shop, 7)
    apply_advice(shop, list_problems(shop)["rxco (format)"], "--told-by-hand")
    send(shop, 8)
    assert list_problems(shop) == {}


def test_erased_person_who_is_still_sent_does_not_count_as_told(shop):
    start(shop)
    write_ids(PEOPLE, ["M000"])
    send(shop, 2)
    ((about, problem),) = list_problems(shop).items()
    recipient, _ = look_up(shop, "M000")
    assert (about, recipient["is_still_sent"], recipient["told_at"]) == ("rxco (still sent)", True, None)

    write_ids(PEOPLE[1:], ["M000"])
    apply_advice(shop, problem, "--yes", "--date", "2030-01-03")
    recipient, _ = look_up(shop, "M000")
    assert (list_problems(shop), recipient["is_still_sent"], bool(recipient["told_at"])) == ({}, False, True)


def test_notice_with_a_fixed_name_repeats_the_people_of_the_file_that_it_replaces(shop):
    entry = build_erasure_entry("rxco", "members").replace("erase_{date}.csv", "erase.parquet")
    people = ["Ann@example.org", "bob@example.org", *(f"{number}@example.org" for number in range(30))]
    start(shop, f'keep = ["region"]\nkeep_personal = ["id"]\n{SUBJECT}', entry, people)
    for day, erased in ((2, ["Ann@example.org"]), (3, ["Ann@example.org", "bob@example.org"])):
        write_ids(people[2:], erased)
        send(shop, day)
    assert pd.read_parquet(OUT / "erase.parquet").to_dict("list") == {"id": people[:2]}


@pytest.mark.parametrize("remedy", ["next day", "put back", "rename"])
def test_notice_never_replaces_one_whose_people_it_cannot_repeat(shop, remedy):
    entry = build_erasure_entry("rxco", "members")
    start(shop, entry=entry)
    write_ids(PEOPLE[1:], ["M000"])
    send(shop, 2)
    write_ids(PEOPLE[2:], ["M001"])
    assert send(shop, 2, status=75) == {"exports/members": "delivered", "erasures": "waiting"}
    assert (read_notice(2), list(list_problems(shop))) == ({"id": ["M000"]}, ["rxco (notice)"])
    assert [bool(look_up(shop, each)[0]["told_at"]) for each in PEOPLE[:2]] == [True, False]

    if remedy == "next day":
        send(shop, 3)
        assert read_notice(3) == {"id": ["M001"]}
    elif remedy == "put back":
        write_ids(PEOPLE[2:], ["m000", "M001"])
        send(shop, 2)
        assert read_notice(2) == {"id": PEOPLE[:2]}
    else:
        publish(shop, entry.replace("erase_{date}", "erase_{timestamp}"), "--accept-loss")
        send(shop, 2)
        assert [read_sent_rows(each)["id"] for each in sorted(OUT.glob("erase_*"))] == [["M001"], ["M000"]]
    assert list_problems(shop) == {}


def test_notice_with_a_fixed_name_may_omit_a_person_who_has_rejoined(shop):
    start(shop, entry=build_erasure_entry("rxco", "members").replace("erase_{date}", "erase"))
    for day, erased in enumerate(["M000", "M001"], 2):
        write_ids([each for each in PEOPLE if each != erased], [erased])
        send(shop, day)
        assert read_sent_rows(OUT / "erase.csv") == {"id": [erased]}


@pytest.mark.parametrize("erased", [[], ["M001"]])
def test_zip_file_never_replaces_one_whose_notice_it_cannot_repeat(shop, erased):
    start(shop, entry=build_erasure_entry("rxco", "members", more='zip = "{date}.zip"'))
    write_ids(PEOPLE[1:], ["M000"])
    send(shop, 2)
    sent = (OUT / "2030-01-02.zip").read_bytes()
    write_ids(PEOPLE[2:], erased)
    assert set(send(shop, 2, status=1).values()) == {"failed"}
    assert (OUT / "2030-01-02.zip").read_bytes() == sent
    write_ids(PEOPLE[2:], ["M000", *erased])
    assert set(send(shop, 2).values()) == {"delivered"}


def test_notice_has_its_feeds_layout_and_is_packed_encrypted_and_in_the_manifest(shop):
    with open_keyring() as keyring:
        key = keyring.create_key()
        Path("vendor.asc").write_bytes(keyring.export(key))
        more = 'zip = "{date}.zip.pgp"\nmanifest = "{date}.sha256"\nencrypt_to = "../vendor.asc"'
        columns = '["region", { column = "id", name = "NO" }]'
        layout = f'layout = {{ quoting = "none", line_ending = "crlf", columns = {columns} }}'
        start(shop, entry=build_erasure_entry("rxco", "members", more=more) + layout)
        write_ids(PEOPLE[1:], PEOPLE[:1])
        send(shop, 2)
        sent = (OUT / "2030-01-02.zip.pgp").read_bytes()
        Path("plain.zip").write_bytes(keyring.decrypt(OUT / "2030-01-02.zip.pgp"))
    with zipfile.ZipFile("plain.zip") as archive:
        assert archive.read("erase_2030-01-02.csv") == b"NO\r\nM000\r\n"
    *_, comment, checksum = (OUT / "2030-01-02.sha256").read_text().splitlines()
    facts = json.loads(comment.removeprefix("# "))
    assert (facts["rows"], facts["columns"], len(facts["record"])) == (1, ["NO"], 64)
    assert checksum.split()[0] == hashlib.sha256(sent).hexdigest()


def test_files_with_several_kinds_of_id_need_the_columns_of_the_list(shop):
    write_ids(PEOPLE, [])
    Path("staff.csv").write_text("badge\nM900\n")
    staff = '[[rxco.files]]\nexport = "exports/staff"\nfrom = "staff.csv"\nname = "staff.csv"\n'
    entry = build_erasure_entry("rxco", "members") + staff
    start_project(shop, {"members": CLEAR, "staff": 'keep = ["badge"]\nsubject = "badge"'}, entry)
    message = shop.node.comity("export", "--all", status=1)["feeds"][-1]["error"]["message"]
    assert not list(OUT.iterdir())

    columns = message.split("`")[1].replace(', "exports/staff" = "badge"', "")
    publish(shop, entry.replace("erasures = { ", f"erasures = {{ {columns}, "), "--accept-loss")
    send(shop, 1)
    write_ids(PEOPLE[1:], ["M000", "M900"])
    send(shop, 2)
    assert read_notice(2) == {"id": ["M000"]}


def test_change_to_the_list_is_confirmed_at_publishing_and_an_unreadable_list_stops_the_delivery(shop):
    start(shop)
    with duckdb.connect("crm.duckdb") as database:
        database.execute("create table erased as select 'M001' as person, 'asked by phone' as reason")
    source = 'from = "crm.duckdb", table = "erased"'
    entry = build_erasure_entry("rxco", "members").replace('file = "erasures.csv"', source)
    publish(shop, entry, status=2)
    assert send(shop, 2, status=1) == {"exports/members": "failed"}
    publish(shop, entry, "--accept-loss")
    write_ids(PEOPLE[2:], [])
    send(shop, 2)
    assert read_notice(2) == {"id": ["M001"]}

    Path("crm.duckdb").unlink()
    assert send(shop, 3, status=1) == {"exports/members": "failed", "erasures": "failed"}
    assert not list(OUT.glob("*01-03*"))
    assert "1 of 1 " in run_comity("export", "--all", "--home", shop.node.home, status=1).errors


def test_node_refuses_a_notice_that_it_did_not_plan_or_that_goes_elsewhere(shop, monkeypatch):
    write_ids(PEOPLE, [])
    entries = build_erasure_entry("rxco", "members") + build_erasure_entry("fitco", "members", "coaching")
    start_project(shop, {"members": CLEAR}, entries)
    send(shop, 1)
    write_ids(PEOPLE[1:], PEOPLE[:1])
    codes = []
    requests = []

    def record_refusal(function, *arguments):
        with pytest.raises(NodeError) as caught:
            function(*arguments)
        codes.append(caught.value.code)

    def check_variants(client, request: NoticeFileRequest):
        if not codes:
            record_refusal(check_notice, client, replace(request, rows=2))
            record_refusal(check_notice, client, replace(request, number=9))
            record_refusal(confirm_notice, client, request)
        requests.append(request)
        return check_notice(client, request)

    monkeypatch.setattr(delivery, "check_notice", check_variants)
    feeds = shop.node.comity("export", "--recipient", "rxco")["feeds"]
    # A delivered file can't carry a later notice.
    record_refusal(check_notice, shop.node.bridge, requests[-1])
    assert codes == ["form_invalid"] * 4

    other, own = (each.entry for each in read_recipients(shop).recipients)
    version = feeds[0]["version"]["record"]
    for entry, directory in ((own, other.to), (other, other.to), (own, f"{own.to}../")):
        with pytest.raises(StepRefused) as refusal:
            ErasureList(shop.node.bridge, entry, entry.erasures).report(
                NoticeTarget([version], f"{directory}x.csv")
            )
        assert list(refusal.value.codes) == ["destination_not_allowed"]
