"""The demo's participants: four organizations with a node each, and people and an agent with their own keys."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from demo_main.accounts import Account

STUDY: Final = "survival study"
"""The name of the coalition of all four organizations. The demo's commands and queries use it unless they specify
another.
"""
OWN: Final = "own"
"""The name of each clinic's single-member coalition."""


@dataclass(frozen=True, slots=True)
class Organization:
    """A member of the demo's coalition. All its files are in one folder, which its OS user owns.

    Attributes:
        project: The name of its Dagster project in the demo's `site` folder, or empty if it does not run Dagster.
        has_worker: Whether its Dagster is a worker, which connects with a token and does not use the node directory.
    """

    name: str
    member: str
    title: str
    place: Path
    account: Account
    project: str = ""
    has_worker: bool = False

    @property
    def home(self) -> Path:
        """The organization's node directory."""
        return self.place / "node"

    @property
    def dagster_home(self) -> Path:
        return self.place / "dagster"

    @property
    def project_folder(self) -> Path:
        return self.place / "project"

    @property
    def assets(self) -> Path:
        return self.place / "assets"

    @property
    def logs(self) -> Path:
        return self.place / "logs"


@dataclass(frozen=True, slots=True)
class Subject:
    """A person or an agent in the demo, with their own key in a separate folder.

    People run programs as their organization's OS user. The agent has its own OS user.
    """

    path: str
    title: str
    organization: Organization
    place: Path
    account: Account

    @property
    def key(self) -> Path:
        return self.place / "key.pem"

    @property
    def public(self) -> Path:
        return self.place / "key.pub.json"

    @property
    def spiffe(self) -> str:
        return f"spiffe://{self.organization.member}/{self.path}"


ACCOUNTS: Final = ("north", "south", "institute", "board", "agent", "stranger")
"""The names of the demo's OS users. `stranger` is the third party that verifies the bundle. It belongs to no
organization, and has only the bundle and the roots.
"""


@dataclass(frozen=True, slots=True)
class Participants:
    """All of the demo's participants, whose files are under one folder. `stewards` is keyed by clinic name."""

    place: Path
    north: Organization
    south: Organization
    institute: Organization
    board: Organization
    stewards: Mapping[str, Subject]
    officer: Subject
    reviewer: Subject
    institute_officer: Subject
    operator: Subject
    agent: Subject
    stranger: Account

    @classmethod
    def from_folder(cls, place: Path, accounts: dict[str, Account]) -> Participants:
        north = Organization(
            "north", "clinic-north.example", "Clinic North", place / "north", accounts["north"], "clinic"
        )
        south = Organization(
            "south", "clinic-south.example", "Clinic South", place / "south", accounts["south"], "clinic"
        )
        institute = Organization(
            "institute",
            "institute.example",
            "Institute",
            place / "institute",
            accounts["institute"],
            "institute",
            has_worker=True,
        )
        board = Organization(
            "board", "ethics-board.example", "Ethics Board", place / "board", accounts["board"]
        )
        stewards = {
            clinic.name: Subject(
                path,
                f"a data steward of {clinic.title}",
                clinic,
                place / f"{clinic.name}-steward",
                clinic.account,
            )
            for clinic, path in ((north, "steward/2c90"), (south, "steward/81fe"))
        }
        officer = Subject(
            "officer/4d11", "the data protection officer", south, place / "south-officer", south.account
        )
        reviewer = Subject("reviewer/5b27", "a reviewer", south, place / "south-reviewer", south.account)
        institute_officer = Subject(
            "officer/9e03",
            "the institute's officer",
            institute,
            place / "institute-officer",
            institute.account,
        )
        operator = Subject(
            "operator/7f3a", "an operator", institute, place / "institute-operator", institute.account
        )
        agent = Subject(
            "agent/trend-finder", "an agent", institute, place / "institute-agent", accounts["agent"]
        )
        subjects = (officer, reviewer, institute_officer, operator, agent)
        return cls(place, north, south, institute, board, stewards, *subjects, accounts["stranger"])

    @property
    def organizations(self) -> tuple[Organization, ...]:
        return (self.north, self.south, self.institute, self.board)

    @property
    def workers(self) -> tuple[Organization, ...]:
        """The organizations that run Dagster."""
        return tuple(organization for organization in self.organizations if organization.project)

    @property
    def subjects(self) -> tuple[Subject, ...]:
        officers = (self.officer, self.institute_officer)
        return (*self.stewards.values(), *officers, self.reviewer, self.operator, self.agent)

    @property
    def exchange(self) -> Path:
        """The shared folder, in which each member writes to its own subfolder and can read all the others."""
        return self.place / "exchange"

    @property
    def titles(self) -> dict[str, str]:
        return {organization.member: organization.title for organization in self.organizations}
