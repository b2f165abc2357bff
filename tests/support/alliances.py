"""Two regions of three clinics, and an alliance of one clinic from each and an institute. Whole nodes run them."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from pathlib import Path

from command_line import comity
from houses import short_folder
from organizations import Organization
from ports import free_ports
from studies import INSTITUTE, Member, Studies, eventually, policy

IN_REGION = policy(
    {
        "*/secret_released": 'released\ncolumns = { secret_ward = "place", age = "plain", days = "plain" }',
        "*/secret_pool": "regional",
    }
)
SMALL_GROUPS = """
@id("groups") @mode("restrict") @reason("small_group") @obliges("min_group_rows(column=age, rows=5)")
forbid(principal, action == Action::"materialize", resource in DataClass::"released");
"""
ADMITTED = """
@id("admitted") @mode("defer") @reason("not_admitted") @needs("voucher")
forbid(principal, action == Action::"materialize", resource in DataClass::"pooled") unless { context.input_vouched };
"""
IN_ALLIANCE = {"*/regional": "pooled", "*/pooled": "pooled", "*/notes": "notes"}
CLASSES = (
    'released = "pooled", regional = "pooled", pooled = "pooled", place = "location", location = "location"'
)


class RealStudies(Studies):
    """Each node is a process, and they talk over libp2p."""

    def __init__(self, place: Path, stack: contextlib.ExitStack) -> None:
        self.place, self._stack, self._ports = place, stack, iter(free_ports(8))

    def member(self, name: str) -> Member:
        member, listen = Member(name, self.place / name.partition(".")[0]), f"127.0.0.1:{next(self._ports)}"
        comity("node", "init", "--member", name, "--listen", listen, "--purpose", "study", member.home)
        return member

    def start(self, member: Member) -> None:
        running = Organization(member.name, member.home)
        self._stack.callback(running.kill)
        running.start()
        running.ready()

        def kill() -> None:
            running.kill(signal.SIGKILL)
            member.stop = None

        member.stop = kill


@contextlib.contextmanager
def real_studies() -> Generator[Studies]:
    with short_folder() as place, contextlib.ExitStack() as stack:
        yield RealStudies(place, stack)


def recognising(here: Studies, member: Member, coalition: str, classes: str = CLASSES) -> str:
    """The entry of a policy that recognises a coalition, by the roots that one of its members gives."""
    roots = here.place / f"{coalition}-roots.toml"
    member.comity("coalition", "roots", "--out", roots, "--force", "--coalition", coalition)
    return f'[[recognises]]\nroots = "../{roots.name}"\ntier = 1\nclasses = {{ {classes} }}\n'


def agree(owner: Member, coalition: str, to: str, asset: str = "*/regional") -> str:
    words = ("--type", "cross", "--to", to, "--asset", asset, "--coalition", coalition)
    return owner.comity("transition", "publish", *words)["record"]


@dataclass
class Region:
    """The first member carries."""

    name: str
    members: Sequence[Member]

    @classmethod
    def founded(cls, here: Studies, name: str, size: int = 3) -> Region:
        members = [here.member(f"{name}{number}.example") for number in range(size)]
        here.found(name, members, IN_REGION, SMALL_GROUPS)
        return cls(name, members)

    @property
    def carrier(self) -> Member:
        return self.members[0]

    def pool(self) -> None:
        """The other clinics release, and the carrier pools that in the region."""
        for member in self.members[1:]:
            member.make("secret_released")
        self.carrier.make("secret_pool", *(f"{each.name}/secret_released" for each in self.members[1:]))

    def agree(self, to: str, asset: str = "*/regional") -> list[str]:
        said = [agree(each, self.name, to, asset) for each in self.members[1:]]
        for member in self.members:
            eventually(
                lambda peer=member: (
                    {*said} <= {t["transition"] for t in peer.reader(self.name).list_transitions()}
                )
            )
        return said


@dataclass
class Alliance:
    id: str
    institute: Member
    regions: Sequence[Region]
    text: str

    @classmethod
    def founded(cls, here: Studies, *regions: Region, rules: str = ADMITTED, later: bool = False) -> Alliance:
        """With `later`, the recognition is a change of the alliance's policy."""
        institute, entries = (
            here.member(INSTITUTE),
            "".join(recognising(here, r.carrier, r.name) for r in regions),
        )
        members, text = [institute, *(each.carrier for each in regions)], policy(IN_ALLIANCE, more=entries)
        founded = here.found("alliance", members, policy(IN_ALLIANCE) if later else text, rules)
        if later:
            here.change("alliance", members, text, rules)
        return cls(founded, institute, regions, text)

    @property
    def members(self) -> list[Member]:
        return [self.institute, *(each.carrier for each in self.regions)]

    @property
    def inputs(self) -> list[str]:
        return [f"{each.carrier.name}/regional" for each in self.regions]


def causes(answer):
    return {each.code: each.in_words() for each in answer.causes}


def lacks(member, output, *inputs):
    """The causes of a step that is deferred, once the members have voted."""
    answer = member.step(output, *inputs, wait_s=0.3)
    return (
        causes(answer) if answer.outcome in ("defer", "held") and "voucher_missing" in causes(answer) else {}
    )


def carried(here, size=2, **how):
    """One region, whose carrier has made `regional` in an alliance."""
    north = Region.founded(here, "north", size)
    alliance = Alliance.founded(here, north, **how)
    north.pool()
    agreed = north.agree(alliance.id)
    north.carrier.make("regional", "secret_pool")
    return north, alliance, agreed
