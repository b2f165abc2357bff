"""The `comity release show` command, which previews an asset version that is awaiting release approval.

The command prints the version's metadata and rows. It also signs a record stating that the approver viewed the rows.
"""

from __future__ import annotations

import re
import secrets
import sys
from pathlib import Path
from typing import Annotated, Final

import msgspec

from comity.node.cli.terminal.formatting import print_facts
from comity.node.cli.terminal.options import SigningOptions, declare_argument, declare_option
from comity.node.cli.terminal.output import Console, print_table
from comity.node.messages.escaping import format_safe_json, is_visible, restore_asset_names
from comity.protocol.errors import ConfigError

_AMBIGUOUS_CELL: Final = re.compile(r'^NULL$|^["\s]|\s$|\s\s|\\|_u-')


def show_result(
    at: SigningOptions,
    name: Annotated[
        str,
        declare_argument("ASSET", "An asset (to show its latest version), ASSET@PARTITION, or a version ID."),
    ],
    key: Annotated[
        Path | None, declare_option("FILE", "Your private key. Required to see the rows.", "--key")
    ] = None,
    credential: Annotated[
        str, declare_option("CREDENTIAL", "Credential to use with --key, as a file or an ID.", "--credential")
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
    from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
    from comity.node.signing.context import now
    from comity.protocol.bodies.execution import Observation

    if (key is None) != (not credential):
        raise ConfigError("--key and --credential must be used together. Pass both to see the rows.")
    signing = at.load_signing_context().with_record_coalition(credential)
    out = Console()
    result = signing.create_reader_client().get_result_details(name)
    if not at.as_json:
        print_facts(out, result["facts"])
        out.print("", f"Version {result['version']}", f"Content digest: {result['digest']}")
    parts = []
    if key is not None:
        identity = signing.load_holder_identity(key, signing.load_credential(credential))
        body = Observation(
            NO_SALT,
            PREVIEW_CLAIM,
            shown=bytes.fromhex(result["digest"]),
            parameters={"nonce": secrets.token_hex(16)},
        )
        view_record = identity.create_record(
            "observation", body, now(), subject=(bytes.fromhex(result["version"]),), outcome="observed"
        )
        parts = signing.create_operator_client().preview_result(view_record.to_bytes())
    if at.as_json:
        sys.stdout.write(
            format_safe_json(restore_asset_names(result) | {"parts": msgspec.to_builtins(parts)}) + "\n"
        )
        return
    for part in parts:
        out.print("", part.title, *part.notes)
        if part.rows:
            print_table(
                out,
                list(map(_format_cell, part.columns)),
                (list(map(_format_cell, row)) for row in part.rows),
                "",
            )
    if not parts and result["ended"]:
        out.print(f"The rows can no longer be shown: {result['ended']}")
    elif not parts:
        out.print("To see the rows, add --key and --credential.")


def _format_cell(text: str | None) -> str:
    """Format a table cell, quoting it if it could be mistaken for a null, for two cells, or for an asset name."""
    if text is None:
        return "NULL"
    if _AMBIGUOUS_CELL.search(text) or not is_visible(text):
        return format_safe_json(text).replace("_u-", "_u\\u002d")
    return text
