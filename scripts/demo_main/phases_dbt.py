"""The demo phase in which a clinic's dbt run builds a report and skips a model that the policy forbids."""

from __future__ import annotations

from typing import Final

from demo_main.commands import get_program_path
from demo_main.phases_work import require_materialized
from demo_main.processes import DemoError
from demo_main.runs import RUN_TIMEOUT_S, build_organization_environment
from demo_main.stage import DemoState

OFFLINE: Final = {"HTTPS_PROXY": "http://127.0.0.1:9"}
"""A proxy address at which nothing listens. Otherwise, dbt would check the internet for updates whenever Dagster
queries its version.
"""


def run_dbt_project(stage: DemoState) -> None:
    """Run Clinic South's dbt project, whose models read the `released` table that a Python asset produced."""
    south = stage.cast.south
    story = stage.story
    with story.track_phase(
        "dbt", "Clinic South's analysts use dbt to build a report from the clinic's released data"
    ):
        project = south.project_folder
        environment = build_organization_environment(south, stage.cast.exchange, OFFLINE)
        for argv in (
            ["dbt", "parse", "--quiet", "--project-dir", ".", "--profiles-dir", "."],
            [
                "dagster",
                "job",
                "execute",
                "-f",
                str(project / "transform.py"),
                "-d",
                str(project),
                "-j",
                "transform",
            ],
        ):
            result = stage.supervisor.run(
                [get_program_path(argv[0]), *argv[1:]],
                south.account,
                environment,
                project / "dbt",
                RUN_TIMEOUT_S,
            )
            if result.status != 0:
                raise DemoError(
                    f"{' '.join(argv)} exited with status {result.status}:\n{result.errors[-4000:]}"
                )
        run = stage.get_worker(south).read_latest_run("transform")
        require_materialized(run, "by_sex")
        metadata = run.made["by_sex"]
        record = stage.fetch_record(south, metadata["comity/record"])
        content = record["body"]["content"]
        story.print_message(
            f"by_sex -> {metadata['comity/outcome']}: {content['rows']} rows, columns"
            f" {', '.join(content['columns'])}. excerpt -> refuse: the model would contain patient-level"
            " rows, and no policy classifies it, so dbt skips it."
        )
        story.record_check(
            "models_decided",
            {
                "exactly one model was built": set(run.made) == {"by_sex"},
                "the model read the released data": metadata["comity/inputs"][0]["asset"]
                == f"{south.member}/released",
            },
            records={
                "intent": metadata["comity/intent"],
                "permit": metadata["comity/permit"],
                "actuation": metadata["comity/record"],
            },
            runs={"dbt": run.id},
        )
