"""Comity's exception types, organized by what went wrong.

A policy refusal is returned as a value and is never raised as one of these exceptions. Each adapter translates
exceptions from other libraries into these types in one designated place. Data errors and transport errors have no
common base class other than `ComityError`.
"""

from __future__ import annotations

from typing import ClassVar


class ComityError(Exception):
    """The base class of every exception that Comity raises deliberately.

    Attributes:
        of_lines: whether line breaks in the message are intentional. If false, a line break may have come from a
            record.
        retryable: whether the same call may succeed later, for example after an outage.
    """

    of_lines: ClassVar[bool] = False
    retryable: bool = False


class DecodeError(ComityError):
    """Raised when bytes can't be decoded: they are malformed, noncanonical, too large, or of another version."""


class VerificationError(ComityError):
    """Raised when a signature, key, certificate, chain, or digest of well-formed data fails verification.

    Attributes:
        reason: a stable error code, such as `signature_wrong`.
        record: the ID of the record that failed verification, or `None`.
    """

    def __init__(self, reason: str, detail: str, record: bytes | None = None) -> None:
        where = f" (record {record.hex()[:16]})" if record is not None else ""
        super().__init__(f"{reason}: {detail}{where}")
        self.reason = reason
        self.detail = detail
        self.record = record


class LocalProtocolError(ComityError):
    """Raised when this process violates the protocol, which indicates a local bug and never a peer's fault."""


class TransportError(ComityError):
    """Raised when a network operation fails. It implies nothing about any record, and a retry may succeed."""

    retryable = True


class DeviceError(ComityError):
    """Raised when the hardware token or external command that manages a key is missing, fails, or times out.

    A retry may succeed.
    """

    retryable = True


class StoreError(ComityError):
    """Raised when the disk fails or this process may not write to the node's store. The node then stops."""


class ConfigError(ComityError):
    """Raised when configuration or input is invalid. The message gives the file, key, and allowed values.

    Attributes:
        command: A command that fixes the problem. It is appended to the message, and the CLI prints it on its own line.
    """

    command: str = ""

    def __init__(self, *args: object, command: str = "") -> None:
        super().__init__(*((f"{args[0]} {command}",) if command else args))
        self.command = command
