"""Implements `comity key share` and `comity key import`, which let several owners use the same pseudonym key."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    CommonOptions,
    declare_argument,
    declare_flag,
    declare_option,
    require_unused_path,
)
from comity.node.cli.terminal.output import print_warnings, show_lines
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.context import SigningContext

app = create_command_group()


@register_command(app, "share", "comity key share survival_study --out study.key")
def share(
    at: CommonOptions,
    purpose: Annotated[
        str,
        declare_argument(
            "PURPOSE",
            "The purpose, such as research, that the key is for. Owners who share the key generate matching"
            " pseudonyms for this purpose.",
        ),
    ],
    out: Annotated[
        Path,
        declare_option(
            "FILE",
            "Path of the key file to write for the other owners. The file is readable only by you.",
            "--out",
        ),
    ],
    new: Annotated[
        bool,
        declare_flag(
            "--new", "Replace the existing key. New pseudonyms will not match those generated earlier."
        ),
    ] = False,
) -> None:
    """Export a pseudonymization key to share with other owners, for one purpose in one coalition.

    The shared key is created the first time you run this command. To pseudonymize columns with this key in a
    policy rule, use `pseudonym(columns=..., key=shared)`.

    Anyone who has the key can test whether a pseudonym belongs to a given person. Send it to the other owners
    over a private channel, and never give it to the recipients of the tables.
    """
    from comity.node.client.permit_values import compute_pseudonym_key_id
    from comity.node.node_dir.data_keys import SECRET_BYTES, encode_shared_key_file, load_shared_key
    from comity.node.node_dir.private_files import write_file
    from comity.node.signing.known_names import list_requested_purpose_warnings

    signing = at.load_signing_context()
    signing.require_node_directory()
    require_unused_path(out, force=False)
    coalitions = _select_key_coalition_ids(signing, at.coalition, purpose, is_new=new)
    key = (None if new else load_shared_key(signing.home, purpose, coalitions)) or secrets.token_bytes(
        SECRET_BYTES
    )
    write_file(out, encode_shared_key_file(purpose, key), replace=False)
    print_warnings(
        [
            *_store_shared_key(signing, purpose, coalitions, key),
            *list_requested_purpose_warnings(signing, purpose),
        ],
        strict=False,
    )
    show_lines(
        {"purpose": purpose, "key": compute_pseudonym_key_id(key).hex(), "file": str(out)},
        at.as_json,
        f"Wrote key {compute_pseudonym_key_id(key).hex()} for purpose {purpose} to {out}."
        " Create a new backup of the node.",
        "Each of the other owners must import the key and then delete the file:",
        f"  comity key import {quote_for_shell(out.name)}",
    )


@register_command(app, "import", "comity key import study.key")
def import_key(
    at: CommonOptions,
    file: Annotated[
        Path, declare_argument("FILE", "The key file that another owner created with `comity key share`.")
    ],
    new: Annotated[bool, declare_flag("--new", "Replace your existing key for the same purpose.")] = False,
) -> None:
    """Import a pseudonymization key shared by another owner, so that your pseudonyms match theirs."""
    from comity.node.client.permit_values import compute_pseudonym_key_id
    from comity.node.node_dir.data_keys import load_shared_key, read_shared_key_file

    signing = at.load_signing_context()
    signing.require_node_directory()
    purpose, key = read_shared_key_file(file)
    coalitions = _select_key_coalition_ids(signing, at.coalition, purpose, is_new=new)
    if not new and load_shared_key(signing.home, purpose, coalitions) not in (None, key):
        raise ConfigError(
            f"This node already has a different key for purpose {purpose}. Use --new to replace it. New"
            " pseudonyms will then no longer match existing ones."
        )
    print_warnings(_store_shared_key(signing, purpose, coalitions, key), strict=False)
    line = (
        f"Imported key {compute_pseudonym_key_id(key).hex()} for purpose {purpose}. Delete {file},"
        " and create a new backup of"
        " the node."
    )
    show_lines({"purpose": purpose, "key": compute_pseudonym_key_id(key).hex()}, at.as_json, line)


def _select_key_coalition_ids(
    signing: SigningContext, coalition_name: str, purpose: str, *, is_new: bool
) -> list[bytes]:
    """Return the IDs of the coalitions that a shared pseudonym key applies to.

    The first ID is that of the coalition that the user specified or, by default, of the coalition that has partners.
    The remaining IDs are those of the earlier coalitions that it replaced.

    The list is empty if the node has no coalition. It is also empty if the key dates from an earlier Comity release and
    applies to all coalitions.

    Raises:
        `RequestRefusedError`: if several coalitions match, or if the node has no coalition with the given name.
    """
    from comity.node.client.coalition_choice import select_coalition
    from comity.node.coalition.epoch_signing import decode_epoch
    from comity.node.coalition.memberships import list_memberships, require_no_unavailable_alternative
    from comity.node.node_dir.data_keys import has_only_unscoped_key

    joined = [entry for entry in list_memberships(signing.home) if entry.file.epochs]
    if not joined or (not coalition_name and not is_new and has_only_unscoped_key(signing.home, purpose)):
        return []
    present = (entry for entry in joined if entry.summary.part == "member")
    partners = [entry for entry in present if len(entry.file.current_members) > 1]
    selected = select_coalition(
        [entry.summary for entry in (joined if coalition_name else partners or joined)], coalition_name
    )
    if not coalition_name:
        require_no_unavailable_alternative(signing.home, bytes.fromhex(selected.coalition), has_partners=True)
    file = next((entry.file for entry in joined if entry.summary == selected), None)
    ids = list[bytes]()
    while file is not None and file.coalition is not None:
        ids.append(file.coalition)
        before = decode_epoch(file.epochs[0]).founded_from
        earlier = (entry.file for entry in joined for epoch in entry.file.epochs if epoch.id == before)
        file = next(earlier, None)
    return ids


def _store_shared_key(
    signing: SigningContext, purpose: str, coalitions: list[bytes], key: bytes
) -> list[str]:
    """Save a shared pseudonym key for a coalition, and return any warnings.

    `coalitions` starts with that coalition's ID, followed by the IDs of the earlier coalitions that it replaced.
    Nothing is saved if the coalition already uses this key.
    """
    from comity.node.node_dir.data_keys import get_shared_key_path, load_shared_key
    from comity.node.node_dir.private_files import write_file

    home = signing.home
    unbound = get_shared_key_path(signing.home, purpose)
    if load_shared_key(home, purpose, coalitions) != key:
        write_file(get_shared_key_path(home, purpose, next(iter(coalitions), None)), key)
        if coalitions and not home.has_multiple_coalitions:
            unbound.unlink(missing_ok=True)
    if not unbound.exists() or (home.list_coalitions() and not home.has_multiple_coalitions):
        return []
    warning = (
        f"{unbound} is not tied to a coalition, so it is used by every coalition that does not have its own"
        f" key for {purpose}"
    )
    return [
        (
            f"{warning}. Use `--new --coalition NAME` to give a coalition its own key, and delete the file"
            " once every coalition has one."
        )
    ]
