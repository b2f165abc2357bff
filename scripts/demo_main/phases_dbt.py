"""A clinic transforms with dbt: one run makes a report, and leaves out a model that nobody may have."""

from __future__ import annotations

from typing import Final

from demo_main.commands import program
from demo_main.phases_work import require_made
from demo_main.processes import DemoError
from demo_main.runs import RUN_S, environment_of
from demo_main.stage import Stage

OFFLINE: Final = {"HTTPS_PROXY": "http://127.0.0.1:9"}
"""Nobody listens there. Whenever Dagster asks dbt for its version, dbt looks for newer ones on the internet."""


def transform(stage: Stage) -> None:
    """Run the dbt project of Clinic South. Its models read the release, which a Python asset has made."""
    south, story = stage.cast.south, stage.story
    with story.phase(
        "dbt", "Clinic South's analysts use dbt to build a report from the clinic's released data"
    ):
        project = south.project_folder
        environment = environment_of(south, stage.cast.exchange, OFFLINE)
        for words in (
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
            done = stage.supervisor.run(
                [program(words[0]), *words[1:]], south.account, environment, project / "dbt", RUN_S
            )
            if done.status != 0:
                raise DemoError(f"{' '.join(words)} exited with status {done.status}:\n{done.errors[-4000:]}")
        run = stage.worker(south).read("transform")
        require_made(run, "by_sex")
        metadata = run.made["by_sex"]
        record = stage.record(south, metadata["comity/record"])
        content = record["body"]["content"]
        story.say(
            f"by_sex -> {metadata['comity/outcome']}: {content['rows']} rows, columns"
            f" {', '.join(content['columns'])}. excerpt -> refuse: the model would contain patient-level"
            " rows, and no policy classifies it, so dbt skips it."
        )
        story.claim(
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
