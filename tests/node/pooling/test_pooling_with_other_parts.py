"""Pooled queries with a site's own rules, lists, sealing, other coalitions, outages, a restore and the report."""

import os
import signal
from pathlib import Path

import pandas as pd
import pytest

import comity
import command_line
from comity.node.client import NodeError, pool_client
from comity.protocol.serialization.body_decoding import decode_body
from pooling import TOTAL, WARDS, asked, offer, officer, roots, study, terms, visits
from scripted import files, make
from studies import EAST, INSTITUTE, NORTH, REFUSED, SOUTH, backup, eventually, on, policy, restore, studies

pytestmark = pytest.mark.slow
WAITS = 75
PATIENTS = TOTAL.format("visits")


def patients(asker, sql=PATIENTS, *options):
    (row,) = asker.comity("pool", sql, "--wait", 30, *options)["rows"]
    return row["patients_low"], row["patients_high"]


def withdraw(site, folder, count):
    table = pd.DataFrame({"patient_id": [f"zq-east-{number}" for number in range(count)]})
    make(comity.Asset("withdrawals", subject="patient_id"), table, home=site.home, store=folder)


def test_the_rules_and_lists_of_a_site_hold(tmp_path):
    lines = 'drop = ["patient_id", "age"]\nwithout_listed = { patient_id = { list = "withdrawals", within_days = 0 } }'
    at_home = policy({"*/visits": f"health\n{lines}", "*/withdrawals": "internal"})
    with studies() as here:
        institute, north, _ = study(here, terms("visits"), at_home)
        withdraw(north, tmp_path, 10)
        file = offer(north, institute, "visits", visits(east=60), "--without", "age")
        assert "age" in north.says("offer", file, "--as", "visits", status=1)
        first = institute.comity("pool", PATIENTS)
        assert first["rows"][0]["patients"] == 50

        withdraw(north, tmp_path, 20)

        def is_out_of_date():
            try:
                pool_client.get_aggregates(institute.reader(), first["version"])
            except NodeError as exc:
                return "out_of_date" in exc.code

        eventually(is_out_of_date)
        assert patients(institute) == (40, 40)

        # Without a period, too, an answer that was approved before a withdrawal stays.
        here.change("home", [north], at_home.replace(", within_days = 0", ""))
        offer(north, institute, "visits", file, "--without", "age", "--approval", "officer")
        institute.comity("pool", PATIENTS, status=WAITS)
        north.comity(
            "release",
            "approve",
            asked(north, "visits")["answer_asset"],
            "--to",
            INSTITUTE,
            "--yes",
            *officer(north),
        )
        withdraw(north, tmp_path, 30)
        assert institute.comity("pool", PATIENTS, status=WAITS)["sites"] == {NORTH: "waits"}

        numbered = tmp_path / "numbered.csv"
        for listed, width, status in ((11, 6, 1), ("000011", 1, 1), ("000011", 6, 0)):
            ids = pd.DataFrame({"patient_id": [listed]})
            make(comity.Asset("withdrawals", subject="patient_id"), ids, home=north.home, store=tmp_path)
            visits(east=10).assign(patient_id=[f"{n:0{width}}" for n in range(20)]).to_csv(numbered)
            told = north.says("offer", numbered, "--as", "visits", "--without", "age", status=status)
            assert ("a different number of leading zeros" if status else "19 individuals") in told

        here.change("home", [north], at_home, on("visits", REFUSED))
        told = institute.says("pool", PATIENTS, status=WAITS)
        assert (f"{NORTH} has declined" in told, "not_wanted" in told) == (True, False)


def test_a_sealed_asset_is_offered_and_its_figures_stay_sealed(tmp_path):
    with studies() as here:
        at_home = 'sealed = ["health"]\n' + policy(
            {"*/secret_stays": 'health\nwithout_listed = { patient_id = "withdrawals" }', "*/**": "internal"}
        )
        institute, north, _ = study(here, 'sealed = ["answers", "pooled"]\n' + terms("visits"), at_home)
        for member in (institute, north):
            backup(member)
        withdraw(north, tmp_path, 1)
        make("secret_stays", visits(cardiology=40, oncology=3, urology=3), home=north.home, store=tmp_path)
        offer(north, institute, "visits", tmp_path / "secret_stays.parquet")
        result = institute.comity("pool", WARDS.format("visits"), "--proof", tmp_path / "proof")
        assert [(row["ward"], row["patients"]) for row in result["rows"]] == [("cardiology", 40)]
        command_line.comity("verify", tmp_path / "proof", "--roots", roots(institute))
        assert "cardiology" in north.says("offer", "--show", result["question"])
        assert (
            pool_client.get_aggregates(institute.reader(), result["version"]).rows[0][0].text == "cardiology"
        )
        stored = files(north.home) | files(institute.home)
        assert [name for name, data in stored.items() if b"ology" in data] == []
        assert [name for name, data in files(institute.home).items() if b"secret_stays" in data] == []

        make("secret_stays", visits(east=51), home=north.home, store=tmp_path)
        assert patients(institute, WARDS.format("visits")) == (50, 50)
        withdraw(north, tmp_path, 11)
        assert patients(institute, WARDS.format("visits")) == (40, 40)
        north.comity("invalidate", "secret_stays")
        institute.comity("pool", WARDS.format("visits"), status=WAITS)


def test_a_table_one_of_a_sealed_cut_keeps_to_lists_in_two_studies_and_after_a_restart(tmp_path):
    def figures(asker, *options):
        result = asker.comity("pool", "--describe", "visits", "--wait", 30, *options)
        assert result["cuts"][NORTH] is not None
        return {(row["column"], row["level"], row["statistic"]): row["value"] for row in result["rows"]}

    def persons(asker, *options):
        (count,) = (value for key, value in figures(asker, *options).items() if key[2] == "persons")
        return count

    with studies() as here:
        at_home = 'sealed = ["health"]\n' + policy(
            {"*/stays": 'health\nwithout_listed = { patient_id = "withdrawals" }', "*/**": "internal"}
        )
        sealed_terms = 'sealed = ["answers", "pooled"]\n' + terms("visits")
        institute, north, _ = study(here, sealed_terms, at_home)
        east = here.member(EAST)
        here.found("trial", [east, north], sealed_terms)
        for member in (institute, north, east):
            backup(member)
        withdraw(north, tmp_path, 1)
        make("stays", visits(east=41, cardiology=30), home=north.home, store=tmp_path)
        for asker, coalition in ((institute, "study"), (east, "trial")):
            offer(north, asker, "visits", tmp_path / "stays.parquet", "--cut", "--coalition", coalition)
        assert persons(institute, "--proof", tmp_path / "proof") == 70
        command_line.comity("verify", tmp_path / "proof", "--roots", roots(institute))

        # New rows wait in both studies, and withdrawals count at once.
        make("stays", visits(east=41, cardiology=30, oncology=20), home=north.home, store=tmp_path)
        north.stop()
        here.start(north)
        here.until_all(north, "trial")
        assert persons(east) == 70
        withdraw(north, tmp_path, 11)
        assert persons(institute) == 60
        assert "oncology" not in str(figures(east))
        stored = files(north.home) | files(institute.home) | files(east.home)
        assert [name for name, data in stored.items() if b"ology" in data] == []


def test_two_studies_share_a_memory_and_learn_nothing_of_each_other():
    with studies() as here:
        institute, north, _ = study(here, terms("visits"))
        east = here.member(EAST)
        here.found("trial", [east, north], terms("visits"))
        file = offer(north, institute, "visits", visits(east=40, icu=1), "--coalition", "study")
        assert "--coalition" in north.says("offer", file, "--as", "visits", status=2)
        offer(north, east, "visits", file, "--coalition", "trial")
        assert patients(institute) == (41, 41)
        assert east.records("trial", "intent", "vote", "question") == []
        assert patients(east, f"{PATIENTS} WHERE ward = 'east'") == (37, 41)


def runners_of(site):
    for process in Path("/proc").glob("[0-9]*"):
        try:
            line = (process / "cmdline").read_text()
        except (OSError, ValueError):
            continue
        if "comity.steps.pooling.runner" in line and str(site.home) in line:
            yield int(process.name)


def test_outages_a_kill_a_restore_new_terms_and_the_report(tmp_path):
    with studies() as here:
        members = institute, north, south, east = [
            here.member(name) for name in (INSTITUTE, NORTH, SOUTH, EAST)
        ]
        here.found("study", members, terms("visits"))
        offer(north, institute, "visits", visits(east=42, icu=1))
        offer(south, institute, "visits", visits(east=20))
        saved = backup(north)
        south.stop()
        assert institute.comity("pool", PATIENTS, status=WAITS)["sites"] == {
            NORTH: "answered",
            SOUTH: "offline",
        }
        east.stop()
        eventually(lambda: "no quorum" in institute.says("pool", PATIENTS, status=WAITS))
        here.start(east)
        here.start(south)
        eventually(
            lambda: [question["state"] for question in south.comity("offer")["questions"]] == ["ready"]
        )
        assert patients(institute) == (63, 63)

        (runner,) = runners_of(north)
        os.kill(runner, signal.SIGKILL)
        in_east = f"{PATIENTS} WHERE ward = 'east'", "--sites", NORTH
        assert patients(institute, *in_east) == (39, 43)

        assert "no loss" in north.says("offer", "--accept-loss", "visits", "--yes", status=1)
        restore(here, north, saved)
        here.until_all(north, "study")
        assert patients(institute, *in_east) == (40, 45)
        assert "--accept-loss" in north.says("offer")
        assert "could learn their values" in north.says("offer", "--accept-loss", "visits", status=2)
        north.comity("offer", "--accept-loss", "visits", "--yes")
        assert patients(institute, *in_east) == (39, 43)
        offer(north, institute, "visits", visits(east=43, icu=1))
        assert patients(institute, PATIENTS, "--sites", NORTH) != (44, 44)
        assert f"{NORTH} lost its history of earlier responses, and accepted the risk" in institute.says(
            "pool", "--tables"
        )
        assert [decode_body(record).forgets for record in institute.records("study", "offer")].count(
            True
        ) == 1

        here.change("study", members, terms("visits", more="zeros = true\n"))
        eventually(lambda: "has changed since the" in institute.says("pool", PATIENTS, status=None))
        north.comity("audit", "--coalition", "study", "--out", tmp_path / "restored", status=None)
        assert "memory loss accepted" in (tmp_path / "restored/report.html").read_text()
        for member in (institute, south):
            member.comity("audit", "--out", tmp_path / member.name)
            command_line.comity("verify", tmp_path / member.name)
