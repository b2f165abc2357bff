"""Runs that do not begin: one that nobody asked for, and a second one with the same ticket."""

from __future__ import annotations

from comity.node.launching.dagster_webserver import TICKET_TAG, Launch
from demo_main.founding import load_service
from demo_main.stage import Stage


def ask(stage: Stage) -> None:
    """Launch a run by a click at Clinic North, and another with a copied ticket. Neither begins."""
    cast, story = stage.cast, stage.story
    # Its sensor sees the released data when it has loaded. The clinics go on meanwhile.
    load_service(stage, cast.institute)
    with story.phase(
        "asked",
        "Somebody clicks in Clinic North's Dagster, and somebody copies the steward's ticket from a run",
    ):
        service = stage.service(cast.north)
        place = service.web.find("release")
        ticket = service.web.state(stage.launched).tags[TICKET_TAG]
        clicked = service.web.launch(Launch(place, ("released",)))
        copied = service.web.launch(Launch(place, tags={TICKET_TAG: ticket}))
        first = service.wait_for(clicked, "FAILURE", outcome="refuse")
        second = service.wait_for(copied, "FAILURE", outcome="refuse")
        runs = {"clicked": service.read(clicked), "copied": service.read(copied)}
        story.say(f"the click, for released -> {first.tags['comity/outcome']}: {first.tags['comity/reason']}")
        story.say(
            f"the run with the copied ticket -> {second.tags['comity/outcome']}: {second.tags['comity/reason']}"
        )
        began = {name: "PIPELINE_START" in run.events for name, run in runs.items()}
        story.claim(
            "ticket_required",
            {
                "refused, for nobody asked": "nobody_asked" in first.tags["comity/reason"].split(", "),
                "it did not begin": not began["clicked"] and not runs["clicked"].made,
            },
            runs={"clicked": clicked},
        )
        story.claim(
            "second_run_refused",
            {
                "refused, for the ticket is used": second.tags["comity/reason"] == "ticket_used",
                "with the very ticket": second.tags[TICKET_TAG] == ticket,
                "it did not begin": not began["copied"] and not runs["copied"].made,
            },
            runs={"first": stage.launched, "second": copied},
        )
    stage.service(cast.institute).start()
