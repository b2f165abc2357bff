"""The end of the story: a clinic answers an auditor, who verifies the answer without a node."""

from __future__ import annotations

import json
import shutil

from demo_main.stage import Stage


def audit(stage: Stage) -> None:
    story, cast = stage.story, stage.cast
    with story.phase(
        "audit", "An auditor asks the institute for all decisions, and verifies the answer offline"
    ):
        institute, folder = cast.institute, stage.results / "audit"
        made = stage.comity(
            institute, "audit", "--out", institute.place / folder.name, "--home", institute.home
        )
        shutil.copytree(institute.place / folder.name, folder)
        for path in (folder, *folder.rglob("*")):
            path.chmod(0o755 if path.is_dir() else 0o644)
        words = ("verify", folder, "--roots", stage.results / "roots.toml", "--json")
        done = stage.commands.run(
            cast.stranger, cast.stranger.folder(cast.place / "auditor"), "comity", *words
        )
        checked = json.loads(done.output or "{}")
        story.say(", ".join(f"{count} {outcome}" for outcome, count in made["totals"].items()))
        story.say(
            f"{checked.get('rows')} rows, {checked.get('rows_unproved')} without proof; level {checked.get('level')}."
            f" The votes of {len(made['votes'])} members name no intent that is missing"
            if done.status == 0
            else f"comity verify: {done.errors}"
        )
        story.claim(
            "audit_verified",
            {
                "verified": done.status == 0,
                "every row is proved": checked.get("rows_unproved") == 0,
                "the partners were asked": bool(made["votes"]),
                "nothing is missing": not made["missing"],
            },
            records={"survival_actuation": stage.survival},
        )
