"""Implements `comity key seal` and `comity key unseal`, which encrypt existing versions and decrypt your own data."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.options import (
    HomeOption,
    JsonOption,
    declare_argument,
    declare_option,
    load_signing_context,
)
from comity.node.cli.terminal.output import show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.steps.storage.files.sealing_in_place import SealingResult

app = create_command_group()


@register_command(app, "seal", "comity key seal own", "comity key seal s3://study/exchange")
def seal(
    place: Annotated[
        str,
        declare_argument(
            "LOCATION",
            "Location of the files to encrypt: your IO manager's `base` directory, or the bucket or"
            " directory that you use as an exchange with partners.",
        ),
    ],
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Encrypt existing asset versions in place if a policy requires them to be sealed.

    The command encrypts only your organization's assets, and does not change their signed records. It is safe
    to interrupt the command and run it again. The node must be running. For a bucket, storage credentials are
    read from the environment. Exits with status 1 if any file could not be sealed.
    """
    from comity.node.node_dir.sealing_secrets import read_current_sealing_secret
    from comity.steps.storage.files import sealing_in_place

    signing = load_signing_context(home, None)
    signing.require_node_directory()
    with show_progress("sealing", as_json=as_json) as progress:
        sealer = sealing_in_place.InPlaceSealer(
            signing.create_reader_client(),
            signing.read_config().member,
            read_current_sealing_secret(signing.home),
        )
        result = sealer.seal(place, progress.update)
    line = f"Sealed {format_count(result.changed, 'file')} ({result.already} already sealed)."
    if not (result.changed or result.already or result.problems):
        line = (
            f"Nothing was sealed. {place} contains no recorded versions of your assets that an active policy"
            " requires to be sealed."
        )
    _print_sealing_result(result, line, as_json=as_json)


@register_command(app, "unseal", "comity key unseal own", "comity key unseal own --backup comity.backup")
def unseal(
    folder: Annotated[
        str,
        declare_argument(
            "DIR",
            "Directory that contains the encrypted files, which is your IO manager's `base` directory. Make"
            " sure that partners cannot read this directory.",
        ),
    ],
    backup: Annotated[
        Path | None,
        declare_option(
            "FILE",
            "Read the decryption secrets from this node backup instead of the node directory.",
            "--backup",
        ),
    ] = None,
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Decrypt your organization's sealed files in place, without a running node or a quorum.

    Each encrypted file is replaced by the original Parquet or CSV file. Comity does not create a signed
    record of the decryption. It is safe to interrupt the command and run it again. Exits with status 1 if any
    file could not be decrypted.
    """
    from comity.node.maintenance.backup import read_sealing_secrets
    from comity.node.node_dir.sealing_secrets import read_all_sealing_secrets
    from comity.protocol.exchange.sealing import compute_secret_id
    from comity.steps.storage.files import sealing_in_place

    if backup is None:
        signing = load_signing_context(home)
        signing.require_node_directory()
        secrets = list(read_all_sealing_secrets(signing.home).values())
    else:
        secrets = read_sealing_secrets(backup)
    if not secrets:
        raise ConfigError(
            f"No secret for decrypting sealed files was found in {backup or 'the node directory'}. Specify a"
            " newer backup with --backup."
        )
    with show_progress("unsealing", as_json=as_json) as progress:
        result = sealing_in_place.unseal(
            folder, {compute_secret_id(secret): secret for secret in secrets}, progress.update
        )
    _print_sealing_result(result, f"Unsealed {format_count(result.changed, 'file')}.", as_json=as_json)


def _print_sealing_result(result: SealingResult, headline: str, *, as_json: bool) -> None:
    show_lines(asdict(result), as_json, headline, *(f"Skipped: {problem}" for problem in result.problems))
    if result.problems:
        raise typer.Exit(NEGATIVE)
