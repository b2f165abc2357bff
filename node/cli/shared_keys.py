"""`comity key share` and `comity key take`: one key for the pseudonyms of several owners."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Annotated

from comity.node.cli.terminal import Here, argument, command, flag, new_app, option, require_free, show, warn
from comity.node.messages.escaping import word

keys = new_app()


@command(keys, "share", "comity key share survival_study --out study.key")
def share(
    at: Here,
    purpose: Annotated[str, argument("PURPOSE", "The purpose whose pseudonyms are to join.")],
    out: Annotated[Path, option("FILE", "The file for the other owners. Only you can read it.", "--out")],
    new: Annotated[bool, flag("--new", "Replace the key. New pseudonyms then join no old ones.")] = False,
) -> None:
    """Write the key that you share with other owners for one purpose. The first time, it is made.

    Rules use it with `pseudonym(columns=..., key=shared)`. Everybody who has it can test which person is behind a
    pseudonym. So give it to the other owners by a private channel, and never to those who get the tables.
    """
    from comity.node.client.value_forms import key_id
    from comity.node.home.data_keys import SECRET_BYTES, as_handed, shared_key, shared_place
    from comity.node.home.owner_files import write_file
    from comity.node.signing.known_names import wanted_purpose_warnings

    hand = at.hand()
    hand.require_made()
    require_free(out, force=False)
    key = (None if new else shared_key(hand.home, purpose)) or secrets.token_bytes(SECRET_BYTES)
    place = shared_place(hand.home, purpose)
    write_file(out, as_handed(purpose, key), replace=False)
    write_file(place, key)
    warn(wanted_purpose_warnings(hand, purpose), strict=False)
    lines = (
        f"Wrote {out}: key {key_id(key).hex()} for the purpose {purpose}. Make a new backup of the node.",
        f"Each other owner runs this, and deletes the file: comity key take {word(out.name)}",
    )
    value = {"purpose": purpose, "key": key_id(key).hex(), "file": str(out)}
    show(value, at.as_json, lambda console: console.print(*lines, sep="\n"))


@command(keys, "take", "comity key take study.key")
def take(
    at: Here,
    file: Annotated[Path, argument("FILE", "The file that `comity key share` of another owner wrote.")],
    new: Annotated[bool, flag("--new", "Replace the key that you have for its purpose.")] = False,
) -> None:
    """Take the key that another owner shares, so that your pseudonyms join theirs."""
    from comity.node.client.value_forms import key_id
    from comity.node.home.data_keys import read_handed, shared_key, shared_place
    from comity.node.home.owner_files import write_file
    from comity.protocol.errors import ConfigError

    hand = at.hand()
    hand.require_made()
    purpose, key = read_handed(file)
    if not new and shared_key(hand.home, purpose) not in (None, key):
        raise ConfigError(
            f"this home has another key for {purpose}. With --new, its old pseudonyms join no new ones"
        )
    write_file(shared_place(hand.home, purpose), key)
    said = f"Took key {key_id(key).hex()} for the purpose {purpose}. Delete {file}, and make a new backup of the node."
    show({"purpose": purpose, "key": key_id(key).hex()}, at.as_json, lambda console: console.print(said))
