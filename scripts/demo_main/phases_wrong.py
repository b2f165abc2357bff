"""Wrong writes: one beyond its permit, and a version that is found wrong after somebody has used it."""

from __future__ import annotations

import hashlib
import uuid
from typing import Any, Final

from demo_main.nodes import MEET_S, until
from demo_main.phases_work import require_made, spelled
from demo_main.stage import Stage

LAST: Final = "enrolment"
"""The asset that the institute made from the wrong version."""


def discard(stage: Stage) -> None:
    """A program of Clinic South writes more columns than it may. No reader sees what it wrote."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "discard", "A step at Clinic South writes all columns, although its permit allows only five"
    ):
        path = cast.exchange / cast.south.member / "released.parquet"
        before = path.read_bytes()
        run_id = str(uuid.uuid4())
        ticket = stage.ticket(cast.stewards["south"], "release_again", "released", run=run_id)
        run = stage.worker(cast.south).run(
            "release_again", {"COMITY_TICKET": str(ticket), "DEMO_WRITES_BY_ITSELF": "1"}, run_id
        )
        failure = run.failure()
        story.say(f"released -> {failure.get('comity/outcome')}: {spelled(failure.get('comity/causes', []))}")
        intent = str(failure.get("comity/intent", ""))
        standing: dict[str, Any] = stage.node(cast.south).client().get_intent(intent)
        story.say("The staged file is deleted, and partners continue to read the previous version.")
        story.claim(
            "staged_write_discarded",
            {
                "the step had a restricted permit": bool(standing["permit"]),
                "a column outside the permit is the cause": "staged_column_not_permitted"
                in run.codes("comity/causes"),
                "nothing was materialized": run.status == "FAILURE" and not run.made,
                "the existing file is unchanged": path.read_bytes() == before,
            },
            records={"intent": intent, "permit": standing["permit"]},
            runs={"discarded": run.id},
        )


def find_wrong(stage: Stage) -> None:
    """Clinic South finds that its correction was wrong, and rolls it back. Data made from it is marked."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "found_wrong",
        "Clinic South discovers that its correction was wrong, after the institute has already used the data",
    ):
        path = cast.exchange / cast.south.member / "released.parquet"
        wrong = hashlib.sha256(path.read_bytes()).hexdigest()
        south, institute = stage.node(cast.south).client(), stage.node(cast.institute).client()
        used = _newest(institute.get_lineage(f"{cast.institute.member}/{LAST}"))
        report = stage.comity(
            cast.south,
            *("verification", "publish", "released", "--failed", "--check", "follow_up_wrong"),
            *("--home", cast.south.home),
        )
        registry = cast.south.place / "registry" / "patients.csv"
        cast.south.account.file(registry, stage.registry_before)
        derived = _made_from(stage, used["actuation"], report["actuation"])

        def marked() -> bool:
            rows = [_newest(institute.get_lineage(version)) for version in derived]
            return all(any(mark["kind"] == "observation" for mark in row["marks"]) for row in rows)

        until(marked, MEET_S, "the institute to mark the derived versions as tainted")
        row = _newest(south.get_lineage(report["actuation"]))
        run = stage.worker(cast.south).run("follow")
        require_made(run, "follow_up")
        read = [source["actuation"] for source in run.made["follow_up"]["comity/inputs"]]
        back = hashlib.sha256(path.read_bytes()).hexdigest()
        story.say(
            f"Version 2 of {report['asset']} is {row['state'].replace('_', ' ')} by the clinic's own node."
            " The previous version is current again."
        )
        story.say(
            f"The next step at {cast.south.title} that reads the asset restores the previous file. Its hash"
            f" changes from {wrong[:12]} to {back[:12]}."
        )
        story.say(
            f"The institute's `{LAST}` asset is now tainted, because it was derived from the invalidated"
            " version."
        )
        story.claim(
            "rolled_back",
            {
                "the failure report is valid": report["counts"],
                "the version was rolled back": row["state"] == "rolled_back",
                "the file was replaced": back != wrong,
                "steps read the previous version": read == [stage.released_before],
            },
            records={
                "version": report["actuation"],
                "verification": report["verification"],
                "stands": read[0],
            },
            runs={"read": run.id},
        )
        story.claim(
            "descendant_marked",
            {
                "the asset was derived from the invalidated version": used["actuation"] in derived,
                "the derived version is tainted": marked(),
            },
            records={"version": report["actuation"], "descendant": used["actuation"]},
        )


def _made_from(stage: Stage, version: str, source: str) -> list[str]:
    """The versions of an asset of the institute that were made from a source, from `version` back."""
    derived: list[str] = []
    while version:
        body = stage.record(stage.cast.institute, version)["body"]
        derived += [version] if source in body["inputs"] else []
        version = body.get("previous", "")
    return derived


def _newest(lineage: Any) -> dict[str, Any]:
    """The row of the version that was asked for, from its lineage."""
    row: dict[str, Any] = lineage["actuations"][0]
    return row
