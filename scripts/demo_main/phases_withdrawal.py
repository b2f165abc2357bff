"""A withdrawal ends the pooled result: nobody admits it any more, and the institute deletes it."""

from __future__ import annotations

from typing import Any, Final

from demo_main.nodes import MEET_S, until
from demo_main.phases_values import WITHDRAWS
from demo_main.phases_work import require_made
from demo_main.stage import Stage

ALSO_WITHDRAWS: Final = 4714


def withdraw(stage: Stage) -> None:
    cast, story = stage.cast, stage.story
    with story.phase(
        "withdrawal", "Another patient withdraws consent, which makes the linked result out of date"
    ):
        south, institute = cast.south, cast.institute
        linked, file = f"{institute.member}/linked", institute.assets / "linked.parquet"
        at_south, at_institute = stage.node(south).client(), stage.node(institute).client()
        pooled = at_institute.list_version_reports(linked)["actuation"]
        listed = {"DEMO_WITHDRAWN": f"{WITHDRAWS} {ALSO_WITHDRAWS}"}
        require_made(stage.worker(south).run("withdraw", listed), "withdrawals")

        def is_refused() -> bool:
            return "out_of_date" in at_institute.get_lineage(pooled)["actuations"][0].get("against", ())

        until(is_refused, MEET_S, "the linked result to become out of date")
        story.say(
            f"Patient {ALSO_WITHDRAWS} withdraws consent at Clinic South. The rule's grace period is 0 days."
        )
        again = stage.make("make_linked", DEMO_LINKS="1")
        story.say(
            "The institute can no longer link the old referrals. Cause:"
            f" {', '.join(again.codes('comity/causes'))}"
        )
        was_kept = file.exists()
        stage.comity(
            institute, "node", "prune", "--out-of-date", institute.assets, "--yes", "--home", institute.home
        )

        def counts() -> dict[str, Any]:
            old = at_south.list_derived_assets("referrals")["out_of_date"]
            return next((dict(row) for row in old if row["asset"] == linked), {"versions": 0, "deleted": -1})

        until(
            lambda: counts()["deleted"] == counts()["versions"],
            MEET_S,
            "Clinic South to be notified of the deletion",
        )
        story.say(
            f"The institute's operator deletes the {counts()['deleted']} old versions, and Clinic South"
            " receives a signed statement of the deletion."
        )
        story.claim(
            "withdrawal_reached",
            {
                "the old referrals are refused": again.codes("comity/causes") == ["out_of_date"]
                and not again.made,
                "the result is kept until the operator confirms the deletion": was_kept,
                "the result was then deleted": not file.exists(),
            },
            records={"pooled_actuation": pooled},
            runs={"refused": again.id},
        )
