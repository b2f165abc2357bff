"""Demo setup, in which the organizations create a coalition, start nodes, and publish credentials and consents.

The organizations use the same commands as any real organization. This module copies their cards and the coalition file
between them, in place of the people who would send those files to each other.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final

from comity.node.node_dir.config import read_config, write_config
from demo_main.nodes import NodeProcess
from demo_main.object_store import ObjectStore
from demo_main.officer import OfficersBrowser
from demo_main.orchestrators import DagsterService
from demo_main.organizations import OWN, STUDY, Organization, Subject
from demo_main.preparing import SITE, check_folder_isolation
from demo_main.processes import DemoError
from demo_main.runs import WORKER_NAME, DagsterWorker
from demo_main.stage import DemoState
from ports import find_free_ports

CONFIG: Final = "node.toml"
PURPOSE: Final = "survival_study"
STANDING_CONSENT_DAYS: Final = 30
CONCURRENT_COMMANDS: Final = 4
"""The number of commands that run concurrently, which is one per organization."""


def set_up_coalition(stage: DemoState) -> None:
    """Turn empty folders into a coalition of running nodes, with credentials, consents, and transitions."""
    with ThreadPoolExecutor(CONCURRENT_COMMANDS) as pool:
        _create_node_directories(stage, pool)
        # Clinic North runs Dagster as a service. The other two organizations each have a process that executes runs and
        # reads their logs.
        _start_object_store(stage)
        for organization in (stage.cast.south, stage.cast.institute):
            stage.workers[organization.name] = DagsterWorker(
                stage.supervisor, organization, stage.cast.exchange
            )
        load_dagster_service(stage, stage.cast.north, find_free_ports(1)[0])
        _create_coalition(stage, pool)
        _start_nodes(stage)
        stage.store.create_bucket()
        stage.get_service(stage.cast.north).start()
        _publish_credentials_and_consents(stage, pool)
        _create_internal_coalitions(stage, pool)
        stage.import_dagster_cpu_s = min(worker.wait_until_ready() for worker in stage.workers.values())


def _start_object_store(stage: DemoState) -> None:
    """Start the object store, and give the bucket's access keys to Clinic North and the institute."""
    cast = stage.cast
    stage.store = ObjectStore(find_free_ports(1)[0])
    stage.store.start(stage.supervisor, cast.north.account, cast.north.place)
    lines = "".join(f"{name}={value}\n" for name, value in stage.store.variables.items())
    for organization in (cast.north, cast.institute):
        organization.account.write_file(organization.place / "study.env", lines.encode())


def load_dagster_service(stage: DemoState, organization: Organization, port: int = 0) -> None:
    """Create an organization's Dagster service and start its code server, which loads the definitions.

    The daemon starts later, when `DagsterService.start` is called. If `port` is not 0, so does a webserver on that
    port.
    """
    service = DagsterService(stage.supervisor, organization, stage.cast, port)
    stage.services[organization.name] = service
    service.start_code_server()


def _create_node_directories(stage: DemoState, pool: ThreadPoolExecutor) -> None:
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "homes",
        "Each organization creates its node directory. The people and the agent create their own keys",
    ):
        futures = [
            pool.submit(
                stage.run_comity,
                organization,
                *("node", "init", "--member", organization.member),
                *("--listen", f"/ip4/127.0.0.1/tcp/{port}", organization.home),
            )
            for organization, port in zip(
                cast.organizations, find_free_ports(len(cast.organizations)), strict=True
            )
        ]
        futures += [
            pool.submit(stage.commands.run_comity, subject.account, subject.place, "key", "new", subject.key)
            for subject in cast.subjects
            # If a browser is available, the officers create their keys in the browser instead.
            if stage.browser is None or subject not in (cast.officer, cast.institute_officer)
        ]
        for future in futures:
            future.result()
        clinic_ui_address, institute_ui_address, workers = (
            f"127.0.0.1:{port}" for port in find_free_ports(3)
        )
        _update_node_config(cast.officer.organization, page_listen=clinic_ui_address)
        data = str(cast.institute.assets)
        drafts = str(cast.institute.place / "drafts")
        _update_node_config(
            cast.institute,
            page_listen=institute_ui_address,
            workers_listen=workers,
            agents_data=(data,),
            agents_results=drafts,
        )
        modes = {organization.home.stat().st_mode & 0o777 for organization in cast.organizations}
        checks = {"the directories have mode 0700": modes == {0o700}}
        if cast.north.account.uid is not None:
            attempts, problems = check_folder_isolation(cast)
            story.print_message(
                f"The organizations made {attempts} attempts to read each other's directories or write to each"
                f" other's part of the shared directory. Of these, {attempts - len(problems)} were denied."
            )
            checks["all access attempts were denied"] = not problems
        else:
            story.print_message(
                "All node directories have mode 0700, but one user owns them all. If you run the demo as"
                " root, each organization gets its own user and tries to read the other organizations'"
                " directories."
            )
        story.record_check("homes_private", checks)


def _update_node_config(organization: Organization, **settings: Any) -> None:
    """Update settings in an organization's `node.toml`, such as those for the web UI, workers, and agents."""
    config = organization.home / CONFIG
    write_config(config, replace(read_config(config), **settings), replace=True)
    organization.account.set_owner_and_mode(config, 0o600)


def _create_coalition(stage: DemoState, pool: ThreadPoolExecutor) -> None:
    """Have the institute draft the coalition, and each organization sign it with its own key and join."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "found",
        "The institute drafts a coalition. All four organizations sign it with their own keys and join",
    ):
        drafter = cast.institute
        cards = [
            drafter.account.write_file(
                drafter.place / f"card-{member.name}.toml", (member.home / "card.toml").read_bytes()
            )
            for member in cast.organizations
        ]
        for name in ("policy.cedar", "policy.toml", "taxonomy.toml"):
            drafter.account.write_file(drafter.place / name, (SITE / name).read_bytes())
        file = drafter.place / "coalition.toml"
        stage.run_comity(
            drafter,
            *("coalition", "new", "--name", STUDY, "--home", drafter.home, "--out", file),
            *(part for card in cards for part in ("--card", card)),
            *("--taxonomy", drafter.place / "taxonomy.toml", "--policy", drafter.place / "policy.toml"),
        )
        coalition_file = file.read_bytes()
        for organization in cast.organizations:
            if organization is not drafter:
                copy = organization.account.write_file(organization.place / "coalition.toml", coalition_file)
                stage.run_comity(organization, "coalition", "sign", copy, "--home", organization.home)
                coalition_file = copy.read_bytes()

        def join_coalition(organization: Organization) -> Any:
            copy = organization.account.write_file(organization.place / "coalition.toml", coalition_file)
            return stage.run_comity(organization, "coalition", "join", copy, "--home", organization.home)

        joined = list(pool.map(join_coalition, cast.organizations))
        if not all(response["complete"] for response in joined):
            raise DemoError(f"Not all members have joined the coalition: {joined}")
        story.print_message(f"Created coalition {joined[0]['coalition'][:16]}: {joined[0]['tolerance']}")


def _start_nodes(stage: DemoState) -> None:
    """Start the four node processes, and wait until they have connected to each other over libp2p."""
    cast = stage.cast
    story = stage.story
    with story.track_phase("nodes", "Four node processes start and connect to each other"):
        for organization in cast.organizations:
            stage.nodes[organization.name] = NodeProcess(stage.supervisor, organization)
            stage.nodes[organization.name].start()
        for node in stage.nodes.values():
            ready = node.wait_until_ready()
            story.print_message(
                f"{node.organization.title}: process {node.pid}"
                + (
                    f", user {node.organization.account.uid}"
                    if node.organization.account.uid is not None
                    else ""
                )
                + f", {ready['address']}"
            )
        all_members = [organization.member for organization in cast.organizations]
        for node in stage.nodes.values():
            node.wait_until_connected(*all_members)
        institute = cast.institute
        stage.run_comity(
            institute,
            *("worker", "issue", WORKER_NAME, "--asset", "**", "--days", "1"),
            *("--out", institute.place / "worker.env", "--home", institute.home),
        )
        story.print_message(
            "The institute's Dagster connects as a worker. It uses a token and does not read the node"
            " directory."
        )


def _publish_credentials_and_consents(stage: DemoState, pool: ThreadPoolExecutor) -> None:
    """Publish the credentials, the data owners' consent terms, and their consent waivers for `survival`."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "authority", "The organizations issue credentials, and the clinics publish their consent terms"
    ):
        automations = [pool.submit(issue_automation_credential, stage, worker) for worker in cast.workers]
        create_officer_key(stage, cast.officer, stage.browser)
        people = [
            *(pool.submit(issue_person_credential, stage, steward, "--class", "data-steward",
                          "--asset", f"{steward.organization.member}/**", "--purpose", PURPOSE)
              for steward in cast.stewards.values()),
            pool.submit(issue_person_credential, stage, cast.officer, "--class", "data-protection-officer",
                        "--action", "approve", "--asset", f"{cast.institute.member}/pooled", "--purpose", PURPOSE),
            pool.submit(issue_person_credential, stage, cast.operator, "--class", "analyst", "--class", "analyst/agent",
                        "--asset", f"{cast.institute.member}/**", "--purpose", PURPOSE, "--delegations", "1"),
        ]  # fmt: skip
        consents: list[tuple[Organization, str]] = [
            (cast.north, "*=live"),
            (cast.south, f"*=standing:{STANDING_CONSENT_DAYS}"),
        ]
        owner_policies = [
            pool.submit(
                stage.run_comity, owner, "owner-policy", "publish", "--consent", consent, "--home", owner.home
            )
            for owner, consent in consents
        ]
        transitions = {
            owner.member: pool.submit(_publish_consent_waiver, stage, owner) for owner, _ in consents
        }
        for future in (*automations, *people, *owner_policies):
            future.result()
        stage.transitions = {member: future.result() for member, future in transitions.items()}
        _delegate_to_agent(stage)
        story.print_message(
            "; ".join(f"{owner.title} consent: {consent.removeprefix('*=')}" for owner, consent in consents)
        )
        story.print_message(
            f"{cast.operator.spiffe} delegates the drafts and outcomes assets to {cast.agent.spiffe}. Both"
            " clinics waive their consent rights over the institute's `survival` asset, and over nothing"
            " else."
        )


def _create_internal_coalitions(stage: DemoState, pool: ThreadPoolExecutor) -> None:
    """Create a single-member coalition for each clinic's patient data, and give its steward a credential there."""

    def create_for_clinic(steward: Subject) -> None:
        clinic = steward.organization
        create_additional_coalition(stage, OWN, clinic)
        public = clinic.place / f"{steward.place.name}.pub.json"
        stage.run_comity(
            clinic,
            *("credential", "issue", "--subject", steward.path, "--kind", "person", "--public", public),
            *("--class", "data-steward", "--coalition", OWN, "--home", clinic.home),
        )

    with stage.story.track_phase(
        "own", "Each clinic governs its patient data with its own rules, in a single-member coalition"
    ):
        list(pool.map(create_for_clinic, stage.cast.stewards.values()))


def create_additional_coalition(
    stage: DemoState, name: str, drafter: Organization, *others: Organization, publisher: str = ""
) -> None:
    """Create another coalition among running nodes, using the policy in the demo's `site/<name>` folder."""
    folder = drafter.account.create_folder(drafter.place / name)
    for file in (*(SITE / name).iterdir(), SITE / "taxonomy.toml"):
        drafter.account.write_file(folder / file.name, file.read_bytes())
    cards = [
        drafter.account.write_file(
            folder / f"card-{member.name}.toml", (member.home / "card.toml").read_bytes()
        )
        for member in (drafter, *others)
    ]
    file = drafter.place / f"{name}.toml"
    stage.run_comity(
        drafter,
        *("coalition", "new", "--name", name, "--home", drafter.home, "--out", file),
        *(part for card in cards for part in ("--card", card)),
        *("--taxonomy", folder / "taxonomy.toml", "--policy", folder / "policy.toml"),
        *(("--publisher", publisher) if publisher else ()),
    )
    for organization in others:
        file = organization.account.write_file(organization.place / file.name, file.read_bytes())
        stage.run_comity(organization, "coalition", "sign", file, "--home", organization.home)
    for organization in (drafter, *others):
        copy = organization.account.write_file(organization.place / file.name, file.read_bytes())
        stage.run_comity(organization, "coalition", "join", copy, "--home", organization.home)
    issue_automation_credential(stage, drafter, name)


def issue_automation_credential(stage: DemoState, organization: Organization, coalition: str = STUDY) -> None:
    """Issue a credential to the node's own key, for automated runs that no person requested."""
    stage.run_comity(
        organization,
        *("credential", "issue", "--subject", "automation/dagster", "--kind", "automation", "--node-key"),
        *("--class", "data-steward", "--purpose", PURPOSE, "--home", organization.home),
        *("--coalition", coalition),
    )


def create_officer_key(stage: DemoState, officer: Subject, browser: OfficersBrowser | None) -> None:
    """Have an officer create a key in their node's web UI, and save the public key to a file.

    Do nothing if `browser` is `None`.
    """
    if browser is None:
        return
    organization = officer.organization
    link = stage.run_comity(organization, "page", "--home", organization.home)["link"]
    officer.account.write_file(officer.public, browser.create_key(link).encode())


def issue_person_credential(stage: DemoState, subject: Subject, *more: str) -> None:
    """Issue a credential to a person, signed with the key of their organization."""
    organization = subject.organization
    public = organization.account.write_file(
        organization.place / f"{subject.place.name}.pub.json", subject.public.read_bytes()
    )
    response = stage.run_comity(
        organization,
        *("credential", "issue", "--subject", subject.path, "--kind", "person", "--public", public),
        *more,
        *("--home", organization.home),
    )
    stage.credentials[subject.path] = response["credential"]


def _delegate_to_agent(stage: DemoState) -> None:
    """Issue the agent's credential, signed with the operator's own key, and copy it to the agent's folder."""
    cast = stage.cast
    agent = cast.agent
    operator = cast.operator
    public = operator.account.write_file(
        operator.place / f"{agent.place.name}.pub.json", agent.public.read_bytes()
    )
    out = operator.place / "agent.credential"
    response = stage.commands.run_comity(
        operator.account,
        operator.place,
        *("credential", "issue", "--subject", agent.path, "--kind", "agent", "--public", public),
        *("--class", "analyst/agent", "--asset", f"{cast.institute.member}/drafts/**", "--purpose", PURPOSE),
        *("--asset", f"{cast.institute.member}/outcomes", "--read", "survival", "--read", "drafts/**"),
        *("--under", stage.credentials[operator.path], "--key", operator.key, "--days", "7"),
        *("--home", operator.organization.home, "--out", out, "--publish"),
    )
    stage.credentials[agent.path] = response["credential"]
    agent.account.write_file(agent.place / out.name, out.read_bytes())


def _publish_consent_waiver(stage: DemoState, organization: Organization) -> str:
    asset = f"{stage.cast.institute.member}/survival"
    response = stage.run_comity(
        organization,
        *("transition", "publish", "--asset", asset, "--purpose", PURPOSE, "--accept-loss"),
        *("--home", organization.home),
    )
    record: str = response["record"]
    return record
