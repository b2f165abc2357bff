"""The demo phase in which both clinics release data with joinable pseudonyms, and a patient withdraws consent."""

from __future__ import annotations

import pandas as pd

from demo_main.phases_work import require_materialized
from demo_main.runs import DagsterWorker
from demo_main.stage import DemoState

REFERRED_PATIENTS = {"north": (4711, 4712, 4713, 4714), "south": (4712, 4713, 4714, 4715)}
"""Fictitious insurance numbers, by clinic. Three patients were seen by both clinics."""
WITHDRAWING_PATIENT = 4713


def link_pseudonymized_patients(stage: DemoState) -> None:
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "values", "Both clinics release data with joinable pseudonyms. A patient then withdraws consent"
    ):
        north = cast.north
        south = cast.south
        workers = {
            "north": DagsterWorker(stage.supervisor, north, cast.exchange),
            "south": stage.get_worker(south),
        }
        stage.run_comity(north, "key", "share", "survival_study", "--out", "study.key", "--home", north.home)
        key_file = south.account.write_file(
            south.place / "study.key", (north.place / "study.key").read_bytes()
        )
        stage.run_comity(south, "key", "import", key_file, "--home", south.home)

        def release_referrals(name: str, withdrawn: str = "") -> None:
            variables = {
                "DEMO_REFERRED": " ".join(map(str, REFERRED_PATIENTS[name])),
                "DEMO_WITHDRAWN": withdrawn,
            }
            require_materialized(workers[name].run_job("refer", variables), "withdrawals", "referrals")

        def materialize_linked() -> tuple[pd.DataFrame, str]:
            run = stage.get_worker(cast.institute).run_job("make_linked", {"DEMO_LINKS": "1"})
            require_materialized(run, "linked")
            return pd.read_parquet(cast.institute.assets / "linked.parquet"), run.made["linked"][
                "comity/record"
            ]

        release_referrals("south")
        workers["north"].wait_until_ready()
        release_referrals("north")
        before, _ = materialize_linked()
        story.print_message(
            f"The institute finds {len(before)} patients who appear in both clinics' data, for example"
            f" {before.iloc[0].to_dict()}"
        )
        release_referrals("south", str(WITHDRAWING_PATIENT))
        after, record = materialize_linked()
        story.print_message(
            f"Patient {WITHDRAWING_PATIENT} withdraws consent at Clinic South. The next linked result contains"
            f" {len(after)} patients."
        )
        story.record_check(
            "pseudonyms_join",
            {
                "three patients were matched": len(before)
                == len({*REFERRED_PATIENTS["north"]} & {*REFERRED_PATIENTS["south"]}),
                "patient IDs are pseudonymized": bool(
                    before["patient_id"].str.fullmatch("p_[0-9a-f]{32}").all()
                ),
                "the patient who withdrew was removed": set(before["born"]) - set(after["born"])
                == {WITHDRAWING_PATIENT - 2_750},
                "the other pseudonyms did not change": set(after["patient_id"]) < set(before["patient_id"]),
            },
            records={"linked_actuation": record},
        )
