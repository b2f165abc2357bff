"""Measure how fast an outsider verifies a bundle offline, compared with verifying only the signatures in it.

The bundle is a pipeline in layers. Two of four organizations make it under the policies of `decide`, and each asset is
made from two assets of the layer before. The bundle holds intents, evidence, asks, votes, permits, starts, actuations
and credential chains. The floor verifies the same signatures over the same bytes with PyNaCl. It knows the keys, and
checks nothing else. `verify_rate` is for the level `signed`, which relies on what the signatures say. `rejudge_rate`
also judges every vote again.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import nacl.bindings

from benches.coalition import COLUMNS, build_bench_coalition, generate_member_names
from benches.figures import build_metric, describe_machine, format_metrics
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import BundleReport, verify_bundle
from comity.attestation.bundles.roots import Roots
from comity.protocol.bodies.governance import Credential, Epoch, NodeCertificate
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import PAYLOAD_TYPE, encode_dsse_pae
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import copy_execution_records, obtain_permit
from memory_coalition import ENGINES, START, MemoryCoalition

MEMBERS: Final = 4
LAYER_WIDTH: Final = 8
"""The number of assets in a layer. Each is derived from two assets in the previous layer."""
UNRELATED_ENGINE: Final = {sha256(b"an engine that cast none of these votes"): Edition.SECOND}
"""An engine that cast none of the votes. With it, no vote is re-evaluated, and verification stops at the level
`signed`.
"""


def build_pipeline_bundle(layers: int) -> tuple[bytes, Roots, Bundle]:
    """Materialize a layered pipeline. Return its last layer's encoded bundle, the roots, and the bundle object."""
    world = build_bench_coalition(MEMBERS)
    writers = generate_member_names(MEMBERS)[:2]
    previous_layer: list[bytes] = []
    for layer in range(layers):
        name = writers[layer % 2]
        if layer:
            copy_execution_records(world, writers[1 - layer % 2], name)
        previous_layer = [
            _materialize_asset(world, name, layer, index, previous_layer) for index in range(LAYER_WIDTH)
        ]
    record_set = world[writers[(layers - 1) % 2]].record_set
    bundle = export_bundle(previous_layer, record_set)
    genesis = world.genesis.id
    return bundle.to_bytes(), Roots(genesis, 0, genesis, "bench", START), bundle


def _materialize_asset(
    world: MemoryCoalition, name: str, layer: int, index: int, before: list[bytes]
) -> bytes:
    organization = world[name]
    inputs = {before[index], before[(index + 1) % LAYER_WIDTH]} if before else set[bytes]()
    intent = organization.intent(
        f"plain/l{layer}-{index}",
        inputs=tuple(inputs),
        columns=COLUMNS,
        run=f"run-{layer}",
        purpose="survival_study",
    )
    permit = obtain_permit(world, intent, organization.evidence(intent))
    return organization.record_materialization(permit).id


def extract_signed_messages(bundle: Bundle) -> list[tuple[bytes, bytes]]:
    """Return a `(signed message, public key)` pair for every signature in a bundle.

    The signed message is the signature followed by the signed bytes, as libsodium expects.
    """
    from comity.attestation.authority.signing import compute_key_id

    keys: dict[bytes, bytes] = {}
    records = (*bundle.epochs, *bundle.records)
    for record in records:
        body = decode_body(record)
        if isinstance(body, Epoch):
            keys |= {compute_key_id(key): key.value for member in body.members for key in member.keys}
        if isinstance(body, NodeCertificate | Credential):
            keys[compute_key_id(body.key)] = body.key.value
    return [
        (
            signature.value + encode_dsse_pae(PAYLOAD_TYPE, record.header_bytes),
            keys[signature.key],
        )
        for record in records
        for signature in record.signatures
    ]


def measure_cpu_seconds(work: Callable[[], Any]) -> float:
    """Collect garbage, call `work`, and return its CPU seconds, which exclude waiting and other processes."""
    gc.collect()
    began = time.process_time()
    work()
    return time.process_time() - began


def measure_verification(layers: int, rounds: int) -> tuple[dict[str, list[float]], BundleReport, int, int]:
    """Measure the CPU seconds to verify a bundle's signatures alone, at level `signed`, and at `re-judged`.

    The three measurements are interleaved.
    """
    data, roots, bundle = build_pipeline_bundle(layers)
    signed = extract_signed_messages(bundle)

    def verify_signatures_only() -> None:
        for message, key in signed:
            nacl.bindings.crypto_sign_open(message, key)

    report = verify_bundle(data, roots, ENGINES)
    if report.level != "re-judged" or verify_bundle(data, roots, UNRELATED_ENGINE).level != "signed":
        raise SystemExit(f"not the levels that are measured: {report.why_not_rejudged}")
    # A third party's process would contain only the bundle, not the four organizations that produced it.
    gc.collect()
    gc.freeze()
    times: dict[str, list[float]] = {"bare": [], "signed": [], "rejudged": []}
    for _ in range(rounds):
        times["bare"].append(measure_cpu_seconds(verify_signatures_only))
        times["signed"].append(measure_cpu_seconds(lambda: verify_bundle(data, roots, UNRELATED_ENGINE)))
        times["rejudged"].append(measure_cpu_seconds(lambda: verify_bundle(data, roots, ENGINES)))
    return times, report, len(data), len(signed)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench lineage", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=10, help="verifications of the bundle at each level")
    parser.add_argument("--layers", type=int, default=24, help=f"layers of {LAYER_WIDTH} assets")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    print(f"  making {options.layers * LAYER_WIDTH} assets", file=sys.stderr, flush=True)
    times, report, size, signatures = measure_verification(options.layers, options.rounds)
    rates = {name: report.records / statistics.median(values) for name, values in times.items()}
    metrics = [
        build_metric("verify_rate", rates["signed"], "1/s", rates["bare"], rate=True),
        build_metric("rejudge_rate", rates["rejudged"], "1/s", rates["bare"], rate=True),
    ]
    machine_info = describe_machine(load, options.rounds, times) | {
        "records": report.records,
        "signatures": signatures,
        "votes": report.votes_rejudged,
        "bytes": size,
        "kinds": report.kinds,
    }
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "lineage", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
