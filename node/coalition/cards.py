"""Reads, writes, and validates `card.toml`, a node's public card, and warns if two nodes share an address.

An organization sends its card to the others when it creates or joins a coalition. A card contains no secrets and proves
nothing by itself. The proof is the organization's signature on the epoch, and every member compares the cards when it
signs the coalition file.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Final

from comity.attestation.authority.signing import find_holder_key_problem, find_key_problem
from comity.node.coalition.coalition_file import MemberEntry, NodeEntry
from comity.node.coalition.connectivity import ADD_ADDRESS_COMMAND, check_connectivity
from comity.node.coalition.warnings import FileWarning, build_file_warning
from comity.node.node_dir.address import ADDRESS_LIST_FORMAT, parse_dial_addresses
from comity.node.node_dir.private_files import WORLD_READABLE, read_toml, write_file
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import ConfigError
from comity.protocol.limits import NAMESPACES_PER_MEMBER_MAX
from comity.protocol.serialization.identifiers import MemberId, SpiffeId, get_member_id
from comity.protocol.serialization.toml_document import CARD, TomlDocument, TomlFormat, parse_toml
from comity.protocol.serialization.toml_values import (
    DIGEST_DESCRIPTION,
    KEY_DESCRIPTION,
    format_toml_value,
    parse_hex_digest,
    parse_public_key,
)

CARD_BYTES_MAX: Final = 16_384
"""The maximum size of a card, which contains only a few keys and addresses."""
_FILE_HEADER: Final = """\
# The public card that identifies a Comity node. It contains no secrets. Send it to whoever drafts the coalition.
# To change the addresses, run `comity node start --address HOST:PORT`.
"""
_KEY: Final = TomlFormat(f"a supported public key: {KEY_DESCRIPTION}", parse_public_key)


@dataclass(frozen=True, slots=True)
class Card:
    """The public details that other members need about an organization and one of its nodes.

    The keys of `card.toml` are the same as these fields, in the same order.

    Attributes:
        namespaces: the domains in which the organization writes assets, including its own domain.
        organization_key: the key that signs epochs and certificates.
        addresses: the multiaddresses at which others can reach the node. Empty if the node makes only outbound
            connections.
    """

    member: Annotated[MemberId, TomlFormat("a lowercase domain name")]
    namespaces: Annotated[
        tuple[MemberId, ...], TomlFormat(f"a list of 1 to {NAMESPACES_PER_MEMBER_MAX} lowercase domain names")
    ]
    organization_key: Annotated[PublicKey, _KEY]
    node: Annotated[SpiffeId, TomlFormat("a SPIFFE ID in the member's domain")]
    node_key: Annotated[PublicKey, _KEY]
    transport_key: Annotated[bytes, TomlFormat(DIGEST_DESCRIPTION, parse_hex_digest)]
    addresses: Annotated[tuple[str, ...], TomlFormat(ADDRESS_LIST_FORMAT, parse_dial_addresses)]

    def to_member_entry(self) -> MemberEntry:
        node = NodeEntry(self.node, self.node_key, self.transport_key, self.addresses)
        return MemberEntry(self.member, (self.organization_key,), self.namespaces, (node,))


def format_card(card: Card) -> str:
    """Serialize a card to the TOML text that `read_card` reads."""
    lines = (f"{field.name} = {format_toml_value(getattr(card, field.name))}\n" for field in fields(card))
    return f"{_FILE_HEADER}\n{''.join(lines)}"


def write_card(path: Path, card: Card) -> None:
    """Write a card to `path` as TOML.

    Raises:
        `ConfigError`: if the file cannot be written.
    """
    write_file(path, format_card(card).encode(), mode=WORLD_READABLE)


def read_card(path: Path) -> Card:
    """Read and validate the card file at `path`.

    Raises:
        `ConfigError`: if the file is missing or is not a valid card. The message includes the file, line, and key.
    """
    return _build_card(read_toml(path, CARD_BYTES_MAX))


def parse_card(text: str) -> Card:
    """Parse and validate the TOML text of a card.

    Raises:
        `ConfigError`: if the text is not a valid card.
    """
    return _build_card(parse_toml(text, CARD_BYTES_MAX, "the card"))


def _build_card(document: TomlDocument) -> Card:
    document.require_kind(CARD)
    card: Card = document.read(Card)
    if get_member_id(card.node) != card.member:
        raise document.build_error(("node",), f"the node ID must be in the domain {card.member}")
    if not 1 <= len(card.namespaces) <= NAMESPACES_PER_MEMBER_MAX:
        raise document.build_error(
            ("namespaces",),
            f"expected 1 to {NAMESPACES_PER_MEMBER_MAX} domains, but found {len(card.namespaces)}",
        )
    if (problem := find_key_problem(card.organization_key)) is not None:
        raise document.build_error(("organization_key",), problem)
    if (problem := find_holder_key_problem(card.node_key)) is not None:
        raise document.build_error(("node_key",), problem)
    return card


def check_card_addresses(cards: Sequence[Card], members: Sequence[MemberEntry] = ()) -> list[FileWarning]:
    """Return warnings if two node cards list the same address, or if their organizations can't reach each other.

    Args:
        members: the current members of the coalition that these organizations are joining, if it already exists. If
            `members` is given, this function reports only shared addresses. Unreachable members are then reported by
            `check_epoch_policies`, when it checks the draft epoch.
    """
    warnings: list[FileWarning] = []
    nodes_by_address = {
        address: node.node for entry in members for node in entry.nodes for address in node.addresses
    }
    for card in cards:
        location = f"card of {card.member}"
        for address in card.addresses:
            if address in nodes_by_address:
                message = (
                    f"{address} is also the address of {nodes_by_address[address]}, so one of the two nodes can't be"
                    " reached there"
                )
                hint = f"change the address of one node, or set it to `none`, with: {ADD_ADDRESS_COMMAND}"
                warnings.append(build_file_warning(location, "card_address_taken", message, hint))
            nodes_by_address.setdefault(address, card.node)
    return warnings + ([] if members else check_connectivity({card.member: card.addresses for card in cards}))


def require_distinct_members(cards: list[Card]) -> None:
    """Raise `ConfigError` if two of the cards belong to the same organization."""
    seen: set[str] = set()
    for card in cards:
        if card.member in seen:
            raise ConfigError(
                f"More than one card belongs to {card.member}. Pass only one card per organization."
            )
        seen.add(card.member)
