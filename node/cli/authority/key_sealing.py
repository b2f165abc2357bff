"""`comity key seal` and `comity key unseal`: encrypt the versions that exist, and get your own data back in clear."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import counted
from comity.node.cli.terminal.options import HomeOption, JsonOption, argument, hand_of, option
from comity.node.cli.terminal.output import show_lines
from comity.node.cli.terminal.progress import work
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.steps.storage.files.sealing_in_place import SealingResult

app = new_app()


@command(app, "seal", "comity key seal own", "comity key seal s3://study/exchange")
def seal(
    place: Annotated[
        str,
        argument(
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
    from comity.node.node_dir.sealing_secrets import sealing_secret
    from comity.steps.storage.files import sealing_in_place

    hand = hand_of(home, None)
    hand.require_made()
    with work("sealing", as_json=as_json) as shown:
        sealer = sealing_in_place.InPlaceSealer(
            hand.reader(), hand.config().member, sealing_secret(hand.home)
        )
        done = sealer.seal(place, shown.told)
    line = f"Sealed {counted(done.changed, 'file')} ({done.already} already sealed)."
    if not (done.changed or done.already or done.problems):
        line = (
            f"Nothing was sealed. {place} contains no recorded versions of your assets that an active policy"
            " requires to be sealed."
        )
    _show(done, line, as_json=as_json)


@command(app, "unseal", "comity key unseal own", "comity key unseal own --backup comity.backup")
def unseal(
    folder: Annotated[
        str,
        argument(
            "DIR",
            "Directory that contains the encrypted files, which is your IO manager's `base` directory. Make"
            " sure that partners cannot read this directory.",
        ),
    ],
    backup: Annotated[
        Path | None,
        option(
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
    from comity.node.maintenance.backup import sealing_secrets_in
    from comity.node.node_dir.sealing_secrets import all_secrets
    from comity.protocol.exchange.sealing import secret_id
    from comity.steps.storage.files import sealing_in_place

    if backup is None:
        hand = hand_of(home)
        hand.require_made()
        secrets = list(all_secrets(hand.home).values())
    else:
        secrets = sealing_secrets_in(backup)
    if not secrets:
        raise ConfigError(
            f"No secret for decrypting sealed files was found in {backup or 'the node directory'}. Specify a"
            " newer backup with --backup."
        )
    with work("unsealing", as_json=as_json) as shown:
        done = sealing_in_place.unseal(folder, {secret_id(secret): secret for secret in secrets}, shown.told)
    _show(done, f"Unsealed {counted(done.changed, 'file')}.", as_json=as_json)


def _show(done: SealingResult, headline: str, *, as_json: bool) -> None:
    show_lines(asdict(done), as_json, headline, *(f"Skipped: {problem}" for problem in done.problems))
    if done.problems:
        raise typer.Exit(NEGATIVE)
