"""The demo's main pipeline, which releases patient data, pools it after an approval, and estimates survival.

Each phase performs its actions and then reads the results from event logs, nodes, and files. It reports only what it
read.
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
from demo_main.commands import get_program_path
from demo_main.organizations import OWN, Organization
from demo_main.patients import (
    NORTH_INSTITUTIONS,
    SOUTH_INSTITUTIONS,
    STUDY_COLUMNS,
    compute_expected_release,
    compute_max_difference,
    extract_estimates,
    fit_survival_models,
    select_clinic_patients,
)
from demo_main.processes import DemoError
from demo_main.runs import RUN_TIMEOUT_S, WORKER_NAME, RunSummary, build_organization_environment
from demo_main.stage import DemoState

TOLERANCE: Final = 1e-9
RELEASE_TICKET_ASSETS: Final = ("**",)
"""The asset patterns in a ticket for the `release` job. Partners can read the ticket, so it does not mention any
internal asset.
"""


def release_patient_data(stage: DemoState) -> None:
    """Run both clinics' `release` jobs concurrently, and check their outputs.

    Clinic North uses its Dagster webserver and daemon, and Clinic South uses the Dagster CLI.
    """
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "release", "Both clinics release patient data at the same time, at the request of their data stewards"
    ):
        with ThreadPoolExecutor(2) as pool:
            north = pool.submit(_launch_north_release, stage)
            south = pool.submit(_execute_south_release, stage)
            runs = {"north": north.result(), "south": south.result()}
        for organization, institutions in (
            (cast.north, NORTH_INSTITUTIONS),
            (cast.south, SOUTH_INSTITUTIONS),
        ):
            run = runs[organization.name]
            require_materialized(run, "patients", "released")
            clinic_rows = select_clinic_patients(stage.patients, institutions)
            _check_patients_asset(stage, organization, run, len(clinic_rows))
            _check_released_asset(stage, organization, run, compute_expected_release(clinic_rows))


def _launch_north_release(stage: DemoState) -> RunSummary:
    """Have Clinic North's steward launch `release` over GraphQL, and check that it starts only after the decision."""
    service = stage.get_service(stage.cast.north)
    service.wait_until_ready()
    steward = stage.cast.stewards["north"]
    response = stage.commands.run_comity(
        steward.account,
        steward.place,
        *("launch", "release", "--url", service.url, "--wait", str(int(RUN_TIMEOUT_S))),
        *("--key", steward.key, "--credential", stage.credentials[steward.path]),
        *(
            part
            for asset in RELEASE_TICKET_ASSETS
            for part in ("--asset", f"{steward.organization.member}/{asset}")
        ),
        *("--home", steward.organization.home),
    )
    stage.launched = response["run"]
    state = service.wait_for_run(response["run"], "SUCCESS", outcome="restrict", launch="handed")
    run = service.read_run(response["run"])
    permit = (
        stage.get_node(stage.cast.north)
        .create_client()
        .with_coalition(OWN)
        .get_decision(run.made["patients"]["comity/permit"])
    )
    began = run.events.get("PIPELINE_START", 0.0)
    stage.story.print_message(
        f"Clinic North: the steward launches run {run.id[:8]} through GraphQL. The run waits for the"
        f" decision and starts {began - permit['t']:.0f} s after the permit is issued."
    )
    stage.story.record_check(
        "launched_by_daemon",
        {
            "the run was queued": "PIPELINE_ENQUEUED" in run.events,
            "the decision came before the run started": state.tags["comity/launch"] == "handed"
            and permit["t"] <= began,
            "the steward is the requester": stage.find_requester(stage.cast.north, run) == steward.spiffe,
        },
        records=_get_prefixed_record_ids("north", run.made["released"]) | {"ticket": response["ticket"]},
        runs={"launched": run.id},
    )
    return run


def _execute_south_release(stage: DemoState) -> RunSummary:
    """Run Clinic South's `release` job with `dagster job execute`, and read the run from the event log."""
    south = stage.cast.south
    ticket = stage.issue_ticket(stage.cast.stewards["south"], "release", *RELEASE_TICKET_ASSETS)
    project = south.project_folder
    arguments = ("-f", str(project / "definitions.py"), "-d", str(project), "-j", "release")
    result = stage.supervisor.run(
        [get_program_path("dagster"), "job", "execute", *arguments],
        south.account,
        build_organization_environment(south, stage.cast.exchange, {"COMITY_TICKET": str(ticket)}),
        south.place,
        RUN_TIMEOUT_S,
    )
    run = stage.get_worker(south).read_latest_run("release")
    if not run.succeeded and not run.failed:
        raise DemoError(
            f"`dagster job execute -j release` exited with status {result.status}:\n{result.errors[-4000:]}"
        )
    return run


def require_materialized(run: RunSummary, *assets: str) -> None:
    """Check that a run succeeded and materialized all of `assets`.

    Raises:
        `DemoError`: if it did not. The message includes Dagster's description of the failure.
    """
    if not run.succeeded or set(assets) - set(run.made):
        raise DemoError(
            f"Run {run.id} of job {run.job} has status {run.status}: {run.get_failure_description()}"
        )


def _check_patients_asset(stage: DemoState, organization: Organization, run: RunSummary, rows: int) -> None:
    """Check that a clinic's `patients` asset was written in full and stayed within the clinic."""
    metadata = run.made["patients"]
    client = stage.get_node(organization).create_client().with_coalition(OWN)
    permit: dict[str, Any] = dict(client.get_decision(metadata["comity/permit"]))
    content = client.get_record(metadata["comity/record"])["body"]["content"]
    name = f"{organization.member}/patients".encode()
    partners = [other for other in stage.cast.organizations if other is not organization]
    stores = [file for partner in partners for file in partner.home.glob("store*")]
    stage.story.record_check(
        "decided_at_home",
        {
            "only the clinic voted": [vote["member"] for vote in permit["votes"]] == [organization.member],
            "the asset name is absent from the partners' stores": bool(stores)
            and not any(name in f.read_bytes() for f in stores),
        },
        records=_get_prefixed_record_ids(organization.name, metadata),
    )
    local_path = organization.assets / "patients"
    exchange_path = stage.cast.exchange / organization.member / "patients"
    stage.story.print_message(
        f"{organization.title}: patients -> {permit['outcome']}: {content['rows']} rows with all"
        f" {len(content['columns'])} columns. The clinic decided alone, and its partners have no record of"
        " this asset."
    )
    stage.story.record_check(
        "executed",
        {
            "executed": (metadata["comity/outcome"], permit["outcome"]) == ("execute", "execute"),
            "all rows were written": content["rows"] == rows,
            "the asset is stored only at the clinic": local_path.exists() and not exchange_path.exists(),
        },
        records=_get_prefixed_record_ids(organization.name, metadata),
        runs={organization.name: run.id},
    )


def _check_released_asset(
    stage: DemoState, organization: Organization, run: RunSummary, expected: pd.DataFrame
) -> None:
    """Check the columns, rows, and withheld values of a clinic's restricted `released` asset."""
    metadata = run.made["released"]
    permit = stage.fetch_decision(organization, metadata["comity/permit"])
    content = stage.fetch_record(organization, metadata["comity/record"])["body"]["content"]
    stage.rows_released += content["rows"]
    if organization is stage.cast.south:
        stage.released_before = metadata["comity/record"]
    path = stage.cast.exchange / organization.member / "released.parquet"
    table = pd.read_parquet(path)
    in_bucket = organization is not stage.cast.north or stage.store.contains_version(
        f"{organization.member}/released.parquet", path.read_bytes()
    )
    obligations = [
        obligation["message"] or obligation["code"] for obligation in metadata.get("comity/obligations", [])
    ]
    stage.story.print_message(
        f"{organization.title}: released -> {permit['outcome']}: {content['rows']} rows, columns"
        f" {', '.join(content['columns'])}. Withheld:"
        f" {', '.join(metadata.get('comity/columns_withheld', []))}. Obligations: {'; '.join(obligations)}"
    )
    withheld = [row for row in stage.list_withheld_data(organization) if row["asset"].endswith("/released")]
    for row in withheld:
        stage.story.print_message(
            f"    Withheld rows (listed only at the clinic): {row['rows']} with {row['column']} ="
            f" {', '.join(row['values'])}"
        )
    stage.story.record_check(
        "restricted",
        {
            "restricted": (metadata["comity/outcome"], permit["outcome"]) == ("restrict", "restrict"),
            "columns": tuple(content["columns"]) == tuple(table.columns) == STUDY_COLUMNS,
            "the output has the expected rows": content["rows"] == len(table)
            and table.equals(expected.reset_index(drop=True)),
            "the bucket has the same file": in_bucket,
            "the count of withheld rows matches": sum(row["rows"] for row in withheld)
            == metadata.get("comity/rows_withheld"),
        },
        records=_get_prefixed_record_ids(organization.name, metadata),
        runs={organization.name: run.id},
    )


def _get_prefixed_record_ids(name: str, metadata: Any) -> dict[str, str]:
    """Return the intent, permit, and record IDs from a materialization's metadata, with keys prefixed by `name`."""
    return {
        f"{name}_{what}": metadata[f"comity/{key}"]
        for what, key in (("intent", "intent"), ("permit", "permit"), ("actuation", "record"))
    }


def pool_after_approval(stage: DemoState) -> None:
    """Check that the institute's sensor-triggered pooling run is held until another organization approves it."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "defer",
        "The institute's sensor detects the released data and requests to pool it, which requires an"
        " approval",
    ):
        worker = stage.get_worker(cast.institute)
        held_run = worker.wait_for_run("make_pooled", "QUEUED", hold="held")
        intent = held_run.tags["comity/intent"]
        story.print_message(
            f"Run {held_run.id[:8]} is held in the Dagster queue. Waiting for: {held_run.tags['comity/needs']}"
        )
        waiting = {
            row["intent"] for row in stage.get_node(cast.institute).create_client().list_waiting_intents()
        }
        before = stage.fetch_intent(intent)
        approval_message = approve_as_officer(stage, intent)
        run = worker.wait_for_run("make_pooled", "SUCCESS", "FAILURE", "CANCELED")
        require_materialized(run, "pooled")
        metadata = run.made["pooled"]
        (approval,) = _list_approval_ids(stage, intent)
        record = stage.fetch_record(cast.institute, approval)
        rows = stage.fetch_record(cast.institute, metadata["comity/record"])["body"]["content"]["rows"]
        story.print_message(
            f"{approval_message}. The held run resumes automatically under the same intent ({intent[:16]}): pooled ->"
            f" {metadata['comity/outcome']}, {rows} rows."
        )
        approving_organization = cast.officer.organization
        story.record_check(
            "deferred_then_executed",
            {
                "the intent was deferred": intent in waiting
                and before["standing"] == "deferred"
                and not before["permit"],
                "the same intent was used": metadata["comity/intent"] == intent
                and intent in record["header"]["subject"],
                "another organization approved it": record["member"] == approving_organization.member,
                "the approver's key is not the requester's key": record["header"]["key"]
                not in find_key_ids(cast.institute.place),
            },
            records={"approval": approval, **_get_prefixed_record_ids("pooled", metadata)},
            runs={"executed": run.id},
        )
        story.record_check(
            "held_run_released",
            {
                "the run was held in the queue": (held_run.status, held_run.tags["comity/hold"])
                == ("QUEUED", "held"),
                "nothing was materialized before the approval": not held_run.made,
                "the same run resumed": (run.id, run.tags.get("comity/hold")) == (held_run.id, "released"),
                "a sensor requested the run": run.tags.get("dagster/sensor_name") == "pooling",
            },
            records={"approval": approval, **_get_prefixed_record_ids("pooled", metadata)},
            runs={"released": run.id},
        )


def _list_approval_ids(stage: DemoState, intent: str) -> list[str]:
    """Return the IDs of the approvals that the institute's node has received for an intent."""
    return [row["approval"] for row in stage.fetch_intent(intent)["approvals"]]


def approve_as_officer(stage: DemoState, intent: str) -> str:
    """Have Clinic South's officer approve an intent at the clinic's node, and return a description of how."""
    officer = stage.cast.officer
    organization = officer.organization
    if stage.browser is None:
        stage.run_comity(
            organization,
            *("approve", intent, "--yes", "--key", officer.key, "--home", organization.home),
            *("--credential", stage.credentials[officer.path]),
        )
        return (
            f"{officer.title.capitalize()} at {organization.title} approves with `comity approve`, using a key that"
            f" is stored in {officer.place.name}/ rather than at the institute"
        )
    stage.browser.approve_intent(intent, stage.results / "approval.png")
    return (
        f"{officer.title.capitalize()} at {organization.title} approves in the web UI of the clinic's node, using a"
        " key that was created in the browser and cannot be exported"
    )


def find_key_ids(place: Path) -> set[str]:
    """Return the IDs of all signing keys under a folder. TLS keys are excluded, because they do not sign records."""
    public = (get_public_key_path(path) for path in place.rglob("*.pem"))
    return {compute_key_id(load_public_key(path)).hex() for path in public if path.exists()}


def format_reasons(terms: list[dict[str, Any]]) -> str:
    """Format a list of causes or needs (unmet requirements) as one line of text."""
    return "; ".join(reason["message"] or f"{reason['code']} {reason['parameters']}" for reason in terms)


def estimate_survival(stage: DemoState) -> None:
    """Estimate survival, and check that the result matches a fit without Comity and that only the institute owns it."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "transition",
        "The institute estimates survival. Both clinics have waived their consent rights over the result",
    ):
        run = stage.run_institute_job("make_survival")
        require_materialized(run, "survival")
        metadata = run.made["survival"]
        stage.survival = metadata["comity/record"]
        table = pd.read_parquet(cast.institute.assets / "survival.parquet")
        stage.fits = extract_estimates(table)
        stage.direct = fit_survival_models(compute_expected_release(stage.patients))
        difference = compute_max_difference(stage.fits, stage.direct)
        story.print_message(
            f"survival -> {metadata['comity/outcome']}: Kaplan-Meier curves by sex and a Cox model,"
            f" {len(stage.fits)} estimates in total. Fitting the same rows without Comity gives results that"
            f" differ by at most {difference:.1e}."
        )
        story.record_check(
            "curves_equal",
            {"the estimates match to within 1e-9": difference <= TOLERANCE},
            records=_get_prefixed_record_ids("survival", metadata),
            runs={"survival": run.id},
        )
        logs = "".join(path.read_text() for path in cast.institute.logs.glob("node-*.log"))
        story.record_check(
            "worked_without_home",
            {"the worker appears in the node's log": f'"worker": "{WORKER_NAME}"' in logs},
            records=_get_prefixed_record_ids("survival", metadata),
            runs={"survival": run.id},
        )
        materialization = stage.fetch_record(cast.institute, stage.survival)
        (source,) = materialization["body"]["inputs"]
        before = stage.fetch_record(cast.institute, source)["header"]["governance"]["owners"]
        after = materialization["header"]["governance"]["owners"]
        story.print_message(
            f"Owners of `pooled`: {_format_member_titles(stage, before)}. Owners of `survival`:"
            f" {_format_member_titles(stage, after)}. The"
            " clinics' signed waivers apply only to `survival`."
        )
        story.record_check(
            "owners_released",
            {
                "the clinics own `pooled`": {cast.north.member, cast.south.member} <= set(before),
                "only the institute owns `survival`": after == [cast.institute.member],
            },
            records={"pooled_actuation": source, "survival_actuation": stage.survival}
            | {f"transition_{member}": record for member, record in stage.transitions.items()},
        )


def _format_member_titles(stage: DemoState, members: list[str]) -> str:
    return ", ".join(stage.cast.titles[member] for member in members)


def check_agent_delegation(stage: DemoState) -> None:
    """Check that an agent can materialize an asset that was delegated to it, but is refused any other asset."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "agent",
        "An agent at the institute works with its own key, under a credential delegated by an operator",
    ):
        permitted_run = run_job_as_agent(stage, "make_events_by_ecog", "drafts/events_by_ecog")
        require_materialized(permitted_run, "drafts/events_by_ecog")
        metadata = permitted_run.made["drafts/events_by_ecog"]
        intent_body = stage.fetch_record(cast.institute, metadata["comity/intent"])["body"]
        credential = stage.fetch_record(cast.institute, intent_body["credential"])
        delegator = stage.fetch_record(cast.institute, credential["header"]["authority"])["body"]["subject"]
        writable_assets = [
            pattern for pattern in credential["body"]["assets"] if not get_extract_source(pattern)
        ]
        story.print_message(
            f"{intent_body['requester']} requests drafts/events_by_ecog, a count of deaths ->"
            f" {metadata['comity/outcome']}. {delegator} delegated {', '.join(writable_assets)} to this agent."
        )
        story.record_check(
            "agent_admitted",
            {
                "the agent is the requester": intent_body["requester"] == cast.agent.spiffe,
                "the agent used its own key": credential["body"]["key"]["value"]
                == load_public_key(cast.agent.public).value.hex(),
                "the operator delegated the credential": delegator == cast.operator.spiffe,
            },
            records={
                "credential": intent_body["credential"],
                "delegation": credential["header"]["authority"],
                **_get_prefixed_record_ids("draft", metadata),
            },
            runs={"admitted": permitted_run.id},
        )
        refused_run = run_job_as_agent(stage, "make_survival", "survival")
        failure = refused_run.get_failure_metadata()
        causes = failure.get("comity/causes", [])
        bound: dict[str, Any] = next((c["parameters"] for c in causes if c["code"] == "credential_bound"), {})
        intent = stage.fetch_intent(failure["comity/intent"])
        story.print_message(
            f"The same agent requests survival -> {failure.get('comity/outcome')}: {bound.get('wanted')} is"
            f" outside the {bound.get('bound')} that its credential allows."
        )
        story.record_check(
            "agent_refused",
            {
                "refused": failure.get("comity/outcome") == "refuse" and bool(intent["refusal"]),
                "nothing was materialized": not refused_run.made,
                "the agent is the requester": intent["requester"] == cast.agent.spiffe,
                "the exceeded limit is reported": (bound.get("bound"), bound.get("wanted"))
                == ("assets", f"{cast.institute.member}/survival"),
            },
            records={"intent": intent["intent"], "refusal": intent["refusal"]},
            runs={"refused": refused_run.id},
        )


def run_job_as_agent(stage: DemoState, job: str, asset: str) -> RunSummary:
    """Run a job at the institute on the agent's behalf, with a ticket that the agent signs for that run."""
    run = str(uuid.uuid4())
    return stage.run_institute_job(
        job, run, COMITY_TICKET=str(stage.issue_ticket(stage.cast.agent, job, asset, run=run))
    )
