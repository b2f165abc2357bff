"""Defines the API types and size limits for the pseudonym keys and filter lists that a permitted step receives.

These values never appear in a record, a log, or an environment variable.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field, replace
from typing import Final

from comity.node.client.person_index_schemas import PersonTerms
from comity.protocol.decision_inputs.masked_columns import MaskedColumn, UpstreamMasking

VALUES_BYTES_MAX: Final = 512 * 1_048_576
"""The maximum size of the node's response. It fits three lists of the maximum length in base64, with all of the
entries that an ID can have.
"""
KEY_ID_BYTES: Final = 8


def compute_pseudonym_key_id(key: bytes) -> bytes:
    """Return the ID by which records refer to a pseudonym key. Pseudonyms with the same key ID can be joined."""
    return hashlib.sha256(b"comity key id" + key).digest()[:KEY_ID_BYTES]


@dataclass(frozen=True, slots=True)
class PermitValuesRequest:
    """A request for the pseudonym keys and filter lists of a permitted intent."""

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
    padded_widths: list[int] = field(default_factory=list[int])
    """The lengths of the all-digit entries with a leading zero, so that a step can pad `1001` to find `001001`.

    This is also empty if the list was indexed by Comity 0.8.0 or earlier.
    """
    kinds: list[str] = field(default_factory=list[str])
    """The kinds of the list's IDs, such as `number` and `email`. It is empty if they are unknown."""
    formats: list[str] = field(default_factory=list[str])
    """The formats of the list's numbers and codes, whose format entries are among `spellings`."""
    has_non_ascii: bool = False
    """Whether an ID has a character outside ASCII."""
    filters_several_columns: bool = False
    """Whether the step applies the list to several columns, each of which may have only one of its kinds of ID."""
    column: str = ""
    """The list's ID column."""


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
    """Warnings about inputs whose pseudonyms may not match in a join, and opt-out lists that have lost entries."""
    refused_if_retained: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """Always empty in responses. The step copies it from its `StartResponse`."""
    refused_if_changed: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """Always empty in responses, and copied like `refused_if_retained`."""
    refused_if_built: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """Always empty in responses, and copied like `refused_if_retained`."""
    people: dict[str, PersonTerms] = field(default_factory=dict[str, PersonTerms])
    """The outputs to index by person, keyed by ID. Always empty in responses, and copied like `refused_if_retained`."""

    def for_output(self, asset: str) -> PermitValues:
        """Return a copy of a step's pseudonym keys and filter lists, for use with one of the step's outputs.

        Only the `earlier` field changes. That field maps each output to the masking that was already applied to the
        output's inputs. In the copy, it contains only the output `asset`.
        """
        return replace(
            self, earlier={name: masking for name, masking in self.earlier.items() if name == asset}
        )

    def list_replaced_columns(self) -> list[MaskedColumn]:
        return [column for masking in self.earlier.values() for column in masking.replaced]

    def find_agent_written_input(self) -> str:
        return max((masking.by_agent for masking in self.earlier.values()), default="")
