"""The state that all parts of the demo share, and queries to the nodes."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pandas as pd

from comity.node.client import NodeUnreachableError
from demo_main.commands import Commands
from demo_main.nodes import Node
from demo_main.object_store import ObjectStore
from demo_main.officer import OfficersBrowser
from demo_main.orchestrators import Orchestrator
from demo_main.organizations import Cast, Organization, Subject
from demo_main.patients import Fits
from demo_main.processes import Supervisor
from demo_main.runs import Run, Worker
from demo_main.story import Story


@dataclass(slots=True)
class Stage:
    """The running demo.

    Attributes:
        patients: all patients of the study, for the direct fits.
        decisions: rows of the permits and refusals that were seen at the nodes, by id.
        services: Dagster as a service, by the organization's name.
        store: the object store through which Clinic North gives data to the institute.
        browser: the browser in which the officer approves; None if there is none.
        credentials: ids of the people's and the agent's credentials, by their path.
        transitions: ids of the clinics' transitions, by member.
        launched: the run that Clinic North's steward has launched.
        registry_before, released_before: Clinic South's registry before its correction, and what it then released.
        outcomes: the actuation of the newest `outcomes`, which the officer approves.
        survival: the actuation of `survival`.
        revocation: the record that revokes the agent's credential.
        dismissed: the stopped node of the member that was dismissed.
        held: the intent for which no quorum was in reach.
        drawn: the drawing of the pictures, which runs in parallel to the phases.
        import_dagster_cpu_s: what importing Dagster costs here, in CPU seconds.
        direct, fits: the estimates made without Comity, and through it.
    """

    cast: Cast
    story: Story
    supervisor: Supervisor
    commands: Commands
    nodes: dict[str, Node]
    workers: dict[str, Worker]
    patients: pd.DataFrame
    results: Path
    store: ObjectStore = field(default_factory=ObjectStore)
    services: dict[str, Orchestrator] = field(default_factory=dict[str, Orchestrator])
    browser: OfficersBrowser | None = None
    decisions: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]])
    credentials: dict[str, str] = field(default_factory=dict[str, str])
    transitions: dict[str, str] = field(default_factory=dict[str, str])
    rows_released: int = 0
    launched: str = ""
    registry_before: bytes = b""
    released_before: str = ""
    outcomes: str = ""
    survival: str = ""
    revocation: str = ""
    dismissed: Node | None = None
    held: str = ""
    drawn: Future[None] = field(default_factory=Future[None])
    import_dagster_cpu_s: float = 0.0
    direct: Fits = field(default_factory=dict[tuple[str, str, float], float])
    fits: Fits = field(default_factory=dict[tuple[str, str, float], float])

    def node(self, organization: Organization) -> Node:
        return self.nodes[organization.name]

    def worker(self, organization: Organization) -> Worker:
        return self.workers[organization.name]

    def comity(self, organization: Organization, *arguments: str | Path) -> Any:
        """Run a command as an organization, in its own folder."""
        return self.commands.comity(organization.account, organization.place, *arguments)

    def service(self, organization: Organization) -> Orchestrator:
        return self.services[organization.name]

    def ticket(self, who: Subject, job: str, *assets: str, run: str = "") -> Path:
        """A launch ticket that a person or the agent signs with an own key, handed to the organization.

        Args:
            run: the run that the ticket is for. By default, it is for the first run that uses it.
        """
        name = f"{run or job}.ticket"
        credential = self.credentials[who.path]
        held = who.place / "agent.credential"
        self.commands.comity(
            who.account,
            who.place,
            *("ticket", "--key", who.key, "--job", job, "--out", who.place / name, "--force"),
            *(("--credential", held) if held.exists() else ("--credential", credential)),
            *(() if held.exists() else ("--home", who.organization.home)),
            *(part for asset in assets for part in ("--asset", f"{who.organization.member}/{asset}")),
            *(("--run", run) if run else ()),
        )
        organization = who.organization
        return organization.account.file(organization.place / name, (who.place / name).read_bytes())

    def make(self, job: str, run: str | None = None, **env: str) -> Run:
        """Do a run of the institute."""
        return self.worker(self.cast.institute).run(job, env, run)

    def withheld(self, organization: Organization) -> list[dict[str, Any]]:
        """The data that obligations withheld, as the organization's own node lists it."""
        versions: list[dict[str, Any]] = self.comity(organization, "withheld", "--home", organization.home)[
            "withheld"
        ]
        return versions

    def requester(self, organization: Organization, run: Run) -> str:
        """The id of the subject that requested a run's results, from the intents that the run names."""
        named = {metadata["comity/intent"] for metadata in run.made.values()}
        in_any = self.node(organization).client().with_coalition("")
        (who,) = {in_any.get_record(intent)["body"]["requester"] for intent in named}
        return str(who)

    def record(self, organization: Organization, record: str) -> dict[str, Any]:
        """A record, decoded, as an organization's node holds it."""
        view: dict[str, Any] = self.node(organization).client().get_record(record)
        return view

    def intent(self, intent: str) -> dict[str, Any]:
        """The standing of an intent of the institute, as its node reports it."""
        view: dict[str, Any] = self.node(self.cast.institute).client().get_intent(intent)
        return view

    def decision(self, organization: Organization, decision: str) -> dict[str, Any]:
        """A permit or refusal with its votes, as an organization's node holds it."""
        view: dict[str, Any] = self.node(organization).client().get_decision(decision)
        return view

    def look_at_decisions(self) -> None:
        """Remember every decision that the running nodes hold."""
        for node in self.nodes.values():
            if node.up:
                try:
                    rows = node.client().list_decisions()
                except NodeUnreachableError:
                    continue
                self.decisions.update({row["decision"]: row for row in rows})
