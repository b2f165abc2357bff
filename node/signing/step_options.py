"""Builds the step request for `comity intent explain` from the command's options and `--step FILE`."""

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
"""The maximum size of a step request, encoded as JSON, that the local API accepts."""
EMPTY_CODE_DIGEST: Final = sha256(b"").hex()
"""The code digest to use for a step when only its outputs are known."""


@dataclass(frozen=True, slots=True)
class StepOptions:
    """The command-line options that describe a step. An asset may include a partition, as in `orders@2026-01-01`.

    `reversible` and `isolates` describe the store that the outputs are written to. If one of them is `None`, its value
    depends on where the output was specified:

    - An output from the `--step` file keeps the value in that file.
    - An output from a command-line option gets `True`, because its store is assumed to be versioned.

    Attributes:
        reversible: whether a write can be undone.
        isolates: whether the store can hide a result from the asset's readers (see `OutputSpec`).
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
    """Build a step request from a JSON file combined with command-line options, or from the options alone.

    Raises:
        ConfigError: if neither the file nor the options specify an output, or the file is not a step request.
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
    ticket = request.ticket
    run = options.run
    job = options.job
    if options.ticket is not None:
        data = read_file(options.ticket, RECORD_BYTES_MAX)[0]
        ticket = base64.b64encode(data).decode()
        ticket_body = decode_expected_body(
            parse_signed_record(data, str(options.ticket)), LaunchTicket, "a launch ticket"
        )
        run = run or ticket_body.run
        job = job or ticket_body.job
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
    """Parse an option value of the form `ASSET` or `ASSET@PARTITION`."""
    asset, partition = parse_asset_partition(text)
    return AssetPartitionKey(asset, partition or "")
