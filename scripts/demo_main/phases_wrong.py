"""Demo phases with bad writes: one exceeds its permit, and another is invalidated after it has been used."""

from __future__ import annotations

import hashlib
import uuid
from typing import Any, Final

from demo_main.nodes import CONNECT_TIMEOUT_S, poll_until
from demo_main.phases_work import format_reasons, require_materialized
from demo_main.stage import DemoState

DERIVED_ASSET: Final = "enrolment"
"""The asset that the institute derived from the invalidated version."""


def check_unpermitted_write_discarded(stage: DemoState) -> None:
    """Have a step at Clinic South write more columns than its permit allows, and check that no reader sees them."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "discard", "A step at Clinic South writes all columns, although its permit allows only five"
    ):
        path = cast.exchange / cast.south.member / "released.parquet"
        before = path.read_bytes()
        run_id = str(uuid.uuid4())
        ticket = stage.issue_ticket(cast.stewards["south"], "release_again", "released", run=run_id)
        run = stage.get_worker(cast.south).run_job(
            "release_again", {"COMITY_TICKET": str(ticket), "DEMO_WRITES_BY_ITSELF": "1"}, run_id
        )
        failure = run.get_failure_metadata()
        story.print_message(
            f"released -> {failure.get('comity/outcome')}: {format_reasons(failure.get('comity/causes', []))}"
        )
        intent = str(failure.get("comity/intent", ""))
        intent_details: dict[str, Any] = stage.get_node(cast.south).create_client().get_intent(intent)
        story.print_message("The staged file is deleted, and partners continue to read the previous version.")
        story.record_check(
            "staged_write_discarded",
            {
                "the step had a restricted permit": bool(intent_details["permit"]),
                "a column outside the permit is the cause": "staged_column_not_permitted"
                in run.list_reason_codes("comity/causes"),
                "nothing was materialized": run.status == "FAILURE" and not run.made,
                "the existing file is unchanged": path.read_bytes() == before,
            },
            records={"intent": intent, "permit": intent_details["permit"]},
            runs={"discarded": run.id},
        )


def invalidate_and_roll_back(stage: DemoState) -> None:
    """Have Clinic South invalidate and roll back its correction, and check that derived data becomes tainted."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "found_wrong",
        "Clinic South discovers that its correction was wrong, after the institute has already used the data",
    ):
        path = cast.exchange / cast.south.member / "released.parquet"
        invalid_digest = hashlib.sha256(path.read_bytes()).hexdigest()
        south = stage.get_node(cast.south).create_client()
        institute = stage.get_node(cast.institute).create_client()
        descendant = _get_target_row(institute.get_lineage(f"{cast.institute.member}/{DERIVED_ASSET}"))
        report = stage.run_comity(
            cast.south,
            *("verification", "publish", "released", "--failed", "--check", "follow_up_wrong"),
            *("--home", cast.south.home),
        )
        registry = cast.south.place / "registry" / "patients.csv"
        cast.south.account.write_file(registry, stage.registry_before)
        derived = _list_derived_versions(stage, descendant["actuation"], report["actuation"])

        def are_all_tainted() -> bool:
            rows = [_get_target_row(institute.get_lineage(version)) for version in derived]
            return all(any(mark["kind"] == "observation" for mark in row["marks"]) for row in rows)

        poll_until(
            are_all_tainted, CONNECT_TIMEOUT_S, "the institute to mark the derived versions as tainted"
        )
        row = _get_target_row(south.get_lineage(report["actuation"]))
        run = stage.get_worker(cast.south).run_job("follow")
        require_materialized(run, "follow_up")
        input_records = [source["actuation"] for source in run.made["follow_up"]["comity/inputs"]]
        restored_digest = hashlib.sha256(path.read_bytes()).hexdigest()
        story.print_message(
            f"Version 2 of {report['asset']} is {row['state'].replace('_', ' ')} by the clinic's own node."
            " The previous version is current again."
        )
        story.print_message(
            f"The next step at {cast.south.title} that reads the asset restores the previous file. Its hash"
            f" changes from {invalid_digest[:12]} to {restored_digest[:12]}."
        )
        story.print_message(
            f"The institute's `{DERIVED_ASSET}` asset is now tainted, because it was derived from the invalidated"
            " version."
        )
        story.record_check(
            "rolled_back",
            {
                "the failure report is valid": report["counts"],
                "the version was rolled back": row["state"] == "rolled_back",
                "the file was replaced": restored_digest != invalid_digest,
                "steps read the previous version": input_records == [stage.released_before],
            },
            records={
                "version": report["actuation"],
                "verification": report["verification"],
                "stands": input_records[0],
            },
            runs={"read": run.id},
        )
        story.record_check(
            "descendant_marked",
            {
                "the asset was derived from the invalidated version": descendant["actuation"] in derived,
                "the derived version is tainted": are_all_tainted(),
            },
            records={"version": report["actuation"], "descendant": descendant["actuation"]},
        )


def _list_derived_versions(stage: DemoState, version: str, source: str) -> list[str]:
    """Return the versions, from `version` back through the asset's history, that have `source` as an input."""
    derived: list[str] = []
    while version:
        body = stage.fetch_record(stage.cast.institute, version)["body"]
        derived += [version] if source in body["inputs"] else []
        version = body.get("previous", "")
    return derived


def _get_target_row(lineage: Any) -> dict[str, Any]:
    """Return the row of a lineage response that describes the requested version."""
    row: dict[str, Any] = lineage["actuations"][0]
    return row
