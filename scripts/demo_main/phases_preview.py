"""The demo phase in which the institute tests a pull request in a preview and then deletes the results."""

from __future__ import annotations

from typing import Final

from demo_main.phases_work import require_materialized
from demo_main.runs import read_env_file
from demo_main.stage import DemoState

PREVIEW: Final = "pr-12"


def run_in_preview(stage: DemoState) -> None:
    """Materialize an asset in a preview, and check that it stays out of production and is deleted afterward."""
    institute = stage.cast.institute
    story = stage.story
    with story.track_phase(
        "preview", "A pull request at the institute materializes `enrolment` in a preview environment"
    ):
        home = ("--home", institute.home)
        stage.run_comity(institute, "preview", "start", PREVIEW, "--class", "data-steward", *home)
        token = institute.place / f"{PREVIEW}.token"
        realm = f"preview/{PREVIEW}"
        stage.run_comity(
            institute,
            *(
                "worker",
                "issue",
                PREVIEW,
                "--asset",
                "**",
                "--environment",
                realm,
                "--days",
                "1",
                "--out",
                token,
            ),
            *home,
        )
        run = stage.run_institute_job("make_enrolment", COMITY_PREVIEW=PREVIEW, **read_env_file(token))
        require_materialized(run, "enrolment")
        metadata = run.made["enrolment"]
        preview_folder = institute.assets / ".apart" / realm
        file_names = {path.name for path in preview_folder.iterdir()}
        stage.run_comity(institute, "preview", "end", PREVIEW, "--folder", institute.assets, "--yes", *home)
        story.print_message(
            f"enrolment -> {metadata['comity/outcome']} in {realm}, using a token that is valid only in that"
            " environment. When the preview is closed, its data is deleted and its credential and token are"
            " revoked."
        )
        story.record_check(
            "preview_apart",
            {
                "the asset was materialized in the preview": stage.fetch_record(
                    institute, metadata["comity/record"]
                )["header"]["realm"]
                == realm,
                "the output was kept separate from production": "enrolment.parquet" in file_names
                and not (institute.assets / "enrolment.parquet").exists(),
                "the preview's data was deleted": not preview_folder.exists(),
            },
            records={
                "intent": metadata["comity/intent"],
                "permit": metadata["comity/permit"],
                "actuation": metadata["comity/record"],
            },
            runs={"preview": run.id},
        )
