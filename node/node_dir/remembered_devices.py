"""Saves the addresses of external organization keys for `comity key show --remember`.

An address, such as `pkcs11:...` or `command:...`, specifies code that runs with the operator's privileges. Because the
node can write to its own directory, a saved address can't be trusted. It is used only after the user has confirmed it,
and the confirmation is stored outside the node directory. Backups contain no key addresses.

The module also stores the secret used to generate salts for the records that these keys sign.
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
"""Maximum file size. An entry takes about 300 bytes, and an organization has at most 8 keys at a time."""
SALT_SECRET_BYTES: Final = 32


class RememberedDevice(msgspec.Struct, frozen=True):
    """A saved `pkcs11:` or `command:` key address, with its public key and the working directory it was entered in."""

    key: PublicKey
    address: str
    folder: str


def load_remembered_devices(home: NodeDirectory) -> dict[PublicKey, RememberedDevice]:
    """Return the saved addresses of the organization's keys, indexed by public key.

    Raises:
        `ConfigError`: if the file is corrupted.
    """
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
    """Save the `pkcs11:` or `command:` address of an external key, so that later commands can use it.

    The user supplied the address, so it is also marked as confirmed, and commands won't prompt before using it.

    Args:
        place: The node directory's final location, if `home` is only a temporary location during a restore from backup.
    """
    entry = RememberedDevice(device.public_key, device.address, str(device.folder))
    entries = load_remembered_devices(home) | {entry.key: entry}
    load_or_create_salt_secret(home)
    write_file(home.devices, msgspec.json.format(msgspec.json.encode(list(entries.values()))))
    _record_confirmation(place or home, entry)


def is_confirmed(home: NodeDirectory, entry: RememberedDevice) -> bool:
    marker = _get_confirmation_path(home, entry)
    return marker is not None and os.path.exists(marker)  # noqa: PTH110  it never raises


def get_confirmed_device(home: NodeDirectory, entry: RememberedDevice) -> SigningDevice:
    """Return the signing device for a saved key address, prompting in the terminal if the address is unconfirmed.

    Raises:
        `ConfigError`: if the user has not confirmed the address.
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
    # Errors are ignored, because a missing marker file only means that the user is prompted again.
    if (marker := _get_confirmation_path(home, entry)) is not None:
        with suppress(OSError):
            marker.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            marker.touch()


def _get_confirmation_path(home: NodeDirectory, entry: RememberedDevice) -> Path | None:
    """Return the path of the marker file whose existence shows that the user confirmed a key address.

    Return `None` if the file would be inside the node directory, or if no location is available.
    """
    with suppress(ConfigError):
        folder = get_state_root().with_name("comity-keys")
        home_path = home.path.resolve()
        # Check the unresolved path too, because the node could replace one of its own directories with a symlink.
        if not any(parent.resolve() == home_path for parent in (*folder.parents, *folder.resolve().parents)):
            return folder / sha256(os.fsencode(home_path) + b"\0" + msgspec.json.encode(entry)).hex()
    return None


def load_or_create_salt_secret(home: NodeDirectory) -> bytes:
    """Return the secret used to generate record salts when the signing key is on an external device.

    The secret is created if it doesn't exist. Replacing a lost secret is safe, because each signed record contains its
    own salt.
    """
    with suppress(ConfigError):
        if len(secret := read_file(home.salt_secret, SALT_SECRET_BYTES)[0]) == SALT_SECRET_BYTES:
            return secret
    secret = secrets.token_bytes(SALT_SECRET_BYTES)
    write_file(home.salt_secret, secret)
    return secret
