"""Both clinics release pseudonyms that join, and a patient withdraws consent."""

from __future__ import annotations

import pandas as pd

from demo_main.phases_work import require_made
from demo_main.runs import Worker
from demo_main.stage import Stage

REFERRED = {"north": (4711, 4712, 4713, 4714), "south": (4712, 4713, 4714, 4715)}
"""Made-up numbers of insurance. Three patients were seen by both clinics."""
WITHDRAWS = 4713


def link(stage: Stage) -> None:
    cast, story = stage.cast, stage.story
    with story.phase(
        "values", "Both clinics release data with joinable pseudonyms. A patient then withdraws consent"
    ):
        north, south = cast.north, cast.south
        workers = {"north": Worker(stage.supervisor, north, cast.exchange), "south": stage.worker(south)}
        stage.comity(north, "key", "share", "survival_study", "--out", "study.key", "--home", north.home)
        handed = south.account.file(south.place / "study.key", (north.place / "study.key").read_bytes())
        stage.comity(south, "key", "import", handed, "--home", south.home)

        def release(name: str, withdrawn: str = "") -> None:
            variables = {"DEMO_REFERRED": " ".join(map(str, REFERRED[name])), "DEMO_WITHDRAWN": withdrawn}
            require_made(workers[name].run("refer", variables), "withdrawals", "referrals")

        def linked() -> tuple[pd.DataFrame, str]:
            run = stage.worker(cast.institute).run("make_linked", {"DEMO_LINKS": "1"})
            require_made(run, "linked")
            return pd.read_parquet(cast.institute.assets / "linked.parquet"), run.made["linked"][
                "comity/record"
            ]

        release("south")
        workers["north"].wait_until_ready()
        release("north")
        before, _ = linked()
        story.say(
            f"The institute finds {len(before)} patients who appear in both clinics' data, for example"
            f" {before.iloc[0].to_dict()}"
        )
        release("south", str(WITHDRAWS))
        after, record = linked()
        story.say(
            f"Patient {WITHDRAWS} withdraws consent at Clinic South. The next linked result contains"
            f" {len(after)} patients."
        )
        story.claim(
            "pseudonyms_join",
            {
                "three patients were matched": len(before)
                == len({*REFERRED["north"]} & {*REFERRED["south"]}),
                "patient IDs are pseudonymized": bool(
                    before["patient_id"].str.fullmatch("p_[0-9a-f]{32}").all()
                ),
                "the patient who withdrew was removed": set(before["born"]) - set(after["born"])
                == {WITHDRAWS - 2_750},
                "the other pseudonyms did not change": set(after["patient_id"]) < set(before["patient_id"]),
            },
            records={"linked_actuation": record},
        )
