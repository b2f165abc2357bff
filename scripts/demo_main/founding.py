"""The organizations found the coalition, start their nodes, and publish credentials and consents.

They use the commands that any organization uses. This module copies cards and the coalition file between them, as
people would send these files to each other.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final

from comity.node.node_dir.config import read_config, write_config
from demo_main.nodes import Node
from demo_main.object_store import ObjectStore
from demo_main.officer import OfficersBrowser
from demo_main.orchestrators import Orchestrator
from demo_main.organizations import OWN, STUDY, Organization, Subject
from demo_main.preparing import SITE, intrusions
from demo_main.processes import DemoError
from demo_main.runs import WORKER, Worker
from demo_main.stage import Stage
from ports import free_ports

CONFIG: Final = "node.toml"
PURPOSE: Final = "survival_study"
STANDING_DAYS: Final = 30
AT_ONCE: Final = 4
"""Commands that run at the same time: one for each organization."""


def found_coalition(stage: Stage) -> None:
    """From empty homes to a coalition of running nodes with credentials, consents and transitions."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        _make_homes(stage, pool)
        # Clinic North's Dagster is a service; the two others have a process that makes runs and reads their logs.
        _start_store(stage)
        for organization in (stage.cast.south, stage.cast.institute):
            stage.workers[organization.name] = Worker(stage.supervisor, organization, stage.cast.exchange)
        load_service(stage, stage.cast.north, free_ports(1)[0])
        _found_coalition(stage, pool)
        _start_nodes(stage)
        stage.store.make_bucket()
        stage.service(stage.cast.north).start()
        _publish(stage, pool)
        _found_own(stage, pool)
        stage.import_dagster_cpu_s = min(worker.wait_until_ready() for worker in stage.workers.values())


def _start_store(stage: Stage) -> None:
    """Start the object store. Clinic North and the institute get the keys of its bucket."""
    cast = stage.cast
    stage.store = ObjectStore(free_ports(1)[0])
    stage.store.start(stage.supervisor, cast.north.account, cast.north.place)
    lines = "".join(f"{name}={value}\n" for name, value in stage.store.variables.items())
    for organization in (cast.north, cast.institute):
        organization.account.file(organization.place / "study.env", lines.encode())


def load_service(stage: Stage, organization: Organization, port: int = 0) -> None:
    """Begin an organization's Dagster as a service, with a webserver if there is a port for it.

    It loads its definitions. `start` goes on when they are needed.
    """
    service = Orchestrator(stage.supervisor, organization, stage.cast, port)
    stage.services[organization.name] = service
    service.load()


def _make_homes(stage: Stage, pool: ThreadPoolExecutor) -> None:
    cast, story = stage.cast, stage.story
    with story.phase(
        "homes",
        "Each organization creates its node directory. The people and the agent create their own keys",
    ):
        done = [
            pool.submit(
                stage.comity,
                organization,
                *("node", "init", "--member", organization.member),
                *("--listen", f"/ip4/127.0.0.1/tcp/{port}", organization.home),
            )
            for organization, port in zip(
                cast.organizations, free_ports(len(cast.organizations)), strict=True
            )
        ]
        done += [
            pool.submit(stage.commands.comity, subject.account, subject.place, "key", "new", subject.key)
            for subject in cast.subjects
            # The officers' keys are made in the browser, if there is one.
            if stage.browser is None or subject not in (cast.officer, cast.institute_officer)
        ]
        for future in done:
            future.result()
        page, own_page, workers = (f"127.0.0.1:{port}" for port in free_ports(3))
        _set(cast.officer.organization, page_listen=page)
        data, drafts = str(cast.institute.assets), str(cast.institute.place / "drafts")
        _set(
            cast.institute,
            page_listen=own_page,
            workers_listen=workers,
            agents_data=(data,),
            agents_results=drafts,
        )
        modes = {organization.home.stat().st_mode & 0o777 for organization in cast.organizations}
        seen = {"the directories have mode 0700": modes == {0o700}}
        if cast.north.account.uid is not None:
            tried, problems = intrusions(cast)
            story.say(
                f"The organizations made {tried} attempts to read each other's directories or write to each"
                f" other's part of the shared directory. Of these, {tried - len(problems)} were denied."
            )
            seen["all access attempts were denied"] = not problems
        else:
            story.say(
                "All node directories have mode 0700, but one user owns them all. If you run the demo as"
                " root, each organization gets its own user and tries to read the other organizations'"
                " directories."
            )
        story.claim("homes_private", seen)


def _set(organization: Organization, **settings: Any) -> None:
    """Change the settings of an organization's node: for the web page, for workers, and for agents."""
    config = organization.home / CONFIG
    write_config(config, replace(read_config(config), **settings), replace=True)
    organization.account.give(config, 0o600)


def _found_coalition(stage: Stage, pool: ThreadPoolExecutor) -> None:
    """The institute drafts. Each organization signs with its key, and joins."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "found",
        "The institute drafts a coalition. All four organizations sign it with their own keys and join",
    ):
        drafter = cast.institute
        cards = [
            drafter.account.file(
                drafter.place / f"card-{member.name}.toml", (member.home / "card.toml").read_bytes()
            )
            for member in cast.organizations
        ]
        for name in ("policy.cedar", "policy.toml", "taxonomy.toml"):
            drafter.account.file(drafter.place / name, (SITE / name).read_bytes())
        file = drafter.place / "coalition.toml"
        stage.comity(
            drafter,
            *("coalition", "new", "--name", STUDY, "--home", drafter.home, "--out", file),
            *(part for card in cards for part in ("--card", card)),
            *("--taxonomy", drafter.place / "taxonomy.toml", "--policy", drafter.place / "policy.toml"),
        )
        carried = file.read_bytes()
        for organization in cast.organizations:
            if organization is not drafter:
                copy = organization.account.file(organization.place / "coalition.toml", carried)
                stage.comity(organization, "coalition", "sign", copy, "--home", organization.home)
                carried = copy.read_bytes()

        def join(organization: Organization) -> Any:
            copy = organization.account.file(organization.place / "coalition.toml", carried)
            return stage.comity(organization, "coalition", "join", copy, "--home", organization.home)

        joined = list(pool.map(join, cast.organizations))
        if not all(answer["complete"] for answer in joined):
            raise DemoError(f"Not all members have joined the coalition: {joined}")
        story.say(f"Created coalition {joined[0]['coalition'][:16]}: {joined[0]['tolerance']}")


def _start_nodes(stage: Stage) -> None:
    """Four processes, which meet over libp2p."""
    cast, story = stage.cast, stage.story
    with story.phase("nodes", "Four node processes start and connect to each other"):
        for organization in cast.organizations:
            stage.nodes[organization.name] = Node(stage.supervisor, organization)
            stage.nodes[organization.name].start()
        for node in stage.nodes.values():
            ready = node.wait_until_ready()
            story.say(
                f"{node.organization.title}: process {node.pid}"
                + (
                    f", user {node.organization.account.uid}"
                    if node.organization.account.uid is not None
                    else ""
                )
                + f", {ready['address']}"
            )
        everybody = [organization.member for organization in cast.organizations]
        for node in stage.nodes.values():
            node.wait_until_connected(*everybody)
        institute = cast.institute
        stage.comity(
            institute,
            *("worker", "issue", WORKER, "--asset", "**", "--days", "1"),
            *("--out", institute.place / "worker.env", "--home", institute.home),
        )
        story.say(
            "The institute's Dagster connects as a worker. It uses a token and does not read the node"
            " directory."
        )


def _publish(stage: Stage, pool: ThreadPoolExecutor) -> None:
    """Publish credentials, the owners' consents, and what the owners release."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "authority", "The organizations issue credentials, and the clinics publish their consent terms"
    ):
        automations = [pool.submit(issue_automation, stage, worker) for worker in cast.workers]
        make_officers_key(stage, cast.officer, stage.browser)
        people = [
            *(pool.submit(issue, stage, steward, "--class", "data-steward",
                          "--asset", f"{steward.organization.member}/**", "--purpose", PURPOSE)
              for steward in cast.stewards.values()),
            pool.submit(issue, stage, cast.officer, "--class", "data-protection-officer", "--action", "approve",
                        "--asset", f"{cast.institute.member}/pooled", "--purpose", PURPOSE),
            pool.submit(issue, stage, cast.operator, "--class", "analyst", "--class", "analyst/agent",
                        "--asset", f"{cast.institute.member}/**", "--purpose", PURPOSE, "--delegations", "1"),
        ]  # fmt: skip
        consents: list[tuple[Organization, str]] = [
            (cast.north, "*=live"),
            (cast.south, f"*=standing:{STANDING_DAYS}"),
        ]
        own = [
            pool.submit(
                stage.comity, owner, "owner-policy", "publish", "--consent", consent, "--home", owner.home
            )
            for owner, consent in consents
        ]
        transitions = {owner.member: pool.submit(_release, stage, owner) for owner, _ in consents}
        for future in (*automations, *people, *own):
            future.result()
        stage.transitions = {member: future.result() for member, future in transitions.items()}
        _delegate(stage)
        story.say(
            "; ".join(f"{owner.title} consent: {consent.removeprefix('*=')}" for owner, consent in consents)
        )
        story.say(
            f"{cast.operator.spiffe} delegates the drafts and outcomes assets to {cast.agent.spiffe}. Both"
            " clinics waive their consent rights over the institute's `survival` asset, and over nothing"
            " else."
        )


def _found_own(stage: Stage, pool: ThreadPoolExecutor) -> None:
    """Each clinic founds a coalition of one for its patients. Its steward gets a credential there, too."""

    def found_one(steward: Subject) -> None:
        clinic = steward.organization
        found_further(stage, OWN, clinic)
        public = clinic.place / f"{steward.place.name}.pub.json"
        stage.comity(
            clinic,
            *("credential", "issue", "--subject", steward.path, "--kind", "person", "--public", public),
            *("--class", "data-steward", "--coalition", OWN, "--home", clinic.home),
        )

    with stage.story.phase(
        "own", "Each clinic governs its patient data with its own rules, in a single-member coalition"
    ):
        list(pool.map(found_one, stage.cast.stewards.values()))


def found_further(
    stage: Stage, name: str, drafter: Organization, *others: Organization, publisher: str = ""
) -> None:
    """Running nodes join one more coalition, with the policy in the site's folder of this name."""
    folder = drafter.account.folder(drafter.place / name)
    for file in (*(SITE / name).iterdir(), SITE / "taxonomy.toml"):
        drafter.account.file(folder / file.name, file.read_bytes())
    cards = [
        drafter.account.file(folder / f"card-{member.name}.toml", (member.home / "card.toml").read_bytes())
        for member in (drafter, *others)
    ]
    file = drafter.place / f"{name}.toml"
    stage.comity(
        drafter,
        *("coalition", "new", "--name", name, "--home", drafter.home, "--out", file),
        *(part for card in cards for part in ("--card", card)),
        *("--taxonomy", folder / "taxonomy.toml", "--policy", folder / "policy.toml"),
        *(("--publisher", publisher) if publisher else ()),
    )
    for organization in others:
        file = organization.account.file(organization.place / file.name, file.read_bytes())
        stage.comity(organization, "coalition", "sign", file, "--home", organization.home)
    for organization in (drafter, *others):
        copy = organization.account.file(organization.place / file.name, file.read_bytes())
        stage.comity(organization, "coalition", "join", copy, "--home", organization.home)
    issue_automation(stage, drafter, name)


def issue_automation(stage: Stage, organization: Organization, coalition: str = STUDY) -> None:
    """A credential for runs that nobody asked for. It belongs to the node's own key."""
    stage.comity(
        organization,
        *("credential", "issue", "--subject", "automation/dagster", "--kind", "automation", "--node-key"),
        *("--class", "data-steward", "--purpose", PURPOSE, "--home", organization.home),
        *("--coalition", coalition),
    )


def make_officers_key(stage: Stage, officer: Subject, browser: OfficersBrowser | None) -> None:
    """An officer makes a key in the page of the own node. Its public half goes into a file."""
    if browser is None:
        return
    organization = officer.organization
    link = stage.comity(organization, "page", "--home", organization.home)["link"]
    officer.account.file(officer.public, browser.make_key(link).encode())


def issue(stage: Stage, subject: Subject, *more: str) -> None:
    """A person's credential, signed by the organization's key."""
    organization = subject.organization
    public = organization.account.file(
        organization.place / f"{subject.place.name}.pub.json", subject.public.read_bytes()
    )
    done = stage.comity(
        organization,
        *("credential", "issue", "--subject", subject.path, "--kind", "person", "--public", public),
        *more,
        *("--home", organization.home),
    )
    stage.credentials[subject.path] = done["credential"]


def _delegate(stage: Stage) -> None:
    """The agent's credential, signed by the operator's own key, and handed to the agent."""
    cast = stage.cast
    agent, operator = cast.agent, cast.operator
    public = operator.account.file(operator.place / f"{agent.place.name}.pub.json", agent.public.read_bytes())
    out = operator.place / "agent.credential"
    done = stage.commands.comity(
        operator.account,
        operator.place,
        *("credential", "issue", "--subject", agent.path, "--kind", "agent", "--public", public),
        *("--class", "analyst/agent", "--asset", f"{cast.institute.member}/drafts/**", "--purpose", PURPOSE),
        *("--asset", f"{cast.institute.member}/outcomes", "--read", "survival", "--read", "drafts/**"),
        *("--under", stage.credentials[operator.path], "--key", operator.key, "--days", "7"),
        *("--home", operator.organization.home, "--out", out, "--publish"),
    )
    stage.credentials[agent.path] = done["credential"]
    agent.account.file(agent.place / out.name, out.read_bytes())


def _release(stage: Stage, organization: Organization) -> str:
    asset = f"{stage.cast.institute.member}/survival"
    done = stage.comity(
        organization,
        *("transition", "publish", "--asset", asset, "--purpose", PURPOSE, "--home", organization.home),
    )
    record: str = done["record"]
    return record
