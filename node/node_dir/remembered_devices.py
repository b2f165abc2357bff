"""Keeps the addresses of organization keys for `comity key show --remember`, and asks the user to confirm them.

It also keeps the secret for the salts of these keys.
An address names code that runs as the operator, and a node can write its own directory. So an address counts only if
the user has confirmed it, which a file outside the node directory notes. Backups hold no address.
"""

from __future__ import annotations

import os
import secrets
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from comity.node.client.local_node import get_state_root
from comity.node.messages.escaping import escape_inline
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.node.node_dir.signing_devices import SigningDevice
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256

DEVICES_BYTES_MAX: Final = 262_144
"""An entry takes some 300 bytes, and an organization has at most 8 keys at a time."""
SALT_SECRET_BYTES: Final = 32


class RememberedDevice(msgspec.Struct, frozen=True):
    """The address of a key, and the folder in which it was given."""

    key: PublicKey
    address: str
    folder: str


def load_remembered_devices(home: NodeDirectory) -> dict[PublicKey, RememberedDevice]:
    """Raises: ConfigError: the file is damaged."""
    if not home.devices.exists():
        return {}
    try:
        entries = msgspec.json.decode(
            read_file(home.devices, DEVICES_BYTES_MAX)[0], type=list[RememberedDevice]
        )
    except (msgspec.MsgspecError, UnicodeError) as exc:
        raise ConfigError(
            f"{home.devices} is corrupted. Delete it, then run `comity key show KEY --remember`."
        ) from exc
    return {entry.key: entry for entry in entries}


def remember_device(home: NodeDirectory, device: SigningDevice, place: NodeDirectory | None = None) -> None:
    """Keep an address that the user has given. `place` is the final place of a home that is being restored."""
    entry = RememberedDevice(device.public_key, device.address, str(device.folder))
    entries = load_remembered_devices(home) | {entry.key: entry}
    load_or_create_salt_secret(home)
    write_file(home.devices, msgspec.json.format(msgspec.json.encode(list(entries.values()))))
    _record_confirmation(place or home, entry)


def is_confirmed(home: NodeDirectory, entry: RememberedDevice) -> bool:
    marker = _get_confirmation_path(home, entry)
    return marker is not None and os.path.exists(marker)  # noqa: PTH110  it raises no error


def get_confirmed_device(home: NodeDirectory, entry: RememberedDevice) -> SigningDevice:
    """The device at a remembered address. A person at a terminal is asked for an address that is not confirmed.

    Raises:
        ConfigError: nobody has confirmed the address.
    """
    device = SigningDevice(entry.address, Path(entry.folder), entry.key)
    if not is_confirmed(home, entry):
        text = (
            f"{home.devices} lists the key address {escape_inline(entry.address)} (working directory:"
            f" {escape_inline(entry.folder)})"
        )
        if sys.stdin.isatty():
            sys.stderr.write(
                f"{text}.\nThe node has write access to that file. Is this the correct address for your key?"
                " [y/N]: "
            )
            sys.stderr.flush()
        if not sys.stdin.isatty() or sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise ConfigError(
                f"{text}. The address was not used, because the node has write access to that file and you"
                " haven't confirmed the address. A compromised node could have changed it. Specify your key"
                " with --organization-key or COMITY_ORGANIZATION_KEY, or run the command in a terminal to"
                " confirm the address."
            )
        _record_confirmation(home, entry)
    return device


def _record_confirmation(home: NodeDirectory, entry: RememberedDevice) -> None:
    # Without the note, the user is asked each time.
    if (marker := _get_confirmation_path(home, entry)) is not None:
        with suppress(OSError):
            marker.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            marker.touch()


def _get_confirmation_path(home: NodeDirectory, entry: RememberedDevice) -> Path | None:
    """The file whose existence confirms an entry. None if it would lie in the node directory, or nowhere."""
    with suppress(ConfigError):
        folder, home_path = get_state_root().with_name("comity-keys"), home.path.resolve()
        # The path as written counts, too: the node could turn a folder of its own into a link.
        if not any(parent.resolve() == home_path for parent in (*folder.parents, *folder.resolve().parents)):
            return folder / sha256(os.fsencode(home_path) + b"\0" + msgspec.json.encode(entry)).hex()
    return None


def load_or_create_salt_secret(home: NodeDirectory) -> bytes:
    """The secret for the salts of records that a device signs. A lost one is made anew: records hold their salts."""
    with suppress(ConfigError):
        if len(secret := read_file(home.salt_secret, SALT_SECRET_BYTES)[0]) == SALT_SECRET_BYTES:
            return secret
    secret = secrets.token_bytes(SALT_SECRET_BYTES)
    write_file(home.salt_secret, secret)
    return secret
