"""The state that all parts of the demo share, and queries to the nodes."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pandas as pd

from comity.node.client import NodeUnreachableError
from demo_main.commands import CommandRunner
from demo_main.nodes import NodeProcess
from demo_main.object_store import ObjectStore
from demo_main.officer import OfficersBrowser
from demo_main.orchestrators import DagsterService
from demo_main.organizations import Organization, Participants, Subject
from demo_main.patients import Fits
from demo_main.processes import Supervisor
from demo_main.runs import DagsterWorker, RunSummary
from demo_main.story import DemoReporter


@dataclass(slots=True)
class DemoState:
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

    cast: Participants
    story: DemoReporter
    supervisor: Supervisor
    commands: CommandRunner
    nodes: dict[str, NodeProcess]
    workers: dict[str, DagsterWorker]
    patients: pd.DataFrame
    results: Path
    store: ObjectStore = field(default_factory=ObjectStore)
    services: dict[str, DagsterService] = field(default_factory=dict[str, DagsterService])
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
    dismissed: NodeProcess | None = None
    held: str = ""
    drawn: Future[None] = field(default_factory=Future[None])
    import_dagster_cpu_s: float = 0.0
    direct: Fits = field(default_factory=dict[tuple[str, str, float], float])
    fits: Fits = field(default_factory=dict[tuple[str, str, float], float])

    def get_node(self, organization: Organization) -> NodeProcess:
        return self.nodes[organization.name]

    def get_worker(self, organization: Organization) -> DagsterWorker:
        return self.workers[organization.name]

    def run_comity(self, organization: Organization, *arguments: str | Path) -> Any:
        """Run a command as an organization, in its own folder."""
        return self.commands.run_comity(organization.account, organization.place, *arguments)

    def get_service(self, organization: Organization) -> DagsterService:
        return self.services[organization.name]

    def issue_ticket(self, who: Subject, job: str, *assets: str, run: str = "") -> Path:
        """A launch ticket that a person or the agent signs with an own key, handed to the organization.

        Args:
            run: the run that the ticket is for. By default, it is for the first run that uses it.
        """
        name = f"{run or job}.ticket"
        credential = self.credentials[who.path]
        credential_file = who.place / "agent.credential"
        self.commands.run_comity(
            who.account,
            who.place,
            *("ticket", "--key", who.key, "--job", job, "--out", who.place / name, "--force"),
            *(
                ("--credential", credential_file)
                if credential_file.exists()
                else ("--credential", credential)
            ),
            *(() if credential_file.exists() else ("--home", who.organization.home)),
            *(part for asset in assets for part in ("--asset", f"{who.organization.member}/{asset}")),
            *(("--run", run) if run else ()),
        )
        organization = who.organization
        return organization.account.write_file(organization.place / name, (who.place / name).read_bytes())

    def run_institute_job(self, job: str, run: str | None = None, **env: str) -> RunSummary:
        """Do a run of the institute."""
        return self.get_worker(self.cast.institute).run_job(job, env, run)

    def list_withheld_data(self, organization: Organization) -> list[dict[str, Any]]:
        """The data that obligations withheld, as the organization's own node lists it."""
        versions: list[dict[str, Any]] = self.run_comity(
            organization, "withheld", "--home", organization.home
        )["withheld"]
        return versions

    def find_requester(self, organization: Organization, run: RunSummary) -> str:
        """The id of the subject that requested a run's results, from the intents that the run names."""
        intent_ids = {metadata["comity/intent"] for metadata in run.made.values()}
        client = self.get_node(organization).create_client().with_coalition("")
        (requester,) = {client.get_record(intent)["body"]["requester"] for intent in intent_ids}
        return str(requester)

    def fetch_record(self, organization: Organization, record: str) -> dict[str, Any]:
        """A record, decoded, as an organization's node holds it."""
        view: dict[str, Any] = self.get_node(organization).create_client().get_record(record)
        return view

    def fetch_intent(self, intent: str) -> dict[str, Any]:
        """The standing of an intent of the institute, as its node reports it."""
        view: dict[str, Any] = self.get_node(self.cast.institute).create_client().get_intent(intent)
        return view

    def fetch_decision(self, organization: Organization, decision: str) -> dict[str, Any]:
        """A permit or refusal with its votes, as an organization's node holds it."""
        view: dict[str, Any] = self.get_node(organization).create_client().get_decision(decision)
        return view

    def collect_decisions(self) -> None:
        """Remember every decision that the running nodes hold."""
        for node in self.nodes.values():
            if node.is_running:
                try:
                    rows = node.create_client().list_decisions()
                except NodeUnreachableError:
                    continue
                self.decisions.update({row["decision"]: row for row in rows})
