"""`comity release show`: prints the facts and rows of a result that waits, and signs the officer's look."""

from __future__ import annotations

import re
import secrets
import sys
from pathlib import Path
from typing import Annotated, Final

import msgspec

from comity.node.cli.terminal.formatting import say_facts
from comity.node.cli.terminal.options import SigningOptions, argument, option
from comity.node.cli.terminal.output import Console, table
from comity.node.messages.escaping import is_visible, json_line, names_as_written
from comity.protocol.errors import ConfigError

_DOUBTFUL: Final = re.compile(r'^NULL$|^["\s]|\s$|\s\s|\\|_u-')


def show_result(
    at: SigningOptions,
    name: Annotated[
        str, argument("ASSET", "An asset (to show its latest version), ASSET@PARTITION, or a version ID.")
    ],
    key: Annotated[
        Path | None, option("FILE", "Your private key. Required to see the rows.", "--key")
    ] = None,
    credential: Annotated[
        str, option("CREDENTIAL", "Credential to use with --key, as a file or an ID.", "--credential")
    ] = "",
) -> None:
    """Inspect a result that is awaiting release approval.

    The command shows the result's columns, first rows, smallest groups, and changes since the last released
    version. The rows are shown only to a person in the writer's organization who is allowed to approve the
    result, and the node records every view.

    To display a result, the node must be able to read its data file. For an asset shared with `comity share`,
    the node reads its own copy. For other assets, add the file's directory to the `data` setting in the
    `results` section of node.toml.
    """
    from comity.attestation.authority.authoring import NO_SALT
    from comity.node.client.result_preview_schemas import LOOKED
    from comity.node.signing.context import now
    from comity.protocol.bodies.execution import Observation

    if (key is None) != (not credential):
        raise ConfigError("--key and --credential must be used together. Pass both to see the rows.")
    hand, out = at.hand().holding(credential), Console()
    kept = hand.reader().result(name)
    if not at.as_json:
        say_facts(out, kept["facts"])
        out.print("", f"Version {kept['version']}", f"Content digest: {kept['digest']}")
    parts = []
    if key is not None:
        author = hand.holder(key, hand.credential(credential))
        body = Observation(
            NO_SALT, LOOKED, shown=bytes.fromhex(kept["digest"]), parameters={"nonce": secrets.token_hex(16)}
        )
        asked = author.write(
            "observation", body, now(), subject=(bytes.fromhex(kept["version"]),), outcome="observed"
        )
        parts = hand.operator().look(asked.encoded())
    if at.as_json:
        sys.stdout.write(json_line(names_as_written(kept) | {"parts": msgspec.to_builtins(parts)}) + "\n")
        return
    for part in parts:
        out.print("", part.title, *part.notes)
        if part.rows:
            table(out, list(map(_cell, part.columns)), (list(map(_cell, row)) for row in part.rows), "")
    if not parts and kept["ended"]:
        out.print(f"The rows can no longer be shown: {kept['ended']}")
    elif not parts:
        out.print("To see the rows, add --key and --credential.")


def _cell(text: str | None) -> str:
    """A cell that cannot be taken for a missing value, for two cells, or for the name of an asset."""
    if text is None:
        return "NULL"
    if _DOUBTFUL.search(text) or not is_visible(text):
        return json_line(text).replace("_u-", "_u\\u002d")
    return text
