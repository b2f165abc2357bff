"""The forms and size limits of the pseudonym keys and lists that a step gets. No record, log or variable has them."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field, replace
from typing import Final

from comity.protocol.decision_inputs.masked_columns import MaskedColumn, UpstreamMasking

LIST_HASH_BYTES: Final = 16
"""Bytes of the hash of one entry of a list."""
LIST_ENTRIES_MAX: Final = 500_000
"""Entries of a list."""
VALUES_BYTES_MAX: Final = 64 * 1_048_576
"""The answer of the node. It holds three of the longest lists in base64, each entry in two spellings."""
KEY_ID_BYTES: Final = 8


def compute_pseudonym_key_id(key: bytes) -> bytes:
    """The name of a key in records. Equal names mean that pseudonyms join."""
    return hashlib.sha256(b"comity key id" + key).digest()[:KEY_ID_BYTES]


@dataclass(frozen=True, slots=True)
class PermitValuesRequest:
    """A permitted intent."""

    intent: str


@dataclass(frozen=True, slots=True)
class FilterListValues:
    """The entries of a list, read from the data subject index of the version that the intent references."""

    key: bytes = field(repr=False)
    hashes: bytes = field(repr=False)
    """The first 16 bytes of the keyed hash of each entry."""
    has_pseudonyms: bool = False
    spellings: bytes = field(default=b"", repr=False)
    """The same hashes for the normalized spelling of each entry that is spelled differently."""
    pseudonyms: list[MaskedColumn] = field(default_factory=list[MaskedColumn])
    """The pseudonymized columns that the entries may come from."""


@dataclass(frozen=True, slots=True)
class PermitValues:
    """The keys and lists that a permit's obligations require."""

    keys: dict[str, bytes] = field(default_factory=dict[str, bytes], repr=False)
    """The pseudonym keys for the intent's purpose: `own`, `shared`, or both."""
    lists: dict[str, FilterListValues] = field(default_factory=dict[str, FilterListValues], repr=False)
    """The lists, keyed by the name used in the obligation."""
    earlier: dict[str, UpstreamMasking] = field(default_factory=dict[str, UpstreamMasking])
    """The masking already applied to each output's inputs, keyed by output ID. Outputs with no masked inputs are
    omitted.
    """
    warnings: list[str] = field(default_factory=list[str])
    """Warnings about inputs whose pseudonyms may not match in a join."""

    def for_output(self, asset: str) -> PermitValues:
        """The same for one output."""
        return replace(
            self, earlier={name: masking for name, masking in self.earlier.items() if name == asset}
        )

    def list_replaced_columns(self) -> list[MaskedColumn]:
        return [column for masking in self.earlier.values() for column in masking.replaced]

    def find_agent_written_input(self) -> str:
        return max((masking.by_agent for masking in self.earlier.values()), default="")
