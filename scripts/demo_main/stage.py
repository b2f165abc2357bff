"""The state that all phases of the demo share, with helpers for running commands and querying the nodes."""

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
    """The shared state of the running demo.

    Attributes:
        patients: All patients of the study, used to fit the models without Comity.
        decisions: The permits and refusals that were collected from the nodes, by ID.
        services: The Dagster services, by organization name.
        store: The object store through which Clinic North delivers data to the institute.
        browser: The browser in which the officer approves, or `None` if no browser is used.
        credentials: The credential IDs of the people and the agent, by subject path.
        transitions: The IDs of the clinics' transitions, by member.
        launched: The ID of the run that Clinic North's steward launched.
        registry_before: The contents of Clinic South's registry before its correction.
        released_before: The ID of the version that Clinic South released before its correction.
        outcomes: The materialization record ID of the latest `outcomes` version, which the officer approves.
        survival: The materialization record ID of `survival`.
        revocation: The ID of the record that revokes the agent's credential.
        dismissed: The stopped node of the dismissed member.
        held: The ID of the intent that had to wait because no quorum was reachable.
        drawn: The background task that draws the pictures while the phases continue.
        import_dagster_cpu_s: The CPU seconds that importing Dagster takes on this machine.
        direct: The estimates computed without Comity.
        fits: The estimates computed by the governed pipeline.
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
        """Run a `comity` command as an organization, in its folder, and return the parsed JSON output."""
        return self.commands.run_comity(organization.account, organization.place, *arguments)

    def get_service(self, organization: Organization) -> DagsterService:
        return self.services[organization.name]

    def issue_ticket(self, who: Subject, job: str, *assets: str, run: str = "") -> Path:
        """Have a person or the agent sign a launch ticket, copy it to their organization's folder, and return its path.

        Args:
            run: The ID of the run that the ticket authorizes. By default, it authorizes the first run that uses it.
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
        """Run one of the institute's Dagster jobs, with `env` as additional environment variables."""
        return self.get_worker(self.cast.institute).run_job(job, env, run)

    def list_withheld_data(self, organization: Organization) -> list[dict[str, Any]]:
        """Return the data that obligations withheld, as listed by the organization's own node."""
        versions: list[dict[str, Any]] = self.run_comity(
            organization, "withheld", "--home", organization.home
        )["withheld"]
        return versions

    def find_requester(self, organization: Organization, run: RunSummary) -> str:
        """Return the ID of the subject that requested a run, taken from the intents of its materializations."""
        intent_ids = {metadata["comity/intent"] for metadata in run.made.values()}
        client = self.get_node(organization).create_client().with_coalition("")
        (requester,) = {client.get_record(intent)["body"]["requester"] for intent in intent_ids}
        return str(requester)

    def fetch_record(self, organization: Organization, record: str) -> dict[str, Any]:
        """Fetch a decoded record from an organization's node."""
        view: dict[str, Any] = self.get_node(organization).create_client().get_record(record)
        return view

    def fetch_intent(self, intent: str) -> dict[str, Any]:
        """Fetch an intent's status and details from the institute's node."""
        view: dict[str, Any] = self.get_node(self.cast.institute).create_client().get_intent(intent)
        return view

    def fetch_decision(self, organization: Organization, decision: str) -> dict[str, Any]:
        """Fetch a permit or a refusal, with its votes, from an organization's node."""
        view: dict[str, Any] = self.get_node(organization).create_client().get_decision(decision)
        return view

    def collect_decisions(self) -> None:
        """Add the decisions stored on every running node to `decisions`."""
        for node in self.nodes.values():
            if node.is_running:
                try:
                    rows = node.create_client().list_decisions()
                except NodeUnreachableError:
                    continue
                self.decisions.update({row["decision"]: row for row in rows})
