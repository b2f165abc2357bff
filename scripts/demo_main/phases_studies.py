"""The demo phase in which the institute joins a second coalition, with the same node and Dagster definitions."""

from __future__ import annotations

from typing import Final

from demo_main.founding import create_additional_coalition
from demo_main.phases_work import require_materialized
from demo_main.stage import DemoState

REGISTER: Final = "register"


def transfer_to_second_coalition(stage: DemoState) -> None:
    """Check that a result can be transferred to a coalition without the clinics, but data that they own cannot."""
    cast = stage.cast
    story = stage.story
    institute = cast.institute
    clinics = (cast.north.member, cast.south.member)
    with story.track_phase(
        "register", "The institute and the Ethics Board create a second coalition for a study register"
    ):
        create_additional_coalition(stage, REGISTER, institute, cast.board)
        register_options = ("--home", institute.home, "--coalition", REGISTER)
        stage.run_comity(institute, "node", "status", "--until", "all", *register_options)
        explain_arguments = (
            "intent",
            "explain",
            "--asset",
            "summary",
            "--input",
            "pooled",
            "--home",
            institute.home,
        )
        refused = stage.commands.run(
            institute.account, institute.place, "comity", *explain_arguments, "--json"
        )
        run = stage.run_institute_job("make_summary")
        require_materialized(run, "summary")
        out = institute.place / "summary.bundle"
        stage.run_comity(institute, "lineage", "export", "summary", "--out", out, *register_options)
        version = (
            stage.get_node(institute)
            .create_client()
            .with_coalition(REGISTER)
            .get_lineage("summary")["actuations"][0]
        )
        story.print_message(
            "summary from pooled -> refuse: the clinics own `pooled` and have not agreed to its transfer to"
            " another coalition."
        )
        story.print_message(
            f"summary from survival -> {run.made['summary']['comity/outcome']}, decided by both coalitions."
            " The register's proof does not mention the clinics or `survival`."
        )
        private_names = (*clinics, f"{institute.member}/survival")
        story.record_check(
            "second_coalition",
            {
                "the transfer requires the owners' consent": "crossing_not_agreed" in refused.output,
                "the proof does not reveal the clinics or the source asset": not any(
                    name.encode() in out.read_bytes() for name in private_names
                ),
            },
            records={"actuation": version["actuation"]},
            runs={"summary": run.id},
        )
