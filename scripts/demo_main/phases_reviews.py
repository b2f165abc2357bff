"""An agent changes a transformation, and the owner of the data reviews it. The result then waits for an officer."""

from __future__ import annotations

from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any, Final

import pandas as pd

from demo_main.founding import PURPOSE, issue, make_officers_key
from demo_main.nodes import MEET_S, until
from demo_main.officer import OfficersBrowser
from demo_main.organizations import Subject
from demo_main.phases_work import require_made, spelled
from demo_main.runs import RUN_S, Run
from demo_main.stage import Stage

ASSET: Final = "outcomes"
FILE: Final = "definitions.py"
BEFORE: Final = 'agg(patients="size")'
AFTER: Final = 'agg(patients="size", deaths="sum")'
UNREVIEWED_WAIT_S: Final = "5"
"""The time for which the unreviewed step waits. All members vote within it."""


def review(stage: Stage) -> None:
    """Clinic South reviews the institute's code from a checkout of its own: at first, and after the agent's change."""
    cast, story = stage.cast, stage.story
    institute, project = cast.institute, cast.institute.project_folder
    with story.phase(
        "review", "An agent changes a transformation. The clinic that owns the data reviews the change"
    ):
        _issue_approver(stage, cast.reviewer, "data-steward")
        code = (project / FILE).read_bytes()
        first = _review(stage, code)
        metadata = _make(stage).made[ASSET]
        story.say(f"{cast.reviewer.spiffe} has reviewed the code. {ASSET} -> {metadata['comity/outcome']}")
        code = code.replace(BEFORE.encode(), AFTER.encode())
        authorship = _sign_as_author(stage, code)
        institute.account.file(project / FILE, code)
        held = stage.make(f"make_{ASSET}", COMITY_WAIT_S=UNREVIEWED_WAIT_S)
        failure = held.failure()
        needs = spelled(failure.get("comity/needs", []))
        story.say(
            f"The agent changes {BEFORE} to {AFTER} and signs as the author. {ASSET} ->"
            f" {failure.get('comity/outcome')}. Waiting for: {needs}"
        )
        seen = {
            "deferred": failure.get("comity/outcome") == "defer" and not held.made,
            "the changed file is reported": FILE in needs,
            "an eligible reviewer is suggested": cast.reviewer.path in needs,
        }
        story.claim("change_deferred", seen, records={"authorship": authorship}, runs={"deferred": held.id})
        second = _review(stage, code)
        once = _make(stage)
        institute.account.file(project / "plots.py", b'COLOUR = "blue"\n')
        twice = _make(stage)
        versions = [run.made[ASSET] for run in (once, twice)]
        stage.outcomes = versions[-1]["comity/record"]
        story.say(
            f"The reviewer signs once, from a checkout at {cast.south.title}. {ASSET} ->"
            f" {versions[0]['comity/outcome']}. After an unrelated file is added to the project, the review"
            f" still covers the next run -> {versions[1]['comity/outcome']}"
        )
        (before,), (after,), (signed,) = first["code"], second["code"], second["statements"]
        seen = {
            "the code digest changed": before["digest"] != after["digest"],
            "the reviewer was shown the author": after["authors"] == [cast.agent.spiffe],
            "each run had its own decision": versions[0]["comity/permit"] != versions[1]["comity/permit"],
            "the new code ran": "deaths" in pd.read_parquet(institute.assets / f"{ASSET}.parquet"),
        }
        runs = {"once": once.id, "twice": twice.id}
        story.claim("reviewed_code_ran", seen, records={"review": signed["record"]}, runs=runs)


def _issue_approver(stage: Stage, person: Subject, role: str) -> None:
    asset = f"{stage.cast.institute.member}/{ASSET}"
    issue(stage, person, "--class", role, "--action", "approve", "--asset", asset, "--purpose", PURPOSE)


def _as(stage: Stage, person: Subject, *words: str | Path) -> Any:
    """Run a command at a person's node, signed with the person's own key."""
    signed = ("--key", person.key, "--credential", stage.credentials[person.path])
    return stage.commands.comity(
        person.account, person.place, *words, *signed, "--home", person.organization.home
    )


def _checkout(who: Subject, code: bytes) -> Path:
    """Put the institute's project into a folder of a person or an agent, as `git pull` would."""
    return who.account.file(who.account.folder(who.place / "checkout") / FILE, code).parent


def _review(stage: Stage, code: bytes) -> Any:
    reviewer, asset = stage.cast.reviewer, f"{stage.cast.institute.member}/{ASSET}"
    return _as(stage, reviewer, "code", "review", asset, "--checkout", _checkout(reviewer, code), "--yes")


def _sign_as_author(stage: Stage, code: bytes) -> str:
    """The agent cannot read the node directory. So it signs into a file, which the institute submits."""
    agent, institute = stage.cast.agent, stage.cast.institute
    out = agent.place / "authorship.record"
    answer = stage.commands.comity(
        agent.account,
        agent.place,
        *("code", "author", ASSET, "--checkout", _checkout(agent, code), "--yes", "--out", out),
        *("--key", agent.key, "--credential", agent.place / "agent.credential"),
    )
    sent = institute.account.file(institute.place / out.name, out.read_bytes())
    stage.comity(institute, "record", "submit", sent, "--home", institute.home)
    return str(answer["statements"][0]["record"])


def _make(stage: Stage) -> Run:
    run = stage.make(f"make_{ASSET}")
    require_made(run, ASSET)
    return run


def approve(stage: Stage) -> None:
    """The institute's daemon runs all the time, and its sensor copies the result only after the approval."""
    cast, story = stage.cast, stage.story
    institute, south, officer = cast.institute, cast.south, cast.institute_officer
    own, copy = (
        folder / f"{ASSET}.parquet" for folder in (institute.assets, cast.exchange / institute.member)
    )
    with (
        story.phase(
            "result",
            "The result waits for approval from the institute's officer. A sensor then copies it to partners",
        ),
        closing(OfficersBrowser(stage.browser.program)) if stage.browser else nullcontext() as browser,
    ):
        stage.comity(
            south, "release", "approve", f"{institute.member}/{ASSET}", "--to", "*", "--home", south.home
        )
        make_officers_key(stage, officer, browser)
        _issue_approver(stage, officer, "data-protection-officer")

        def copies() -> tuple[bool, bool]:
            # Clinic North reads from its bucket, and the other members from the shared folder.
            return copy.exists(), stage.store.holds(f"{institute.member}/{copy.name}", own.read_bytes())

        def waits_for() -> set[str]:
            rows = stage.node(institute).client().list_releases()
            return {who for row in rows if row.get("version") == stage.outcomes for who in row["who"]}

        until(
            lambda: waits_for() == {"data-protection-officer"},
            MEET_S,
            "the officer's approval to be the only unmet requirement",
        )
        early = any(copies())
        story.say(
            f"{south.title} consents to copies as the data owner. Version {stage.outcomes[:16]} still needs"
            " the officer's approval."
        )
        if browser is not None:
            cells = browser.approve_result(stage.outcomes, stage.results / "result.png")
        else:
            parts = _as(stage, officer, "release", "show", stage.outcomes)["parts"]
            cells = " ".join(
                " ".join(row) for part in parts if part["name"] == "rows" for row in part["rows"]
            )
            _as(stage, officer, "release", "approve", ASSET, "--version", stage.outcomes)
        way = "in the web UI" if browser is not None else "with `comity release show`"
        story.say(f"{officer.title.capitalize()} views the rows {way} and approves the version.")
        until(lambda: all(copies()), RUN_S, "the comity_copies sensor to copy the result")
        table = pd.read_parquet(copy)
        story.say(
            "The comity_copies sensor has copied the result. Partners can now read:"
            f" {table.to_dict('records')}"
        )
        seen = {
            "nothing was copied before the approval": not early,
            "the officer saw the same rows": cells == " ".join(map(str, table.to_numpy().flat)),
            "the copy matches the approved file": copy.read_bytes() == own.read_bytes(),
        }
        story.claim("result_approved", seen, records={"version": stage.outcomes})
    # From here on the institute makes each thing when the demo says so.
    stage.service(institute).end()
