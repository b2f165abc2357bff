"""Runs five feeds to three vendors for 30 days, and compares the node's account with the files on the real servers."""

import io
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pandas as pd
import psycopg2
import pytest

from comity.node.client.recipient_client import fetch_attempts
from export_destinations import open_destination, set_variables
from postgresql_server import run_postgresql
from recipient_shop import PLAIN, PSEUDONYMIZED, publish, read_recipients, start_project
from shifted_clock import ShiftedClock
from study_coalitions import back_up_node, restore_node

pytestmark = pytest.mark.slow
FILTER = 'without_listed = { id = "lists/opt_outs" }'
FEEDS = {"rxco": ["members", "claims"], "fitco": ["steps", "visits"], "mailco": ["letters"]}
PURPOSES = {"rxco": "pharmacy", "fitco": "coaching", "mailco": "operations"}
SWAPPED = 3
OUTAGE = 6
MISSED = 9
BACKUP = 12
RESTORE = 15
RENEWAL = 19
LAST_CONTRACT_DAY = 24


def build_recipients(locations, database, last_day):
    lines = []
    for key, exports in FEEDS.items():
        lines += [f"[{key}]", f'name = "{key}"', f'purpose = "{PURPOSES[key]}"', f'to = "{locations[key]}"']
        lines += ['expect_every = "26h"', f"until = {last_day}" if key == "mailco" else ""]
        for export in exports:
            lines += [f"[[{key}.files]]", f'export = "exports/{export}"', f'name = "{export}_{{date}}.csv"']
            lines += [f'from = "{database}"', 'table = "people"']
            lines.append('lists = { "lists/opt_outs" = { table = "opt_outs", id = "id" } }')
    return "\n".join(lines)


def list_states(shop):
    return {(feed.recipient, feed.state) for feed in read_recipients(shop).feeds}


def send_all(shop, *options, status=0):
    return shop.node.comity("export", "--all", *options, status=status)["feeds"]


def test_node_reports_exactly_the_files_that_the_servers_have(shop, tmp_path, monkeypatch):
    with ExitStack() as stack:
        # Start the servers, and publish the recipients.
        url = stack.enter_context(run_postgresql("UTC")).replace("+psycopg2", "")
        connection = stack.enter_context(closing(psycopg2.connect(url)))
        connection.autocommit = True
        run_sql = connection.cursor().execute
        run_sql("create table people as select n as id, 'north' as region from generate_series(1, 40) n")
        run_sql("create table opt_outs (id integer)")
        bucket = stack.enter_context(open_destination("s3", tmp_path))
        server = stack.enter_context(open_destination("sftp", tmp_path))
        set_variables(stack.enter_context(pytest.MonkeyPatch.context()), bucket.variables)
        outbound = f"s3://outbound@127.0.0.1:{bucket.relay.port}"
        locations = {"rxco": server.base, "fitco": f"{outbound}/fit", "mailco": f"{outbound}/mail"}
        clock = ShiftedClock(monkeypatch)
        first_day = datetime.now(UTC).date()
        recipients = build_recipients(locations, url, first_day + timedelta(days=LAST_CONTRACT_DAY))
        exports = dict.fromkeys(["members", "letters"], f"{PLAIN}\n{FILTER}")
        exports |= dict.fromkeys(["claims", "steps", "visits"], f"{PSEUDONYMIZED}\n{FILTER}")
        start_project(shop, exports, recipients)

        # One more person opts out each day.
        for day in range(30):
            clock.day = day
            run_sql(f"insert into opt_outs values ({day + 1})")
            if day == SWAPPED:
                shop.export(asset="exports/members", to="s3://outbound/fit/members.csv", status=1)
                assert ("rxco", "failed") in list_states(shop)
            elif day == OUTAGE:
                known_hosts = Path.home() / ".ssh/known_hosts"
                moved = known_hosts.rename(tmp_path / "known_hosts")
                send_all(shop, status=1)
                assert list_states(shop) == {("rxco", "failed"), ("fitco", "ok"), ("mailco", "ok")}
                moved.rename(known_hosts)
            elif day == MISSED:
                continue
            elif day == MISSED + 1:
                assert {state for _, state in list_states(shop)} == {"overdue"}
            elif day == RESTORE:
                restore_node(shop.harness, shop.node, shop.node.home.with_name("backup"))
                shop.node.comity("node", "restore", "--confirm")
                assert {feed["status"] for feed in send_all(shop, status=1)} == {"failed"}
                publish(shop, recipients)
            elif day == RENEWAL:
                shop.node.stop()
                shop.node.comity("key", "renew")
                shop.harness.start(shop.node)
            send_all(shop, "--missing")
            if day == BACKUP:
                back_up_node(shop.node)
        assert list_states(shop) == {("rxco", "ok"), ("fitco", "ok"), ("mailco", "stopped")}

        files = {f"{server.base}/{name}": data for name, data in server.read_all().items()}
        files |= {f"{outbound}/{name}": data for name, data in bucket.read_all().items()}
    tables = {name: pd.read_csv(io.BytesIO(data)) for name, data in files.items() if "vendor.csv" not in name}

    # Each file is in its own recipient's location, and lacks everyone who had opted out by its day.
    expected = {}
    lost = set()
    for key, names in FEEDS.items():
        for day in set(range(LAST_CONTRACT_DAY + 1 if key == "mailco" else 30)) - {MISSED}:
            for name in names:
                destination = f"{locations[key]}/{name}_{first_day + timedelta(days=day)}.csv"
                expected[destination] = 39 - day
                if BACKUP < day < RESTORE:
                    lost.add(destination)
    assert {name: len(table) for name, table in tables.items()} == expected
    claims, steps = (
        set(pd.concat(table for name, table in tables.items() if export in name)["id"])
        for export in ("/claims_", "/steps_")
    )
    assert claims.isdisjoint(steps)

    # The node knows every delivery, apart from those of the period that it shows as unknown.
    attempts = [each for name in exports for each in fetch_attempts(shop.node.bridge, f"exports/{name}")]
    delivered = [(each.destination, each.rows) for each in attempts if each.status != "failed"]
    assert sorted(delivered) == sorted(pair for pair in expected.items() if pair[0] not in lost)
    (unknown,) = read_recipients(shop).unknown_periods
    assert round((unknown.end - unknown.start) / 86_400) == RESTORE - BACKUP
