"""The work itself: patients are released, pooled under an approval, and survival is estimated from them.

Each phase acts, and then reads what happened from event logs, nodes and files. It reports only what it read.
"""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import pandas as pd

from comity.attestation.authority.signing import compute_key_id
from comity.node.node_dir.keystore import get_public_key_path, load_public_key
from comity.protocol.decision_inputs.extracts import get_extract_source
from demo_main.commands import program
from demo_main.organizations import OWN, Organization
from demo_main.patients import (
    NORTH,
    SOUTH,
    STUDIED,
    clinic_patients,
    fit_directly,
    fits_of_table,
    greatest_difference,
    released_directly,
)
from demo_main.processes import DemoError
from demo_main.runs import RUN_S, WORKER, Run, environment_of
from demo_main.stage import Stage

EQUAL: Final = 1e-9
RELEASED: Final = ("**",)
"""The assets that a ticket for the job `release` names. Partners read the ticket, so it names no internal asset."""


def release(stage: Stage) -> None:
    """Both clinics at once: Clinic North over its webserver and daemon, Clinic South by Dagster's command line."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "release", "Both clinics release patient data at the same time, at the request of their data stewards"
    ):
        with ThreadPoolExecutor(2) as pool:
            north = pool.submit(_launched, stage)
            south = pool.submit(_executed, stage)
            runs = {"north": north.result(), "south": south.result()}
        for organization, institutions in ((cast.north, NORTH), (cast.south, SOUTH)):
            run = runs[organization.name]
            require_made(run, "patients", "released")
            own = clinic_patients(stage.patients, institutions)
            _look_at_patients(stage, organization, run, len(own))
            _look_at_released(stage, organization, run, released_directly(own))


def _launched(stage: Stage) -> Run:
    """A run of Clinic North. Its steward launches the run over GraphQL, and its daemon starts it after the decision."""
    service = stage.service(stage.cast.north)
    service.wait_until_ready()
    steward = stage.cast.stewards["north"]
    answer = stage.commands.comity(
        steward.account,
        steward.place,
        *("launch", "release", "--url", service.url, "--wait", str(int(RUN_S))),
        *("--key", steward.key, "--credential", stage.credentials[steward.path]),
        *(part for asset in RELEASED for part in ("--asset", f"{steward.organization.member}/{asset}")),
        *("--home", steward.organization.home),
    )
    stage.launched = answer["run"]
    state = service.wait_for(answer["run"], "SUCCESS", outcome="restrict", launch="handed")
    run = service.read(answer["run"])
    permit = (
        stage.node(stage.cast.north)
        .client()
        .with_coalition(OWN)
        .get_decision(run.made["patients"]["comity/permit"])
    )
    began = run.events.get("PIPELINE_START", 0.0)
    stage.story.say(
        f"Clinic North: the steward launches run {run.id[:8]} through GraphQL. The run waits for the"
        f" decision and starts {began - permit['t']:.0f} s after the permit is issued."
    )
    stage.story.claim(
        "launched_by_daemon",
        {
            "the run was queued": "PIPELINE_ENQUEUED" in run.events,
            "the decision came before the run started": state.tags["comity/launch"] == "handed"
            and permit["t"] <= began,
            "the steward is the requester": stage.requester(stage.cast.north, run) == steward.spiffe,
        },
        records=_ids("north", run.made["released"]) | {"ticket": answer["ticket"]},
        runs={"launched": run.id},
    )
    return run


def _executed(stage: Stage) -> Run:
    """A run of Clinic South by `dagster job execute`, read back from the event log."""
    south = stage.cast.south
    ticket = stage.ticket(stage.cast.stewards["south"], "release", *RELEASED)
    project = south.project_folder
    words = ("-f", str(project / "definitions.py"), "-d", str(project), "-j", "release")
    done = stage.supervisor.run(
        [program("dagster"), "job", "execute", *words],
        south.account,
        environment_of(south, stage.cast.exchange, {"COMITY_TICKET": str(ticket)}),
        south.place,
        RUN_S,
    )
    run = stage.worker(south).read("release")
    if not run.succeeded and not run.failed:
        raise DemoError(
            f"`dagster job execute -j release` exited with status {done.status}:\n{done.errors[-4000:]}"
        )
    return run


def require_made(run: Run, *assets: str) -> None:
    """Check that a run has made these assets.

    Raises:
        DemoError: it has not, with what Dagster says.
    """
    if not run.succeeded or set(assets) - set(run.made):
        raise DemoError(f"Run {run.id} of job {run.job} has status {run.status}: {run.description()}")


def _look_at_patients(stage: Stage, organization: Organization, run: Run, rows: int) -> None:
    """Check the asset that is permitted whole, and stays at home."""
    metadata = run.made["patients"]
    own = stage.node(organization).client().with_coalition(OWN)
    permit: dict[str, Any] = dict(own.get_decision(metadata["comity/permit"]))
    content = own.get_record(metadata["comity/record"])["body"]["content"]
    name = f"{organization.member}/patients".encode()
    partners = [other for other in stage.cast.organizations if other is not organization]
    stores = [file for partner in partners for file in partner.home.glob("store*")]
    stage.story.claim(
        "decided_at_home",
        {
            "only the clinic voted": [vote["member"] for vote in permit["votes"]] == [organization.member],
            "the asset name is absent from the partners' stores": bool(stores)
            and not any(name in f.read_bytes() for f in stores),
        },
        records=_ids(organization.name, metadata),
    )
    home = organization.assets / "patients"
    away = stage.cast.exchange / organization.member / "patients"
    stage.story.say(
        f"{organization.title}: patients -> {permit['outcome']}: {content['rows']} rows with all"
        f" {len(content['columns'])} columns. The clinic decided alone, and its partners have no record of"
        " this asset."
    )
    stage.story.claim(
        "executed",
        {
            "executed": (metadata["comity/outcome"], permit["outcome"]) == ("execute", "execute"),
            "all rows were written": content["rows"] == rows,
            "the asset is stored only at the clinic": home.exists() and not away.exists(),
        },
        records=_ids(organization.name, metadata),
        runs={organization.name: run.id},
    )


def _look_at_released(stage: Stage, organization: Organization, run: Run, expected: pd.DataFrame) -> None:
    """Check the asset that is permitted in part: its columns, its rows, and the values that are withheld."""
    metadata = run.made["released"]
    permit = stage.decision(organization, metadata["comity/permit"])
    content = stage.record(organization, metadata["comity/record"])["body"]["content"]
    stage.rows_released += content["rows"]
    if organization is stage.cast.south:
        stage.released_before = metadata["comity/record"]
    path = stage.cast.exchange / organization.member / "released.parquet"
    table = pd.read_parquet(path)
    in_bucket = organization is not stage.cast.north or stage.store.holds(
        f"{organization.member}/released.parquet", path.read_bytes()
    )
    obligations = [term["message"] or term["code"] for term in metadata.get("comity/obligations", [])]
    stage.story.say(
        f"{organization.title}: released -> {permit['outcome']}: {content['rows']} rows, columns"
        f" {', '.join(content['columns'])}. Withheld:"
        f" {', '.join(metadata.get('comity/columns_withheld', []))}. Obligations: {'; '.join(obligations)}"
    )
    withheld = [row for row in stage.withheld(organization) if row["asset"].endswith("/released")]
    for row in withheld:
        stage.story.say(
            f"    Withheld rows (listed only at the clinic): {row['rows']} with {row['column']} ="
            f" {', '.join(row['values'])}"
        )
    stage.story.claim(
        "restricted",
        {
            "restricted": (metadata["comity/outcome"], permit["outcome"]) == ("restrict", "restrict"),
            "columns": tuple(content["columns"]) == tuple(table.columns) == STUDIED,
            "the output has the expected rows": content["rows"] == len(table)
            and table.equals(expected.reset_index(drop=True)),
            "the bucket has the same file": in_bucket,
            "the count of withheld rows matches": sum(row["rows"] for row in withheld)
            == metadata.get("comity/rows_withheld"),
        },
        records=_ids(organization.name, metadata),
        runs={organization.name: run.id},
    )


def _ids(name: str, metadata: Any) -> dict[str, str]:
    """The records that a materialization names."""
    return {
        f"{name}_{what}": metadata[f"comity/{key}"]
        for what, key in (("intent", "intent"), ("permit", "permit"), ("actuation", "record"))
    }


def pool(stage: Stage) -> None:
    """The institute's sensor asks for the pooling. The run is held until another organization approves."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "defer",
        "The institute's sensor detects the released data and requests to pool it, which requires an"
        " approval",
    ):
        worker = stage.worker(cast.institute)
        held = worker.wait("make_pooled", "QUEUED", hold="held")
        intent = held.tags["comity/intent"]
        story.say(f"Run {held.id[:8]} is held in the Dagster queue. Waiting for: {held.tags['comity/needs']}")
        waiting = {row["intent"] for row in stage.node(cast.institute).client().list_waiting_intents()}
        before = stage.intent(intent)
        way = give_approval(stage, intent)
        run = worker.wait("make_pooled", "SUCCESS", "FAILURE", "CANCELED")
        require_made(run, "pooled")
        metadata = run.made["pooled"]
        (approval,) = _approvals(stage, intent)
        record = stage.record(cast.institute, approval)
        rows = stage.record(cast.institute, metadata["comity/record"])["body"]["content"]["rows"]
        story.say(
            f"{way}. The held run resumes automatically under the same intent ({intent[:16]}): pooled ->"
            f" {metadata['comity/outcome']}, {rows} rows."
        )
        away = cast.officer.organization
        story.claim(
            "deferred_then_executed",
            {
                "the intent was deferred": intent in waiting
                and before["standing"] == "deferred"
                and not before["permit"],
                "the same intent was used": metadata["comity/intent"] == intent
                and intent in record["header"]["subject"],
                "another organization approved it": record["member"] == away.member,
                "the approver's key is not the requester's key": record["header"]["key"]
                not in key_ids(cast.institute.place),
            },
            records={"approval": approval, **_ids("pooled", metadata)},
            runs={"executed": run.id},
        )
        story.claim(
            "held_run_released",
            {
                "the run was held in the queue": (held.status, held.tags["comity/hold"])
                == ("QUEUED", "held"),
                "nothing was materialized before the approval": not held.made,
                "the same run resumed": (run.id, run.tags.get("comity/hold")) == (held.id, "released"),
                "a sensor requested the run": run.tags.get("dagster/sensor_name") == "pooling",
            },
            records={"approval": approval, **_ids("pooled", metadata)},
            runs={"released": run.id},
        )


def _approvals(stage: Stage, intent: str) -> list[str]:
    """Ids of the approvals of an intent that the institute's node holds."""
    return [row["approval"] for row in stage.intent(intent)["approvals"]]


def give_approval(stage: Stage, intent: str) -> str:
    """Have the officer of Clinic South approve, at that clinic's node. Returns a sentence about it."""
    officer = stage.cast.officer
    away = officer.organization
    if stage.browser is None:
        stage.comity(
            away,
            *("approve", intent, "--yes", "--key", officer.key, "--home", away.home),
            *("--credential", stage.credentials[officer.path]),
        )
        return (
            f"{officer.title.capitalize()} at {away.title} approves with `comity approve`, using a key that"
            f" is stored in {officer.place.name}/ rather than at the institute"
        )
    stage.browser.approve(intent, stage.results / "approval.png")
    return (
        f"{officer.title.capitalize()} at {away.title} approves in the web UI of the clinic's node, using a"
        " key that was created in the browser and cannot be exported"
    )


def key_ids(place: Path) -> set[str]:
    """The ids of the private keys that lie anywhere below a folder. Keys of certificates for TLS sign no records."""
    public = (get_public_key_path(path) for path in place.rglob("*.pem"))
    return {compute_key_id(load_public_key(path)).hex() for path in public if path.exists()}


def spelled(terms: list[dict[str, Any]]) -> str:
    """Causes or needs in words."""
    return "; ".join(term["message"] or f"{term['code']} {term['parameters']}" for term in terms)


def estimate(stage: Stage) -> None:
    """The institute estimates survival. The result is the same without Comity, and belongs to the institute alone."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "transition",
        "The institute estimates survival. Both clinics have waived their consent rights over the result",
    ):
        run = stage.make("make_survival")
        require_made(run, "survival")
        metadata = run.made["survival"]
        stage.survival = metadata["comity/record"]
        table = pd.read_parquet(cast.institute.assets / "survival.parquet")
        stage.fits = fits_of_table(table)
        stage.direct = fit_directly(released_directly(stage.patients))
        difference = greatest_difference(stage.fits, stage.direct)
        story.say(
            f"survival -> {metadata['comity/outcome']}: Kaplan-Meier curves by sex and a Cox model,"
            f" {len(stage.fits)} estimates in total. Fitting the same rows without Comity gives results that"
            f" differ by at most {difference:.1e}."
        )
        story.claim(
            "curves_equal",
            {"the estimates match to within 1e-9": difference <= EQUAL},
            records=_ids("survival", metadata),
            runs={"survival": run.id},
        )
        logs = "".join(path.read_text() for path in cast.institute.logs.glob("node-*.log"))
        story.claim(
            "worked_without_home",
            {"the worker appears in the node's log": f'"worker": "{WORKER}"' in logs},
            records=_ids("survival", metadata),
            runs={"survival": run.id},
        )
        actuation = stage.record(cast.institute, stage.survival)
        (source,) = actuation["body"]["inputs"]
        before = stage.record(cast.institute, source)["header"]["governance"]["owners"]
        after = actuation["header"]["governance"]["owners"]
        story.say(
            f"Owners of `pooled`: {_named(stage, before)}. Owners of `survival`: {_named(stage, after)}. The"
            " clinics' signed waivers apply only to `survival`."
        )
        story.claim(
            "owners_released",
            {
                "the clinics own `pooled`": {cast.north.member, cast.south.member} <= set(before),
                "only the institute owns `survival`": after == [cast.institute.member],
            },
            records={"pooled_actuation": source, "survival_actuation": stage.survival}
            | {f"transition_{member}": record for member, record in stage.transitions.items()},
        )


def _named(stage: Stage, members: list[str]) -> str:
    return ", ".join(stage.cast.titles[member] for member in members)


def delegate(stage: Stage) -> None:
    """An agent makes what was delegated to it, and asks for one asset more."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "agent",
        "An agent at the institute works with its own key, under a credential delegated by an operator",
    ):
        inside = as_agent(stage, "make_events_by_ecog", "drafts/events_by_ecog")
        require_made(inside, "drafts/events_by_ecog")
        metadata = inside.made["drafts/events_by_ecog"]
        asked = stage.record(cast.institute, metadata["comity/intent"])["body"]
        link = stage.record(cast.institute, asked["credential"])
        delegator = stage.record(cast.institute, link["header"]["authority"])["body"]["subject"]
        makes = [pattern for pattern in link["body"]["assets"] if not get_extract_source(pattern)]
        story.say(
            f"{asked['requester']} requests drafts/events_by_ecog, a count of deaths ->"
            f" {metadata['comity/outcome']}. {delegator} delegated {', '.join(makes)} to this agent."
        )
        story.claim(
            "agent_admitted",
            {
                "the agent is the requester": asked["requester"] == cast.agent.spiffe,
                "the agent used its own key": link["body"]["key"]["value"]
                == load_public_key(cast.agent.public).value.hex(),
                "the operator delegated the credential": delegator == cast.operator.spiffe,
            },
            records={
                "credential": asked["credential"],
                "delegation": link["header"]["authority"],
                **_ids("draft", metadata),
            },
            runs={"admitted": inside.id},
        )
        outside = as_agent(stage, "make_survival", "survival")
        failure = outside.failure()
        causes = failure.get("comity/causes", [])
        bound: dict[str, Any] = next((c["parameters"] for c in causes if c["code"] == "credential_bound"), {})
        intent = stage.intent(failure["comity/intent"])
        story.say(
            f"The same agent requests survival -> {failure.get('comity/outcome')}: {bound.get('wanted')} is"
            f" outside the {bound.get('bound')} that its credential allows."
        )
        story.claim(
            "agent_refused",
            {
                "refused": failure.get("comity/outcome") == "refuse" and bool(intent["refusal"]),
                "nothing was materialized": not outside.made,
                "the agent is the requester": intent["requester"] == cast.agent.spiffe,
                "the exceeded limit is reported": (bound.get("bound"), bound.get("wanted"))
                == ("assets", f"{cast.institute.member}/survival"),
            },
            records={"intent": intent["intent"], "refusal": intent["refusal"]},
            runs={"refused": outside.id},
        )


def as_agent(stage: Stage, job: str, asset: str) -> Run:
    """A run that the agent asks for, with a launch ticket that it signs for this run with its own key."""
    run = str(uuid.uuid4())
    return stage.make(job, run, COMITY_TICKET=str(stage.ticket(stage.cast.agent, job, asset, run=run)))
