"""Demo phases in which a data owner reviews an agent's code change, and an officer approves the result."""

from __future__ import annotations

from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any, Final

import pandas as pd

from demo_main.founding import PURPOSE, create_officer_key, issue_person_credential
from demo_main.nodes import CONNECT_TIMEOUT_S, poll_until
from demo_main.officer import OfficersBrowser
from demo_main.organizations import Subject
from demo_main.phases_work import format_reasons, require_materialized
from demo_main.runs import RUN_TIMEOUT_S, RunSummary
from demo_main.stage import DemoState

ASSET: Final = "outcomes"
FILE: Final = "definitions.py"
ORIGINAL_CODE: Final = 'agg(patients="size")'
CHANGED_CODE: Final = 'agg(patients="size", deaths="sum")'
UNREVIEWED_WAIT_S: Final = "5"
"""How long the unreviewed step waits for its decision, which is long enough for all members to vote."""


def review_code_change(stage: DemoState) -> None:
    """Have Clinic South review the institute's code in its own checkout, before and after the agent changes it."""
    cast = stage.cast
    story = stage.story
    institute = cast.institute
    project = cast.institute.project_folder
    with story.track_phase(
        "review", "An agent changes a transformation. The clinic that owns the data reviews the change"
    ):
        _issue_approver_credential(stage, cast.reviewer, "data-steward")
        code = (project / FILE).read_bytes()
        first = _sign_code_review(stage, code)
        metadata = _materialize_outcomes(stage).made[ASSET]
        story.print_message(
            f"{cast.reviewer.spiffe} has reviewed the code. {ASSET} -> {metadata['comity/outcome']}"
        )
        code = code.replace(ORIGINAL_CODE.encode(), CHANGED_CODE.encode())
        authorship = _sign_as_author(stage, code)
        institute.account.write_file(project / FILE, code)
        deferred_run = stage.run_institute_job(f"make_{ASSET}", COMITY_WAIT_S=UNREVIEWED_WAIT_S)
        failure = deferred_run.get_failure_metadata()
        needs = format_reasons(failure.get("comity/needs", []))
        story.print_message(
            f"The agent changes {ORIGINAL_CODE} to {CHANGED_CODE} and signs as the author. {ASSET} ->"
            f" {failure.get('comity/outcome')}. Waiting for: {needs}"
        )
        checks = {
            "deferred": failure.get("comity/outcome") == "defer" and not deferred_run.made,
            "the changed file is reported": FILE in needs,
            "an eligible reviewer is suggested": cast.reviewer.path in needs,
        }
        story.record_check(
            "change_deferred", checks, records={"authorship": authorship}, runs={"deferred": deferred_run.id}
        )
        second = _sign_code_review(stage, code)
        first_run = _materialize_outcomes(stage)
        institute.account.write_file(project / "plots.py", b'COLOUR = "blue"\n')
        second_run = _materialize_outcomes(stage)
        versions = [run.made[ASSET] for run in (first_run, second_run)]
        stage.outcomes = versions[-1]["comity/record"]
        story.print_message(
            f"The reviewer signs once, from a checkout at {cast.south.title}. {ASSET} ->"
            f" {versions[0]['comity/outcome']}. After an unrelated file is added to the project, the review"
            f" still covers the next run -> {versions[1]['comity/outcome']}"
        )
        (before,) = first["code"]
        (after,) = second["code"]
        (signed,) = second["statements"]
        checks = {
            "the code digest changed": before["digest"] != after["digest"],
            "the reviewer was shown the author": after["authors"] == [cast.agent.spiffe],
            "each run had its own decision": versions[0]["comity/permit"] != versions[1]["comity/permit"],
            "the new code ran": "deaths" in pd.read_parquet(institute.assets / f"{ASSET}.parquet"),
        }
        runs = {"once": first_run.id, "twice": second_run.id}
        story.record_check("reviewed_code_ran", checks, records={"review": signed["record"]}, runs=runs)


def _issue_approver_credential(stage: DemoState, person: Subject, role: str) -> None:
    asset = f"{stage.cast.institute.member}/{ASSET}"
    issue_person_credential(
        stage, person, "--class", role, "--action", "approve", "--asset", asset, "--purpose", PURPOSE
    )


def _run_as_person(stage: DemoState, person: Subject, *words: str | Path) -> Any:
    """Run a `comity` command against a person's node, signed with that person's own key."""
    signing_options = ("--key", person.key, "--credential", stage.credentials[person.path])
    return stage.commands.run_comity(
        person.account, person.place, *words, *signing_options, "--home", person.organization.home
    )


def _create_checkout(who: Subject, code: bytes) -> Path:
    """Copy the institute's code into a person's or agent's folder, as `git pull` would, and return the folder."""
    return who.account.write_file(who.account.create_folder(who.place / "checkout") / FILE, code).parent


def _sign_code_review(stage: DemoState, code: bytes) -> Any:
    reviewer = stage.cast.reviewer
    asset = f"{stage.cast.institute.member}/{ASSET}"
    return _run_as_person(
        stage, reviewer, "code", "review", asset, "--checkout", _create_checkout(reviewer, code), "--yes"
    )


def _sign_as_author(stage: DemoState, code: bytes) -> str:
    """Have the agent sign the code as its author, and return the ID of the authorship record.

    The agent cannot read the node directory, so it writes the record to a file, which the institute submits.
    """
    agent = stage.cast.agent
    institute = stage.cast.institute
    out = agent.place / "authorship.record"
    response = stage.commands.run_comity(
        agent.account,
        agent.place,
        *("code", "author", ASSET, "--checkout", _create_checkout(agent, code), "--yes", "--out", out),
        *("--key", agent.key, "--credential", agent.place / "agent.credential"),
    )
    sent = institute.account.write_file(institute.place / out.name, out.read_bytes())
    stage.run_comity(institute, "record", "submit", sent, "--home", institute.home)
    return str(response["statements"][0]["record"])


def _materialize_outcomes(stage: DemoState) -> RunSummary:
    run = stage.run_institute_job(f"make_{ASSET}")
    require_materialized(run, ASSET)
    return run


def approve_and_copy_result(stage: DemoState) -> None:
    """Have the institute's officer approve a result, and check that partners get a copy only after the approval.

    The institute's Dagster daemon runs throughout, and its sensor makes the copy.
    """
    cast = stage.cast
    story = stage.story
    institute = cast.institute
    south = cast.south
    officer = cast.institute_officer
    original, copy = (
        folder / f"{ASSET}.parquet" for folder in (institute.assets, cast.exchange / institute.member)
    )
    with (
        story.track_phase(
            "result",
            "The result waits for approval from the institute's officer. A sensor then copies it to partners",
        ),
        closing(OfficersBrowser(stage.browser.program)) if stage.browser else nullcontext() as browser,
    ):
        stage.run_comity(
            south, "release", "approve", f"{institute.member}/{ASSET}", "--to", "*", "--home", south.home
        )
        create_officer_key(stage, officer, browser)
        _issue_approver_credential(stage, officer, "data-protection-officer")

        def check_copies_exist() -> tuple[bool, bool]:
            # Clinic North reads from its bucket, and the other members read from the shared folder.
            return copy.exists(), stage.store.contains_version(
                f"{institute.member}/{copy.name}", original.read_bytes()
            )

        def get_pending_approvers() -> set[str]:
            rows = stage.get_node(institute).create_client().list_releases()
            return {who for row in rows if row.get("version") == stage.outcomes for who in row["who"]}

        poll_until(
            lambda: get_pending_approvers() == {"data-protection-officer"},
            CONNECT_TIMEOUT_S,
            "the officer's approval to be the only unmet requirement",
        )
        copied_early = any(check_copies_exist())
        story.print_message(
            f"{south.title} consents to copies as the data owner. Version {stage.outcomes[:16]} still needs"
            " the officer's approval."
        )
        if browser is not None:
            cells = browser.approve_result(stage.outcomes, stage.results / "result.png")
        else:
            parts = _run_as_person(stage, officer, "release", "show", stage.outcomes)["parts"]
            cells = " ".join(
                " ".join(row) for part in parts if part["name"] == "rows" for row in part["rows"]
            )
            _run_as_person(stage, officer, "release", "approve", ASSET, "--version", stage.outcomes)
        method = "in the web UI" if browser is not None else "with `comity release show`"
        story.print_message(f"{officer.title.capitalize()} views the rows {method} and approves the version.")
        poll_until(
            lambda: all(check_copies_exist()), RUN_TIMEOUT_S, "the comity_copies sensor to copy the result"
        )
        table = pd.read_parquet(copy)
        story.print_message(
            "The comity_copies sensor has copied the result. Partners can now read:"
            f" {table.to_dict('records')}"
        )
        checks = {
            "nothing was copied before the approval": not copied_early,
            "the officer saw the same rows": cells == " ".join(map(str, table.to_numpy().flat)),
            "the copy matches the approved file": copy.read_bytes() == original.read_bytes(),
        }
        story.record_check("result_approved", checks, records={"version": stage.outcomes})
    # Stop the service, so that from here on the institute materializes assets only when the demo tells it to.
    stage.get_service(institute).stop()
