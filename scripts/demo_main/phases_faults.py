"""Demo phases in which a third party verifies a bundle, and a partner's file is altered and then rolled back."""

from __future__ import annotations

import json
import shutil
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from comity.steps.storage.disk.asset_folder import get_sidecar_path
from demo_main.lineage import Lineage, read_lineage
from demo_main.patients import correct_follow_up_time
from demo_main.phases_work import RELEASE_TICKET_ASSETS, format_reasons, require_materialized
from demo_main.pictures import draw_curves, draw_lineage
from demo_main.processes import ProcessResult
from demo_main.stage import DemoState
from demo_main.tampering import temporarily_change_value, temporarily_restore_old_file


def export_and_verify_bundle(stage: DemoState) -> None:
    """Export the lineage of `survival`, and have a third party verify it with only the bundle and the roots."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "verify", "A third party verifies the lineage of `survival` using only a bundle and the roots file"
    ):
        bundle = stage.results / "survival.bundle"
        roots = stage.results / "roots.toml"
        asset = f"{cast.institute.member}/survival"
        out = cast.institute.place / bundle.name
        stage.run_comity(
            cast.institute, "lineage", "export", asset, "--out", out, "--home", cast.institute.home
        )
        shutil.copyfile(out, bundle)
        shutil.copyfile(cast.institute.home / "roots.toml", roots)
        for path in (bundle, roots):
            path.chmod(0o644)
        lineage = read_lineage(bundle)
        empty = cast.stranger.create_folder(cast.place / "stranger")
        changed = bytearray(bundle.read_bytes())
        changed[len(changed) // 2] ^= 1
        flipped = cast.stranger.write_file(empty / "flipped.bundle", bytes(changed))

        def verify_as_third_party(path: Path) -> ProcessResult:
            return stage.commands.run(
                cast.stranger, empty, "comity", "verify", path, "--roots", roots, "--json"
            )

        with ThreadPoolExecutor(2) as pool:
            result, flipped_result = pool.map(verify_as_third_party, (bundle, flipped))
        report: dict[str, Any] = json.loads(result.output) if result.output.strip() else {}
        story.print_message(
            f"The bundle contains {lineage.records} records, including {len(lineage.made)} materialization"
            f" records. Verification level: {report.get('level')}. Re-evaluating"
            f" {report.get('votes_rejudged')} votes gave the same results. Roots fingerprint:"
            f" {str(report.get('fingerprint'))[:16]}"
        )
        story.print_message(
            f"With one bit flipped, verification exits with status {flipped_result.status}."
            f" {_format_command_error(flipped_result)}"
        )
        story.record_check(
            "bundle_verified",
            {
                "verified": result.status == 0,
                "the votes were re-evaluated": report.get("level") == "re-judged",
                "a flipped bit is detected": flipped_result.status != 0,
            },
            records={"survival_actuation": stage.survival}
            | {f"{version.member}/{version.name}": version.id for version in lineage.made},
        )
        if result.status != 0:
            story.print_message(f"comity verify: {result.errors or result.output}")
        # Draw in the background. The pictures are not needed until the end, and the next phases mostly wait for other
        # programs.
        stage.drawn = ThreadPoolExecutor(1).submit(_draw_pictures, stage, lineage)


def _draw_pictures(stage: DemoState, lineage: Lineage) -> None:
    draw_curves(stage.fits, stage.direct, stage.results / "curves.png")
    draw_lineage(lineage, stage.cast.titles, stage.results / "lineage.png", stage.results / "lineage.svg")


def _format_command_error(done: ProcessResult) -> str:
    """Format a failed command's error code and message, without the bundle's file name."""
    try:
        error: Any = json.loads(done.output)["error"]
    except (ValueError, KeyError, TypeError):
        return (done.errors or done.output).strip()[:160]
    code = error["code"]
    message = str(error["message"]).rpartition(".bundle: ")[2].removeprefix(f"{code}: ")
    return f"{code}: {message}"


def tamper_with_partner_file(stage: DemoState) -> None:
    """Change one value in a partner's file, and check that the file is refused although it is still readable."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "tamper", "One value in Clinic South's file is tampered with. The file is still readable"
    ):
        story.print_message(
            "From here on, the institute materializes `enrolment`, a small asset that counts the patients"
            " each clinic has released. Each run reads both clinics' files again."
        )
        path = cast.exchange / cast.south.member / "released.parquet"
        with temporarily_change_value(path, "time") as change:
            run = stage.run_institute_job("make_enrolment")
        failure = run.get_failure_metadata()
        causes = failure.get("comity/causes", [])
        story.print_message(
            f"In row {change.row} of {path.parent.name}/{path.name}, `{change.column}` changes from"
            f" {change.before} to {change.after}. The institute reads the file ->"
            f" {failure.get('comity/outcome')}: {format_reasons(causes)}"
        )
        intent = stage.fetch_intent(failure["comity/intent"])
        retry = stage.run_institute_job("make_enrolment")
        require_materialized(retry, "enrolment")
        metadata = retry.made["enrolment"]
        story.print_message(
            f"After the file is restored: enrolment -> {metadata['comity/outcome']}, under the same intent."
        )
        story.record_check(
            "tampered_input_refused",
            {
                "the file was still readable": change.still_readable,
                "nothing was made": run.status == "FAILURE" and not run.made,
                "the changed content is the cause": "content_changed"
                in run.list_reason_codes("comity/causes"),
                "the affected input is reported": failure.get("comity/input")
                == f"{cast.south.member}/released",
                "the retry used the same intent": metadata["comity/intent"] == intent["intent"],
            },
            records={
                "intent": intent["intent"],
                "permit": intent["permit"],
                "actuation": metadata["comity/record"],
            },
            runs={"refused": run.id, "restored": retry.id},
        )


def replay_old_partner_file(stage: DemoState) -> None:
    """Replace a partner's file with its previous version, and check that the file is refused.

    The old file is authentic, but the decision was made about the latest version.
    """
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "replay",
        "Clinic South corrects a follow-up time and releases again. Its old file then replaces the new one",
    ):
        path = cast.exchange / cast.south.member / "released.parquet"
        older = path.read_bytes()
        older_sidecar = get_sidecar_path(path).read_bytes()
        registry = cast.south.place / "registry" / "patients.csv"
        rows, change_description = correct_follow_up_time(registry)
        stage.registry_before = registry.read_bytes()
        cast.south.account.write_file(registry, rows.to_csv(index=False).encode())
        run_id = str(uuid.uuid4())
        ticket = stage.issue_ticket(cast.stewards["south"], "release", *RELEASE_TICKET_ASSETS, run=run_id)
        newer = stage.get_worker(cast.south).run_job("release", {"COMITY_TICKET": str(ticket)}, run_id)
        require_materialized(newer, "patients", "released")
        with temporarily_restore_old_file(path, older, get_sidecar_path(path), older_sidecar) as change:
            run = stage.run_institute_job("make_enrolment")
        failure = run.get_failure_metadata()
        causes = failure.get("comity/causes", [])
        story.print_message(
            f"{change_description}. The clinic releases the new version, which is then replaced by the old file and"
            " its records."
        )
        story.print_message(
            f"The institute reads the file -> {failure.get('comity/outcome')}: {format_reasons(causes)}"
        )
        retry = stage.run_institute_job("make_enrolment")
        require_materialized(retry, "enrolment")
        metadata = retry.made["enrolment"]
        input_records = [source["actuation"] for source in metadata["comity/inputs"]]
        story.print_message(
            f"After the latest file is restored: enrolment -> {metadata['comity/outcome']}, under the same"
            " intent."
        )
        story.record_check(
            "replayed_input_refused",
            {
                "the files differ": change.differ,
                "nothing was made": run.status == "FAILURE" and not run.made,
                "the version mismatch is the cause": "lineage_of_another"
                in run.list_reason_codes("comity/causes"),
                "the affected input is reported": failure.get("comity/input")
                == f"{cast.south.member}/released",
                "the retry used the same intent": metadata["comity/intent"] == failure.get("comity/intent"),
                "the retry read the latest version": newer.made["released"]["comity/record"] in input_records,
            },
            records={
                "intent": metadata["comity/intent"],
                "permit": metadata["comity/permit"],
                "actuation": metadata["comity/record"],
                "newest": newer.made["released"]["comity/record"],
            },
            runs={"released": newer.id, "refused": run.id, "restored": retry.id},
        )
