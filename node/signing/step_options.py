"""Builds the step that `comity intent explain` asks about, from its options and from `--step FILE`."""

from __future__ import annotations

import base64
import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from comity.node.client import StepRequest
from comity.node.client.step_schemas import InputSpec, OutputSpec
from comity.node.node_dir.private_files import read_file
from comity.node.signing.context import decode_expected_body, parse_signed_record
from comity.protocol.bodies.execution import LaunchTicket
from comity.protocol.errors import ConfigError
from comity.protocol.limits import RECORD_BYTES_MAX
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import AssetPartitionKey, parse_asset_partition

STEP_BYTES_MAX: Final = 4 * 1_048_576
"""The longest step, as JSON, that the local API accepts."""
EMPTY_CODE_DIGEST: Final = sha256(b"").hex()
"""The digest of the code of a step if only its outputs are known."""


@dataclass(frozen=True, slots=True)
class StepOptions:
    """The options of a command that describe a step. An asset may name its partition: `orders@2026-01-01`.

    Attributes:
        reversible, isolates: what the store of the outputs can do (`OutputSpec`). If None, the file decides for its own
            outputs. Outputs that only an option names are treated as in a store of versions.
    """

    assets: tuple[str, ...] = ()
    partition: str = ""
    columns: tuple[str, ...] = ()
    inputs: tuple[str, ...] = ()
    purpose: str = ""
    credential: str = ""
    ticket: Path | None = None
    run: str = ""
    job: str = ""
    reversible: bool | None = None
    isolates: bool | None = None


def build_step_request(file: Path | None, options: StepOptions) -> StepRequest:
    """The step in a file, completed by the options, or a step from the options alone.

    Raises:
        ConfigError: neither the file nor the options name an output, or the file is not a step.
    """
    if file is None:
        request = StepRequest(
            orchestrator="comity", run="explain", step="explain", job="", code=EMPTY_CODE_DIGEST, outputs=[]
        )
    else:
        data, _ = read_file(file, STEP_BYTES_MAX)
        try:
            request = msgspec.json.decode(data, type=StepRequest)
        except msgspec.DecodeError as exc:
            raise ConfigError(f"{file} is not a valid step request for the local API: {exc}") from exc
    columns = list(options.columns) if options.columns else None
    option_outputs = [
        OutputSpec(asset, key or options.partition, columns, reversible=True, isolates=True)
        for asset, key in map(parse_asset_argument, options.assets)
    ]
    outputs = [_apply_store_options(output, options) for output in (*request.outputs, *option_outputs)]
    if not outputs:
        raise ConfigError("The step has no outputs. Specify one with --asset ASSET, or use --step FILE.")
    ticket, run, job = request.ticket, options.run, options.job
    if options.ticket is not None:
        data = read_file(options.ticket, RECORD_BYTES_MAX)[0]
        ticket = base64.b64encode(data).decode()
        ticket_body = decode_expected_body(
            parse_signed_record(data, str(options.ticket)), LaunchTicket, "a launch ticket"
        )
        run, job = run or ticket_body.run, job or ticket_body.job
    return dataclasses.replace(
        request,
        run=run or request.run,
        job=job or request.job,
        outputs=outputs,
        inputs=[*request.inputs, *(InputSpec(*parse_asset_argument(text)) for text in options.inputs)],
        purpose=options.purpose or request.purpose,
        credential=options.credential or request.credential,
        ticket=ticket,
        wait_s=0.0,
    )


def _apply_store_options(output: OutputSpec, options: StepOptions) -> OutputSpec:
    return dataclasses.replace(
        output,
        reversible=output.reversible if options.reversible is None else options.reversible,
        isolates=output.isolates if options.isolates is None else options.isolates,
    )


def parse_asset_argument(text: str) -> AssetPartitionKey:
    """The slot of an option's value: `ASSET` or `ASSET@PARTITION`."""
    asset, partition = parse_asset_partition(text)
    return AssetPartitionKey(asset, partition or "")
