"""Regional coalitions and an alliance between them, on full nodes, for tests of cross-coalition data.

The standard setup has two regions of three clinics each. The alliance consists of an institute and one clinic from each
region.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from pathlib import Path

from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from node_barrier import UNTIL_SETTLED_S
from organizations import OrganizationProcess
from ports import find_free_ports
from study_coalitions import INSTITUTE, StudyHarness, StudyMember, build_policy_toml, wait_until_truthy

REGION_POLICY = build_policy_toml(
    {
        "*/secret_released": 'released\ncolumns = { secret_ward = "place", age = "plain", days = "plain" }',
        "*/secret_pool": "regional",
    }
)
SMALL_GROUP_RULE = """
@id("groups") @mode("restrict") @reason("small_group") @obliges("min_group_rows(column=age, rows=5)")
forbid(principal, action == Action::"materialize", resource in DataClass::"released");
"""
VOUCHER_RULE = """
@id("admitted") @mode("defer") @reason("not_admitted") @needs("voucher")
forbid(principal, action == Action::"materialize", resource in DataClass::"pooled") unless { context.input_vouched };
"""
ALLIANCE_ASSET_CLASSES = {"*/regional": "pooled", "*/pooled": "pooled", "*/notes": "notes"}
CLASS_MAPPING = (
    'released = "pooled", regional = "pooled", pooled = "pooled", place = "location", location = "location"'
)


class Libp2pStudyHarness(StudyHarness):
    """A variant of `StudyHarness` in which each node is a separate process and the nodes communicate over libp2p."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self.directory = directory
        self._stack = stack
        self._ports = iter(find_free_ports(8))

    def member(self, name: str) -> StudyMember:
        member = StudyMember(name, self.directory / name.partition(".")[0])
        listen = f"127.0.0.1:{next(self._ports)}"
        run_comity("node", "init", "--member", name, "--listen", listen, "--purpose", "study", member.home)
        return member

    def start(self, member: StudyMember) -> None:
        process = OrganizationProcess(member.name, member.home)
        self._stack.callback(process.kill)
        process.start()
        process.wait_until_ready()

        def kill() -> None:
            process.kill(signal.SIGKILL)
            member.stop = None

        member.stop = kill


@contextlib.contextmanager
def run_libp2p_studies() -> Generator[StudyHarness]:
    with create_short_temp_dir() as directory, contextlib.ExitStack() as stack:
        yield Libp2pStudyHarness(directory, stack)


def build_recognition_entry(
    harness: StudyHarness, member: StudyMember, coalition: str, classes: str = CLASS_MAPPING
) -> str:
    """Return a policy entry that recognizes `coalition`, using the roots exported by `member`."""
    roots = harness.directory / f"{coalition}-roots.toml"
    member.comity("coalition", "roots", "--out", roots, "--force", "--coalition", coalition)
    return f'[[recognises]]\nroots = "../{roots.name}"\ntier = 1\nclasses = {{ {classes} }}\n'


def publish_cross_transition(owner: StudyMember, coalition: str, to: str, asset: str = "*/regional") -> str:
    options = ("--type", "cross", "--to", to, "--asset", asset, "--coalition", coalition)
    return owner.comity("transition", "publish", *options)["record"]


@dataclass
class Region:
    """A regional coalition of clinics. Its first member is the carrier."""

    name: str
    members: Sequence[StudyMember]

    @classmethod
    def create(cls, harness: StudyHarness, name: str, size: int = 3) -> Region:
        members = [harness.member(f"{name}{number}.example") for number in range(size)]
        harness.create_coalition(name, members, REGION_POLICY, SMALL_GROUP_RULE)
        return cls(name, members)

    @property
    def carrier(self) -> StudyMember:
        return self.members[0]

    def pool_released_data(self) -> None:
        """Have every clinic except the carrier release a table, and have the carrier combine those tables."""
        for member in self.members[1:]:
            member.materialize("secret_released")
        self.carrier.materialize(
            "secret_pool", *(f"{member.name}/secret_released" for member in self.members[1:])
        )

    def publish_cross_transitions(self, to: str, asset: str = "*/regional") -> list[str]:
        record_ids = [publish_cross_transition(member, self.name, to, asset) for member in self.members[1:]]
        for member in self.members:
            wait_until_truthy(
                lambda peer=member: (
                    {*record_ids} <= {t["transition"] for t in peer.reader(self.name).list_transitions()}
                )
            )
        return record_ids


@dataclass
class Alliance:
    id: str
    institute: StudyMember
    regions: Sequence[Region]
    text: str

    @classmethod
    def create(
        cls, harness: StudyHarness, *regions: Region, rules: str = VOUCHER_RULE, later: bool = False
    ) -> Alliance:
        """Create an alliance of an institute and the carriers of `regions`.

        If `later` is true, the regions are recognized by a later policy change instead of by the initial policy.
        """
        institute = harness.member(INSTITUTE)
        entries = "".join(build_recognition_entry(harness, r.carrier, r.name) for r in regions)
        members = [institute, *(region.carrier for region in regions)]
        text = build_policy_toml(ALLIANCE_ASSET_CLASSES, more=entries)
        alliance_id = harness.create_coalition(
            "alliance", members, build_policy_toml(ALLIANCE_ASSET_CLASSES) if later else text, rules
        )
        if later:
            harness.change_policy("alliance", members, text, rules)
        return cls(alliance_id, institute, regions, text)

    @property
    def members(self) -> list[StudyMember]:
        return [self.institute, *(region.carrier for region in self.regions)]

    @property
    def inputs(self) -> list[str]:
        return [f"{region.carrier.name}/regional" for region in self.regions]


def describe_causes(response):
    return {cause.code: cause.describe() for cause in response.causes}


def find_missing_voucher_causes(member, output, *inputs):
    """Submit a step, and return its causes if it is deferred or held for a missing voucher, or `{}` otherwise."""
    response = member.step(output, *inputs, wait_s=UNTIL_SETTLED_S)
    return (
        describe_causes(response)
        if response.outcome in ("defer", "held") and "voucher_missing" in describe_causes(response)
        else {}
    )


def set_up_carried_asset(harness, size=2, **options):
    """Create one region and an alliance, and have the region's carrier materialize `regional` in the alliance.

    Returns:
        The region, the alliance, and the IDs of the transitions that allow the transfer.
    """
    north = Region.create(harness, "north", size)
    alliance = Alliance.create(harness, north, **options)
    north.pool_released_data()
    transition_ids = north.publish_cross_transitions(alliance.id)
    north.carrier.materialize("regional", "secret_pool")
    return north, alliance, transition_ids
