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

from benches.figures import build_metric, describe_machine, format_metrics
from comity.node.client import InputSpec, NodeClient, OutputSpec, StepRequest
from organizations import CONTEXT, DIGEST, OrganizationProcess, run_organizations
from study_coalitions import BASE, build_policy_toml

WARMUP_ROUNDS = 20


def create_single_member_coalition(member: OrganizationProcess, text: str) -> None:
    """Create a coalition that contains only `member`, with `text` as its `policy.toml`."""
    site = member.home.parent / "site"
    (site / "policy.toml").write_text(text)
    (site / "policy.cedar").write_text(BASE)
    files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml", "--out", site / "own")
    member.run_command("coalition", "new", "--name", "own", "--card", member.home / "card.toml", *files)
    member.run_command("coalition", "join", site / "own")
    member.run_command("node", "status", "--until", "all", "--coalition", "own")
    automation = ("--subject", "automation/steps", "--kind", "automation", "--node-key")
    member.run_command("credential", "issue", *automation, "--class", "data-steward", "--coalition", "own")


def measure_step_request(client: NodeClient, asset: str, inputs: list[InputSpec], outcome: str) -> float:
    """Submit a step, check that it has the expected outcome, and return the seconds until the node responded."""
    outputs = [OutputSpec(asset, media_type="text/csv")]
    request = StepRequest(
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
    response = client.submit_step(request)
    elapsed_s = time.perf_counter() - began
    if response.outcome != outcome:
        raise SystemExit(f"{asset}: {response}")
    return elapsed_s


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench home", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=200, help="decisions")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    with run_organizations() as members:
        own, *partners = members.values()
        create_single_member_coalition(own, build_policy_toml({"*/inside/**": "internal"}))
        own.materialize_output(own.submit_step("inside/patients"))
        for partner in partners:
            partner.kill()
        client = NodeClient.from_directory(own.home)
        inputs = [InputSpec("inside/patients")]
        pairs = [
            (
                measure_step_request(client, f"inside/made-{n}", inputs, "execute"),
                measure_step_request(client, "free", [], "ungoverned"),
            )
            for n in range(WARMUP_ROUNDS + options.rounds)
        ]
        logged = [json.loads(line) for line in own.log.read_text().splitlines()]
    in_node = [line["ms"] / 1_000 for line in logged if line["event"] == "decided"][-options.rounds :]
    decided, ungoverned = ([pair[side] for pair in pairs[WARMUP_ROUNDS:]] for side in (0, 1))
    metrics = [
        build_metric("decision_p50", statistics.median(in_node), "s", None),
        build_metric("request_p50", statistics.median(decided), "s", statistics.median(ungoverned)),
    ]
    machine_info = describe_machine(
        load, options.rounds, {"decision": in_node, "request": decided, "ungoverned": ungoverned}
    )
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "home", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
