"""`comity lineage export --format`: the records of a bundle, in formats that other tools read."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from comity.node.cli.terminal.output import Console, show
from comity.node.cli.terminal.words import counted, short
from comity.node.messages.escaping import named
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.hand import Hand
    from comity.protocol.bundle import Bundle

LEFT_OUT_MAX: Final = 20
"""Versions without a statement that are named to people. `--json` lists all."""


class Format(StrEnum):
    BUNDLE = "bundle"
    DSSE = "dsse"
    IN_TOTO = "in-toto"
    PROV = "prov"


def export_as(form: Format, bundle: Bundle, hand: Hand, out: Path, *, force: bool, as_json: bool) -> None:
    """Write one JSON value on each line of a file, and say what was written.

    Raises:
        ConfigError: the format has nothing to say about the target, or the file cannot be written.
    """
    from comity.node.formats import dsse, in_toto, prov
    from comity.node.home.home import NODE_KEY
    from comity.node.home.keystore import load_key
    from comity.node.home.owner_files import PUBLIC, write_file

    lines: list[Any]
    keys: list[dict[str, str]] = []
    left_out: list[dict[str, str]] = []
    if form is Format.IN_TOTO:
        key, member = load_key(hand.home.key(NODE_KEY)), hand.config().member
        lines, left_out = in_toto.statements(bundle, member, key)
        if not lines:
            raise ConfigError(
                f"no version in this lineage gets a statement. {_why(left_out[0])}. Export a bundle instead, or use"
                " --format prov"
            )
        keys = [dsse.described_key(key.public, member, "node_certificate")]
        written = counted(len(lines), "signed statement")
    elif form is Format.DSSE:
        lines, keys = dsse.envelopes(bundle), dsse.public_keys(bundle)
        written = counted(len(lines), "envelope")
    else:
        lines, written = [prov.document(bundle)], "a document of PROV, which is not signed"
    data = msgspec.json.Encoder().encode_lines(lines)
    write_file(out, data, mode=PUBLIC, replace=force)

    def say(console: Console) -> None:
        console.print(f"Wrote {out}: {written}.")
        for each in keys if form is Format.IN_TOTO else ():
            console.print(f"Public key (Ed25519): {each['public']}", f"Key id: {each['id']}")
        for each in left_out[:LEFT_OUT_MAX]:
            console.print(f"{_why(each)}.")
        if len(left_out) > LEFT_OUT_MAX:
            console.print(f"{len(left_out) - LEFT_OUT_MAX} more are left out, and --json lists them.")

    value = {"file": str(out), "bytes": len(data), "format": str(form), "keys": keys, "left_out": left_out}
    show(value, as_json, say)


def _why(version: dict[str, str]) -> str:
    return f"{named(version['name'])} ({short(version['actuation'])}) is left out: {version['why']}"
