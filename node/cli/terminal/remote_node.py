"""Lets read-only commands query a node on another machine, with a token from `comity worker issue --read`.

The node provides the few facts that these commands otherwise read from the node directory.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from comity.node.client.coalition_choice import CoalitionMembership, select_coalition
from comity.node.client.derived_client import DerivedClient
from comity.node.client.membership_schemas import MembershipsResponse
from comity.node.client.node_client import NodeClient
from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing.context import SigningContext, make_passphrase_reader
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.coalition.coalition_file import CoalitionFile


class RemoteNode(DerivedClient):
    """A client that caches a remote node's coalitions for the duration of one command.

    Each `NodeDirectory` here has paths on the node's machine. Use them in messages, but never open them.

    Raises:
        `NodeError`: if the node doesn't respond, or the token is not a valid read-only token.
    """

    def __init__(self, client: NodeClient) -> None:
        super().__init__(client)
        response = self._get("/v1/memberships", MembershipsResponse)
        self.member = response.member
        self._path = Path(response.directory)
        entries = {NodeDirectory(self._path, entry.directory): entry for entry in response.coalitions}
        self.memberships = {
            home: CoalitionMembership(entry.name, entry.coalition, entry.status)
            for home, entry in entries.items()
        }
        self.problems = {
            home: (entry.name, entry.problem) for home, entry in entries.items() if entry.problem
        }

    @cached_property
    def coalition_files(self) -> dict[NodeDirectory, CoalitionFile]:
        """The coalition files that the node can read."""
        from comity.node.coalition.coalition_file import parse_coalition_file

        return {
            NodeDirectory(self._path, entry.directory): parse_coalition_file(entry.file)
            for entry in self._get("/v1/memberships?files=true", MembershipsResponse).coalitions
            if entry.file
        }

    def create_context(self, named: str) -> RemoteContext:
        """Create the context for a `--coalition` value, as `resolve_coalition` does for a node directory."""
        try:
            choice = select_coalition(list(self.memberships.values()), named)
        except RequestRefusedError as exc:
            home = NodeDirectory(self._path, selection_error=exc)
        else:
            home = next(home for home, membership in self.memberships.items() if membership == choice)
        return RemoteContext(home, make_passphrase_reader(None), asks=named, node=self)


@dataclass(frozen=True, slots=True)
class RemoteContext(SigningContext):
    """A command's context for a remote node. It can query the node, but has no keys to sign with."""

    node: RemoteNode = field(kw_only=True)

    def create_reader_client(self) -> NodeClient:
        return self.node.with_coalition(self.asks)

    def with_coalition(self, coalition: bytes | None) -> SigningContext:
        return self if coalition is None else self.node.create_context(coalition.hex())

    def require_node_directory(self) -> None:
        raise ConfigError(
            "With these options, the command needs the node's keys, which a read-only token cannot use. Run it"
            " on the node's machine."
        )

    def read_coalition_file(self) -> CoalitionFile:
        if self.home.selection_error is not None:
            raise self.home.selection_error
        if self.home not in self.node.coalition_files:
            raise ConfigError(
                f"The node cannot read {self.home.coalition}. Run `comity node doctor` on the node's machine."
            )
        return self.node.coalition_files[self.home]

    def read_member_domains(self) -> frozenset[str]:
        from comity.node.coalition.epoch_signing import decode_epoch

        epochs = (decode_epoch(epoch) for file in self.node.coalition_files.values() for epoch in file.epochs)
        return frozenset(
            domain for epoch in epochs for member in epoch.members for domain in member.namespaces
        )
