"""The institute takes part in a second coalition, with the same node and the same definitions."""

from __future__ import annotations

from typing import Final

from demo_main.founding import found_further
from demo_main.phases_work import require_made
from demo_main.stage import Stage

REGISTER: Final = "register"


def second_coalition(stage: Stage) -> None:
    """A result crosses into a coalition without the clinics. Data that the clinics own do not."""
    cast, story = stage.cast, stage.story
    institute, clinics = cast.institute, (cast.north.member, cast.south.member)
    with story.phase(
        "register", "The institute and the Ethics Board create a second coalition for a study register"
    ):
        found_further(stage, REGISTER, institute, cast.board)
        here = ("--home", institute.home, "--coalition", REGISTER)
        stage.comity(institute, "node", "status", "--until", "all", *here)
        asked = ("intent", "explain", "--asset", "summary", "--input", "pooled", "--home", institute.home)
        refused = stage.commands.run(institute.account, institute.place, "comity", *asked, "--json")
        run = stage.make("make_summary")
        require_made(run, "summary")
        out = institute.place / "summary.bundle"
        stage.comity(institute, "lineage", "export", "summary", "--out", out, *here)
        version = (
            stage.node(institute).client().with_coalition(REGISTER).get_lineage("summary")["actuations"][0]
        )
        story.say(
            "summary from pooled -> refuse: the clinics own `pooled` and have not agreed to its transfer to"
            " another coalition."
        )
        story.say(
            f"summary from survival -> {run.made['summary']['comity/outcome']}, decided by both coalitions."
            " The register's proof does not mention the clinics or `survival`."
        )
        unknown = (*clinics, f"{institute.member}/survival")
        story.claim(
            "second_coalition",
            {
                "the transfer requires the owners' consent": "crossing_not_agreed" in refused.output,
                "the proof does not reveal the clinics or the source asset": not any(
                    name.encode() in out.read_bytes() for name in unknown
                ),
            },
            records={"actuation": version["actuation"]},
            runs={"summary": run.id},
        )
