"""Data that travels: a stranger verifies a bundle, and two wrong files take the place of a partner's file."""

from __future__ import annotations

import json
import shutil
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from comity.steps.storage.disk.asset_folder import get_sidecar_path
from demo_main.lineage import Lineage, read_lineage
from demo_main.patients import corrected
from demo_main.phases_work import RELEASED, require_made, spelled
from demo_main.pictures import draw_curves, draw_lineage
from demo_main.processes import Finished
from demo_main.stage import Stage
from demo_main.tampering import older_in_place, one_value_changed


def export(stage: Stage) -> None:
    """Export the lineage of `survival`, and have somebody verify it who has only the bundle and the roots."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "verify", "A third party verifies the lineage of `survival` using only a bundle and the roots file"
    ):
        bundle, roots = stage.results / "survival.bundle", stage.results / "roots.toml"
        asset = f"{cast.institute.member}/survival"
        out = cast.institute.place / bundle.name
        stage.comity(cast.institute, "lineage", "export", asset, "--out", out, "--home", cast.institute.home)
        shutil.copyfile(out, bundle)
        shutil.copyfile(cast.institute.home / "roots.toml", roots)
        for path in (bundle, roots):
            path.chmod(0o644)
        lineage = read_lineage(bundle)
        empty = cast.stranger.folder(cast.place / "stranger")
        changed = bytearray(bundle.read_bytes())
        changed[len(changed) // 2] ^= 1
        flipped = cast.stranger.file(empty / "flipped.bundle", bytes(changed))

        def verify(path: Path) -> Finished:
            return stage.commands.run(
                cast.stranger, empty, "comity", "verify", path, "--roots", roots, "--json"
            )

        with ThreadPoolExecutor(2) as pool:
            done, again = pool.map(verify, (bundle, flipped))
        report: dict[str, Any] = json.loads(done.output) if done.output.strip() else {}
        story.say(
            f"The bundle contains {lineage.records} records, including {len(lineage.made)} materialization"
            f" records. Verification level: {report.get('level')}. Re-evaluating"
            f" {report.get('votes_rejudged')} votes gave the same results. Roots fingerprint:"
            f" {str(report.get('fingerprint'))[:16]}"
        )
        story.say(f"With one bit flipped, verification exits with status {again.status}. {_error_of(again)}")
        story.claim(
            "bundle_verified",
            {
                "verified": done.status == 0,
                "the votes were re-evaluated": report.get("level") == "re-judged",
                "a flipped bit is detected": again.status != 0,
            },
            records={"survival_actuation": stage.survival}
            | {f"{version.member}/{version.name}": version.id for version in lineage.made},
        )
        if done.status != 0:
            story.say(f"comity verify: {done.errors or done.output}")
        # Nobody looks at the pictures before the end. The next phases wait for other programs.
        stage.drawn = ThreadPoolExecutor(1).submit(_draw, stage, lineage)


def _draw(stage: Stage, lineage: Lineage) -> None:
    draw_curves(stage.fits, stage.direct, stage.results / "curves.png")
    draw_lineage(lineage, stage.cast.titles, stage.results / "lineage.png", stage.results / "lineage.svg")


def _error_of(done: Finished) -> str:
    """The error of a command, without the name of the file."""
    try:
        error: Any = json.loads(done.output)["error"]
    except (ValueError, KeyError, TypeError):
        return (done.errors or done.output).strip()[:160]
    code = error["code"]
    message = str(error["message"]).rpartition(".bundle: ")[2].removeprefix(f"{code}: ")
    return f"{code}: {message}"


def tamper(stage: Stage) -> None:
    """Change a value in a partner's file. The file stays readable, but every reader refuses it."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "tamper", "One value in Clinic South's file is tampered with. The file is still readable"
    ):
        story.say(
            "From here on, the institute materializes `enrolment`, a small asset that counts the patients"
            " each clinic has released. Each run reads both clinics' files again."
        )
        path = cast.exchange / cast.south.member / "released.parquet"
        with one_value_changed(path, "time") as change:
            run = stage.make("make_enrolment")
        failure = run.failure()
        causes = failure.get("comity/causes", [])
        story.say(
            f"In row {change.row} of {path.parent.name}/{path.name}, `{change.column}` changes from"
            f" {change.before} to {change.after}. The institute reads the file ->"
            f" {failure.get('comity/outcome')}: {spelled(causes)}"
        )
        intent = stage.intent(failure["comity/intent"])
        again = stage.make("make_enrolment")
        require_made(again, "enrolment")
        metadata = again.made["enrolment"]
        story.say(
            f"After the file is restored: enrolment -> {metadata['comity/outcome']}, under the same intent."
        )
        story.claim(
            "tampered_input_refused",
            {
                "the file was still readable": change.still_readable,
                "nothing was made": run.status == "FAILURE" and not run.made,
                "the changed content is the cause": "content_changed" in run.codes("comity/causes"),
                "the affected input is reported": failure.get("comity/input")
                == f"{cast.south.member}/released",
                "the retry used the same intent": metadata["comity/intent"] == intent["intent"],
            },
            records={
                "intent": intent["intent"],
                "permit": intent["permit"],
                "actuation": metadata["comity/record"],
            },
            runs={"refused": run.id, "restored": again.id},
        )


def replay(stage: Stage) -> None:
    """Put back a partner's older file. Its bytes are genuine, but the decision was about the newest file."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "replay",
        "Clinic South corrects a follow-up time and releases again. Its old file then replaces the new one",
    ):
        path = cast.exchange / cast.south.member / "released.parquet"
        older, beside = path.read_bytes(), get_sidecar_path(path).read_bytes()
        registry = cast.south.place / "registry" / "patients.csv"
        rows, said_of_it = corrected(registry)
        stage.registry_before = registry.read_bytes()
        cast.south.account.file(registry, rows.to_csv(index=False).encode())
        run_id = str(uuid.uuid4())
        ticket = stage.ticket(cast.stewards["south"], "release", *RELEASED, run=run_id)
        newer = stage.worker(cast.south).run("release", {"COMITY_TICKET": str(ticket)}, run_id)
        require_made(newer, "patients", "released")
        with older_in_place(path, older, get_sidecar_path(path), beside) as change:
            run = stage.make("make_enrolment")
        failure = run.failure()
        causes = failure.get("comity/causes", [])
        story.say(
            f"{said_of_it}. The clinic releases the new version, which is then replaced by the old file and"
            " its records."
        )
        story.say(f"The institute reads the file -> {failure.get('comity/outcome')}: {spelled(causes)}")
        again = stage.make("make_enrolment")
        require_made(again, "enrolment")
        metadata = again.made["enrolment"]
        read = [source["actuation"] for source in metadata["comity/inputs"]]
        story.say(
            f"After the latest file is restored: enrolment -> {metadata['comity/outcome']}, under the same"
            " intent."
        )
        story.claim(
            "replayed_input_refused",
            {
                "the files differ": change.differ,
                "nothing was made": run.status == "FAILURE" and not run.made,
                "the version mismatch is the cause": "lineage_of_another" in run.codes("comity/causes"),
                "the affected input is reported": failure.get("comity/input")
                == f"{cast.south.member}/released",
                "the retry used the same intent": metadata["comity/intent"] == failure.get("comity/intent"),
                "the retry read the latest version": newer.made["released"]["comity/record"] in read,
            },
            records={
                "intent": metadata["comity/intent"],
                "permit": metadata["comity/permit"],
                "actuation": metadata["comity/record"],
                "newest": newer.made["released"]["comity/record"],
            },
            runs={"released": newer.id, "refused": run.id, "restored": again.id},
        )
