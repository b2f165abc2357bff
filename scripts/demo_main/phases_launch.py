"""The demo phase in which two runs are refused at launch: one has no ticket, and the other reuses a ticket."""

from __future__ import annotations

from comity.node.launching.dagster_webserver import TICKET_TAG, Launch
from demo_main.founding import load_dagster_service
from demo_main.stage import DemoState


def launch_unauthorized_runs(stage: DemoState) -> None:
    """Launch one run at Clinic North without a ticket and another with a used ticket, and check that neither starts."""
    cast = stage.cast
    story = stage.story
    # The institute's sensor detects the released data once its service has loaded. Meanwhile, the clinics continue.
    load_dagster_service(stage, cast.institute)
    with story.track_phase(
        "asked",
        "Someone launches a run from Clinic North's Dagster UI, and someone reuses the steward's ticket",
    ):
        service = stage.get_service(cast.north)
        job_location = service.web.find("release")
        ticket = service.web.get_run_state(stage.launched).tags[TICKET_TAG]
        clicked = service.web.launch(Launch(job_location, ("released",)))
        copied = service.web.launch(Launch(job_location, tags={TICKET_TAG: ticket}))
        first = service.wait_for_run(clicked, "FAILURE", outcome="refuse")
        second = service.wait_for_run(copied, "FAILURE", outcome="refuse")
        runs = {"clicked": service.read_run(clicked), "copied": service.read_run(copied)}
        story.print_message(
            f"The run launched from the UI: released -> {first.tags['comity/outcome']}"
            f" ({first.tags['comity/reason']})"
        )
        story.print_message(
            f"The run with the reused ticket -> {second.tags['comity/outcome']}"
            f" ({second.tags['comity/reason']})"
        )
        began = {name: "PIPELINE_START" in run.events for name, run in runs.items()}
        story.record_check(
            "ticket_required",
            {
                "the run was refused because it had no ticket": "nobody_asked"
                in first.tags["comity/reason"].split(", "),
                "the run did not start": not began["clicked"] and not runs["clicked"].made,
            },
            runs={"clicked": clicked},
        )
        story.record_check(
            "second_run_refused",
            {
                "the run was refused because the ticket was already used": second.tags["comity/reason"]
                == "ticket_used",
                "the run used the same ticket": second.tags[TICKET_TAG] == ticket,
                "the run did not start": not began["copied"] and not runs["copied"].made,
            },
            runs={"first": stage.launched, "second": copied},
        )
    stage.get_service(cast.institute).start()
