"""Simulates daily feeds to ten recipients, and compares each person's answer and the notices with the delivered files.

By default, the events happen within a week. To spread them over a full year, set `COMITY_FEED_DAYS=365`, and pass
`-o faulthandler_timeout=0` to pytest.
"""

import os
import random
import string
import time
from dataclasses import dataclass, field
from pathlib import Path

import pandas as pd
import pytest

import recipient_shop
from comity.node.clock import DAY_S
from erasure_shop import ERASURES, list_problems
from export_shop import read_sent_rows
from recipient_shop import PLAIN, PSEUDONYMIZED, build_entry, publish, start_project
from shifted_clock import ShiftedClock
from study_coalitions import back_up_node, restore_node

DAYS = int(os.environ.get("COMITY_FEED_DAYS", "7"))
pytestmark = pytest.mark.slow
RENEWAL = DAYS // 6
BACKUP = DAYS // 3
RESTORE = BACKUP + 2 + DAYS // 30
LOST_DAYS = range(BACKUP + 1, RESTORE)
RECIPIENTS = [f"vendor{letter}" for letter in "abcdefghij"]
PSEUDONYMIZED_RECIPIENTS = RECIPIENTS[5:]
FILTER = 'without_listed = { id = "lists/opt_outs" }'
LISTS = 'lists = { "lists/opt_outs" = { file = "opt_outs.csv", id = "person" } }\n'
FIRST_MEMBERS = 300
SAMPLE_SIZE = 200


@dataclass
class Population:
    """The people in the sources. Each has a unique `region`, by which a search can find a pseudonymized row."""

    generator: random.Random
    regions: dict[str, str] = field(default_factory=dict)
    members: dict[str, list[str]] = field(default_factory=dict)
    opted_out: list[str] = field(default_factory=list)
    erased_on: dict[str, int] = field(default_factory=dict)

    def add_member(self):
        person = f"M{len(self.regions):05}"
        self.regions[person] = "".join(self.generator.choices(string.ascii_lowercase, k=12))
        self.members[person] = self.generator.sample(RECIPIENTS, 5)
        return person

    def pass_day(self, day):
        choose = self.generator.choice
        joined = [self.add_member() for _ in range(8)]
        for _ in range(3):
            del self.members[choose(list(self.members))]
        self.opted_out.append(choose(list(self.members)))
        # Erase someone who was never sent, two current members, and anyone, who may have left long ago.
        for person in (joined[0], *self.generator.sample(list(self.members), 2), choose(list(self.regions))):
            self.erased_on.setdefault(person, day)
            self.members.pop(person, None)
        # Someone changes vendors.
        self.members[choose(list(self.members))] = self.generator.sample(RECIPIENTS, 5)

    def write_sources(self):
        for key in RECIPIENTS:
            people = [person for person, own in self.members.items() if key in own]
            regions = [self.regions[person] for person in people]
            pd.DataFrame({"id": people, "region": regions}).to_csv(f"{key}.csv", index=False)
        pd.DataFrame({"person": self.opted_out}).to_csv("opt_outs.csv", index=False)
        pd.DataFrame({"person": list(self.erased_on)}).to_csv("erasures.csv", index=False)


@dataclass
class Mailbox:
    """What one recipient has got, by day: its ID for each person in the feed, and the IDs in the notice."""

    feeds: dict[int, dict[str, str]] = field(default_factory=dict)
    notices: dict[int, list[str]] = field(default_factory=dict)

    def collect(self, key, day, population):
        people = {region: person for person, region in population.regions.items()}
        for path in list(Path("out", key).iterdir()):
            rows = read_sent_rows(path)
            if path.name.startswith("erase_"):
                assert list(rows) == ["id"]
                self.notices[day] = rows["id"]
            else:
                self.feeds[day] = dict(zip(map(people.get, rows["region"]), rows["id"], strict=True))
            path.unlink()

    def require_exact_notices(self, population):
        received = {}
        told = set()
        at_backup = None
        for day in range(DAYS):
            if day == RESTORE:
                received, told = at_backup
            erased = {person for person, since in population.erased_on.items() if since <= day}
            due = (erased & received.keys()) - told
            assert self.notices.get(day) == (sorted(received[person] for person in due) or None), day
            told |= due
            received |= self.feeds[day]
            if day == BACKUP:
                at_backup = (dict(received), set(told))

    def search(self, person):
        """Return the first and last day, the number of deliveries, and the day of the notice that the node knows."""
        days = [day for day, feed in self.feeds.items() if person in feed and day not in LOST_DAYS]
        if not days:
            return None
        own_id = self.feeds[days[0]][person]
        told = [day for day, ids in self.notices.items() if own_id in ids and day not in LOST_DAYS]
        return days[0], days[-1], len(days), min(told, default=None)


def run_feeds(shop, population, clock):
    exports = {
        key: f"{PSEUDONYMIZED if key in PSEUDONYMIZED_RECIPIENTS else PLAIN}\n{FILTER}" for key in RECIPIENTS
    }
    entries = "".join(
        build_entry(key, key, key, ERASURES).replace("customers.csv", f"{key}.csv") + LISTS
        for key in RECIPIENTS
    )
    start_project(shop, exports, entries)
    mailboxes = {key: Mailbox() for key in RECIPIENTS}
    for day in range(DAYS):
        clock.day = day
        population.pass_day(day)
        population.write_sources()
        if day == RENEWAL:
            shop.node.stop()
            shop.node.comity("key", "renew")
            shop.harness.start(shop.node)
        elif day == RESTORE:
            restore_node(shop.harness, shop.node, shop.node.home.with_name("backup"))
            shop.node.comity("node", "restore", "--confirm")
            publish(shop, entries)
        shop.node.comity("export", "--all")
        for key, mailbox in mailboxes.items():
            mailbox.collect(key, day, population)
        if day == BACKUP:
            back_up_node(shop.node)
    return mailboxes


def test_answers_and_notices_match_the_delivered_files(shop, monkeypatch):
    monkeypatch.setattr(recipient_shop, "PURPOSES", ["operations", *RECIPIENTS])
    population = Population(random.Random(134))
    for _ in range(FIRST_MEMBERS):
        population.add_member()
    started_at = int(time.time())
    mailboxes = run_feeds(shop, population, ShiftedClock(monkeypatch))

    for mailbox in mailboxes.values():
        assert mailbox.notices
        mailbox.require_exact_notices(population)
    assert list_problems(shop) == {}

    def find_day(at):
        return at and (at - started_at) // DAY_S

    told = 0
    for person in population.generator.sample(list(population.regions), SAMPLE_SIZE):
        answer = shop.node.comity("why", "--subject", person, status=None)
        found = {}
        for each in answer["recipients"]:
            assert (each["basis"], each["purpose"]) == ("delivered", each["key"])
            days = (find_day(each["first_at"]), find_day(each["last_at"]))
            found[each["key"]] = (*days, each["deliveries"], find_day(each["told_at"]))
            told += bool(each["told_at"])
        expected = {key: mailbox.search(person) for key, mailbox in mailboxes.items()}
        assert found == {key: result for key, result in expected.items() if result}, person
        (unknown,) = answer["unknown_periods"]
        assert (find_day(unknown["start"]), find_day(unknown["end"])) == (BACKUP, RESTORE)
    assert told
