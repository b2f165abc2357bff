"""Recognition beside the clock, pruning, restores, previews and changes of members."""

from __future__ import annotations

import pytest

from alliances import IN_REGION, SMALL_GROUPS, agree, carried, lacks, recognising
from comity.node import carrying
from comity.node.client.forms import VerificationForm
from comity.node.clock import HOUR_S, SystemClock
from comity.node.home.home import Home
from comity.node.maintenance.pruning import carry_out, open_store, plan
from houses import EarlierClock
from studies import backup, eventually, restore

pytestmark = pytest.mark.slow


@pytest.fixture
def after_hours(monkeypatch):
    """Sets the clocks of all nodes ahead."""
    monkeypatch.setattr(carrying, "ROUND_EVERY_S", 0.0)
    monkeypatch.setattr(EarlierClock, "now", lambda self: int(self.seconds()))
    return lambda hours: monkeypatch.setattr(
        EarlierClock, "seconds", lambda self: SystemClock.seconds(self) + hours * HOUR_S
    )


def prune(here, member):
    member.stop()
    removed = 0
    for each in Home(member.home).coalitions():
        with open_store(each.store) as store:
            planned = plan(store, SystemClock().now() + 60)
            carry_out(store, planned, lambda _: None)
            removed += planned.decisions
    assert removed
    here.start(member)


def test_a_pruned_carrier_renews_in_time_and_its_voucher_ends_without_a_quorum(after_hours, here):
    north, alliance, _ = carried(here)
    institute, clinic = alliance.institute, north.members[1]
    for _ in range(3):
        north.pool()
    prune(here, north.carrier)
    after_hours(13)
    eventually(lambda: len(institute.records("alliance", "voucher")) == 2)
    clinic.stop()
    after_hours(25)
    institute.make("pooled", *alliance.inputs)
    after_hours(38)
    eventually(lambda: lacks(institute, "pooled", *alliance.inputs))
    here.start(clinic)
    assert institute.step("pooled", *alliance.inputs).outcome == "execute"


@pytest.mark.parametrize("source", ["secret_pool", "north1.example/secret_released"])
def test_a_restored_carrier_marks_what_it_has_carried_since_the_backup(here, source):
    north, alliance, _ = carried(here)
    institute, file = alliance.institute, backup(north.carrier)
    north.pool()
    north.carrier.make("regional", source)
    institute.make("pooled", *alliance.inputs)
    restore(here, north.carrier, file)
    for name, count in (("north", 5), ("alliance", 2)):
        eventually(lambda name=name, count=count: len(north.carrier.records(name, "actuation")) >= count)
    assert not institute.version("pooled")["marks"]
    north.members[1].reader().verify_version(VerificationForm("secret_released", "failed"))
    eventually(lambda: institute.version("pooled")["marks"])
    assert "data that north0.example has carried" in institute.says("why", *alliance.inputs, status=None)


def test_a_result_goes_down_into_a_region_and_comes_back(here):
    north, alliance, _ = carried(here)
    institute, carrier = alliance.institute, north.carrier
    institute.make("pooled", *alliance.inputs)
    entry = recognising(here, institute, "alliance", 'pooled = "regional", location = "place"')
    here.change("north", north.members, IN_REGION + entry, SMALL_GROUPS)
    region = carrier.reader("north").status()["coalition"]
    north.agree(region, "*/**")
    agree(institute, "alliance", region, "*/**")
    eventually(lambda: carrier.reader("alliance").transitions())
    carrier.make("secret_released", f"{institute.name}/pooled")
    north.members[1].make("secret_pool", f"{carrier.name}/secret_released")
    back = ("regional", "north1.example/secret_pool")
    assert "owner_not_agreed" in eventually(lambda: lacks(carrier, *back))
    agreed = agree(institute, "alliance", alliance.id)
    eventually(lambda: carrier.step(*back).outcome == "execute")
    carrier.make(*back)
    institute.comity("transition", "withdraw", agreed)
    eventually(lambda: lacks(institute, "pooled", *alliance.inputs))


def test_a_newcomer_gets_the_vouchers_and_a_dismissed_owner_ends_them(here):
    north, alliance, _ = carried(here)
    north.carrier.comity("preview", "start", "pr-1", "--class", "data-steward")
    north.carrier.make("regional", "secret_pool", credential="preview/pr-1")
    north.carrier.comity("preview", "end", "pr-1")
    newcomer, file = here.member("newcomer.example"), here.place / "admit.toml"
    alliance.institute.comity("coalition", "admit", newcomer.home / "card.toml", "--out", file)
    here.join(file, [*alliance.members, newcomer])
    newcomer.make("pooled", *alliance.inputs)
    file = here.place / "dismiss.toml"
    north.carrier.comity("coalition", "dismiss", "north1.example", "--out", file, "--coalition", "north")
    north.members[1].comity("coalition", "sign", file)
    north.carrier.comity("coalition", "join", file)
    eventually(lambda: lacks(newcomer, "pooled", *alliance.inputs))
