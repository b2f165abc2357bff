"""Measure an internal decision of a member of two coalitions, while the nodes of its partners are dead.

The node's log has the time from an ask to its stored permit, in whole milliseconds. The other figure is a step's whole
request to the local API, in which the node also drafts and signs the intent. It is compared with a step that no policy
covers, by turns.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import time

from benches.figures import figure, lines, machine
from comity.node.client import InputSpec, NodeClient, OutputSpec, StepRequest
from organizations import CONTEXT, DIGEST, Organization, founded_organizations
from studies import BASE, policy

WARMING = 20


def found_own(member: Organization, text: str) -> None:
    """Give a member a coalition of one under a policy."""
    site = member.home.parent / "site"
    (site / "policy.toml").write_text(text)
    (site / "policy.cedar").write_text(BASE)
    files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml", "--out", site / "own")
    member.comity("coalition", "new", "--name", "own", "--card", member.home / "card.toml", *files)
    member.comity("coalition", "join", site / "own")
    member.comity("node", "status", "--until", "all", "--coalition", "own")
    automation = ("--subject", "automation/steps", "--kind", "automation", "--node-key")
    member.comity("credential", "issue", *automation, "--class", "data-steward", "--coalition", "own")


def timed(client: NodeClient, asset: str, inputs: list[InputSpec], outcome: str) -> float:
    """Seconds until a step has its answer."""
    outputs = [OutputSpec(asset, media_type="text/csv")]
    form = StepRequest(
        "dagster",
        asset,
        "step",
        "job",
        DIGEST,
        outputs,
        inputs,
        purpose="study",
        context=CONTEXT,
        wait_s=10.0,
    )
    began = time.perf_counter()
    answer = client.submit_step(form)
    took = time.perf_counter() - began
    if answer.outcome != outcome:
        raise SystemExit(f"{asset}: {answer}")
    return took


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench home", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=200, help="decisions")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    with founded_organizations() as members:
        own, *partners = members.values()
        found_own(own, policy({"*/inside/**": "internal"}))
        own.make(own.step("inside/patients"))
        for partner in partners:
            partner.kill()
        client, read = NodeClient.from_directory(own.home), [InputSpec("inside/patients")]
        pairs = [
            (timed(client, f"inside/made-{n}", read, "execute"), timed(client, "free", [], "ungoverned"))
            for n in range(WARMING + options.rounds)
        ]
        logged = [json.loads(line) for line in own.log.read_text().splitlines()]
    in_node = [line["ms"] / 1_000 for line in logged if line["event"] == "decided"][-options.rounds :]
    decided, free = ([pair[side] for pair in pairs[WARMING:]] for side in (0, 1))
    figures = [
        figure("decision_p50", statistics.median(in_node), "s", None),
        figure("request_p50", statistics.median(decided), "s", statistics.median(free)),
    ]
    described = machine(load, options.rounds, {"decision": in_node, "request": decided, "ungoverned": free})
    if not options.json:
        print(lines(figures))
    print(json.dumps({"bench": "home", "machine": described, "figures": figures}))


if __name__ == "__main__":
    main()
