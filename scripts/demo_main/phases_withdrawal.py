"""The demo phase in which a withdrawal of consent makes the linked result unusable, and the institute deletes it."""

from __future__ import annotations

from typing import Any, Final

from demo_main.nodes import CONNECT_TIMEOUT_S, poll_until
from demo_main.phases_values import WITHDRAWING_PATIENT
from demo_main.phases_work import require_materialized
from demo_main.stage import DemoState

SECOND_WITHDRAWING_PATIENT: Final = 4714


def propagate_withdrawal(stage: DemoState) -> None:
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "withdrawal", "Another patient withdraws consent, which makes the linked result out of date"
    ):
        south = cast.south
        institute = cast.institute
        linked = f"{institute.member}/linked"
        file = institute.assets / "linked.parquet"
        south_client = stage.get_node(south).create_client()
        institute_client = stage.get_node(institute).create_client()
        pooled = institute_client.list_version_reports(linked)["actuation"]
        variables = {"DEMO_WITHDRAWN": f"{WITHDRAWING_PATIENT} {SECOND_WITHDRAWING_PATIENT}"}
        require_materialized(stage.get_worker(south).run_job("withdraw", variables), "withdrawals")

        def is_refused() -> bool:
            return "out_of_date" in institute_client.get_lineage(pooled)["actuations"][0].get("against", ())

        poll_until(is_refused, CONNECT_TIMEOUT_S, "the linked result to become out of date")
        story.print_message(
            f"Patient {SECOND_WITHDRAWING_PATIENT} withdraws consent at Clinic South."
            " The rule's grace period is 0 days."
        )
        rerun = stage.run_institute_job("make_linked", DEMO_LINKS="1")
        story.print_message(
            "The institute can no longer link the old referrals. Cause:"
            f" {', '.join(rerun.list_reason_codes('comity/causes'))}"
        )
        was_kept = file.exists()
        stage.run_comity(
            institute, "node", "prune", "--out-of-date", institute.assets, "--yes", "--home", institute.home
        )

        def get_deletion_counts() -> dict[str, Any]:
            old = south_client.list_derived_assets("referrals")["out_of_date"]
            return next((dict(row) for row in old if row["asset"] == linked), {"versions": 0, "deleted": -1})

        poll_until(
            lambda: get_deletion_counts()["deleted"] == get_deletion_counts()["versions"],
            CONNECT_TIMEOUT_S,
            "Clinic South to be notified of the deletion",
        )
        story.print_message(
            f"The institute's operator deletes the {get_deletion_counts()['deleted']} old versions, and Clinic South"
            " receives a signed statement of the deletion."
        )
        story.record_check(
            "withdrawal_reached",
            {
                "the old referrals are refused": rerun.list_reason_codes("comity/causes") == ["out_of_date"]
                and not rerun.made,
                "the result is kept until the operator confirms the deletion": was_kept,
                "the result was then deleted": not file.exists(),
            },
            records={"pooled_actuation": pooled},
            runs={"refused": rerun.id},
        )
