"""The errors of Comity, by their cause.

A refusal is a value, never one of these errors. Each adapter translates the errors of other libraries into these
errors in one named place. Errors of data and errors of transport share no parent below the root.
"""

from __future__ import annotations

from typing import ClassVar


class ComityError(Exception):
    """Root of every error that Comity raises on purpose.

    Attributes:
        of_lines: whether a line break in the message begins a line. Elsewhere a record may have written it.
        retryable: whether the same call may pass later, as after an outage.
    """

    of_lines: ClassVar[bool] = False
    retryable: bool = False


class DecodeError(ComityError):
    """Bytes are not what they claim to be: malformed, not canonical, too large, or of another version."""


class VerificationError(ComityError):
    """Well-formed, but not genuine: a signature, key, certificate, chain or digest does not check.

    Attributes:
        reason: a stable code, e.g. `signature_wrong`.
        record: the id of the record that failed, or None.
    """

    def __init__(self, reason: str, detail: str, record: bytes | None = None) -> None:
        where = f" (record {record.hex()[:16]})" if record is not None else ""
        super().__init__(f"{reason}: {detail}{where}")
        self.reason = reason
        self.detail = detail
        self.record = record


class LocalProtocolError(ComityError):
    """This program broke its own rules: a bug here, never a remote's fault."""


class TransportError(ComityError):
    """The network failed. The error says nothing about any record; trying again may help."""

    retryable = True


class DeviceError(ComityError):
    """The token or the command that holds a key is gone, fails, or is too slow. Trying again may help."""

    retryable = True


class StoreError(ComityError):
    """The disk failed or the store is not ours to write. The node stops."""


class ConfigError(ComityError):
    """The configuration or input is invalid. The message identifies the file, the key, and the allowed values.

    Attributes:
        command: a command that fixes the problem. It ends the message, and the CLI prints it on its own line.
    """

    command: str = ""

    def __init__(self, *args: object, command: str = "") -> None:
        super().__init__(*((f"{args[0]} {command}",) if command else args))
        self.command = command
