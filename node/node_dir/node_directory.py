"""Locates, creates, and checks the node directory (`--home`, `COMITY_HOME`), and defines the paths of its files.

`comity.node.retention_rules` describes how backups, restores, pruning, key renewal, and withdrawals affect each file.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.libraries.os_utils.process_lock import LOCK_FILE
from comity.node.client.audit_mode_file import AUDIT_MODE_FILE, AuditModePatterns
from comity.node.client.local_node import PUBLISHED_PROJECT_FILE
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.private_files import InsecurePermissionsError, write_file
from comity.protocol.errors import ComityError, ConfigError

HOME_VARIABLE: Final = "COMITY_HOME"
COALITION_FILE: Final = "coalition.toml"
NODE_KEY: Final = "node"
TRANSPORT_KEY: Final = "transport"
BALLOT_KEY: Final = "ballot"
"""The file name prefix of the node's previous keys. An epoch may still specify one of these keys for ballots."""
ORGANIZATION_KEY: Final = "organization"
ROLES: Final = ("bridge", "operator", "reader")
"""The local API roles, each of which has its own token."""
SOCKET_BYTES_MAX: Final = 103
"""Maximum length of a Unix socket path, in bytes.

Including the terminating null byte, macOS and the BSDs allow 104 bytes, and Linux allows 108.
"""
_GROUP_OTHER_PERMISSIONS: Final = stat.S_IRWXG | stat.S_IRWXO
_GITIGNORE_ALL: Final = b"*\n"
"""The contents of a `.gitignore` that ignores everything in its directory, including itself."""


class SubPath:
    """A descriptor that returns the path of a file or directory below the instance's `path`."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, owner: Any, _kind: object = None) -> Path:
        path: Path = owner.path
        return path / self.name


class _CoalitionSubPath(SubPath):
    """A descriptor that returns the path of a file or directory in the selected coalition's `folder`."""

    def __get__(self, owner: NodeDirectory, _kind: object = None) -> Path:
        return owner.folder / self.name


@dataclass(frozen=True, slots=True)
class NodeDirectory:
    """The paths in one node directory, together with the coalition that is currently selected.

    The first coalition's files are stored directly in the node directory. Each additional coalition has a subdirectory
    under `coalitions`.

    Attributes:
        coalition_dir_name: The name of the selected coalition's subdirectory, or an empty string for the first
            coalition.
        selection_error: The error to raise when a coalition is needed but the user has not chosen among several.
    """

    path: Path
    coalition_dir_name: str = ""
    selection_error: ComityError | None = field(default=None, compare=False)

    coalitions_dir = SubPath("coalitions")
    config = SubPath("node.toml")
    keys = SubPath("keys")
    tokens = SubPath("tokens")
    socket = SubPath("node.sock")
    process_lock = SubPath(LOCK_FILE)
    """The file that the node's process keeps locked while it runs, even before it accepts requests."""
    partner_assets = SubPath("assets-of-partners.json")
    """A list of partners' assets, for use when one of a node's several coalitions cannot be opened."""
    card = SubPath("card.toml")
    """The file that others need to add this node to a coalition. It lists names, public keys, and addresses."""
    signed_successors = SubPath("signed-successors.json")
    """Records which successor of each epoch this organization has signed here, so that it never signs two different
    ones.
    """
    invitations = SubPath("invitations")
    """Contains a directory for each invitation that this node has created or accepted. It has no secrets and is not
    backed up.
    """
    governed = SubPath("governed.json")
    """The patterns of the assets that signed policies govern, for programs that run while the node is down."""
    protected_relations = SubPath("protected-relations.jsonl")
    """The dbt tables that were last built with protections, for dbt commands that run while the node is down."""
    leases = SubPath("leases.json")
    """The leases that dbt steps hold, so that overlapping jobs keep waiting after a restart."""
    audit_mode_file = SubPath(AUDIT_MODE_FILE)
    """The patterns of the assets that are in audit mode."""
    expiry_dismissals = SubPath("let-end.json")
    """The IDs of the credentials and other items that the operator has chosen to let expire."""
    list_baselines = SubPath("list-baselines.json")
    """The versions of each opt-out list that exports used last, with which the node detects lost entries."""
    published_project = SubPath(PUBLISHED_PROJECT_FILE)
    """The path of the project whose policy was last published, for export jobs that run in another directory."""
    wildcard_copies = SubPath("given-away")
    """Contains a file for each asset that was copied to partners because it matched a wildcard in `publish`."""
    workers = SubPath("workers")
    """Contains the worker port's certificates, and a file with the digest and scope of each worker token."""
    worker_authority = SubPath("workers/authority.cert")
    """The private key and certificate of the node's own certificate authority for workers."""
    worker_server = SubPath("workers/server.cert")
    """The TLS certificate that the node presents to workers, and its private key."""
    agent_requests = SubPath("agents.sqlite3")
    """The database of all requests that AI agents have made."""
    person_index = SubPath("people.sqlite3")
    """The database of the hashed IDs of the people in each export and shared version."""
    extracts = SubPath("extracts")
    """The directory of the extracts that AI agents are querying."""
    pooling = SubPath("pooling")
    """The directory for pooled queries: offers, site responses, pooled statistics, and the history of earlier
    responses.
    """
    shared_files = SubPath("shared")
    """The directory of shared assets' files, which partners download. These files contain row data."""
    shared_by_partners = SubPath("shared-by-partners.json")
    """The list of assets that partners share, or have ever shared, with this organization."""
    data_secret = SubPath("keys/data.secret")
    """The secret from which the key of each data subject index is derived. It is created along with the first index."""
    devices = SubPath("keys/devices.json")
    """The addresses of the organization's keys that are stored in a hardware token or key service instead of a file."""
    salt_secret = SubPath("keys/salt.secret")
    """The secret from which salts are derived when the signing key is not stored in a file."""
    logs = SubPath("logs")

    coalition = _CoalitionSubPath(COALITION_FILE)
    left_marker = _CoalitionSubPath("left")
    """A marker file that exists if the organization has left the coalition without waiting for a new epoch."""
    governed_assets_file = _CoalitionSubPath("reach.json")
    """A list of the assets that this coalition governs, for use when it is one of several and cannot be opened."""
    shares = _CoalitionSubPath("shares.json")
    """The assets that the operator shares in the coalition, with their recipients."""
    partner_shares = _CoalitionSubPath("partner-shares.json")
    """The terms under which partners share their assets: recipient lists and partitioning schemes."""
    roots = _CoalitionSubPath("roots.toml")
    proposals = _CoalitionSubPath("proposals")
    """Contains a coalition file for each proposed next epoch, for the operator to review and sign."""

    @property
    def folder(self) -> Path:
        """The directory that contains the selected coalition's files.

        Raises:
            `ComityError`: if the node has several coalitions and none has been selected.
        """
        if self.selection_error is not None:
            raise self.selection_error
        return self.coalitions_dir / self.coalition_dir_name if self.coalition_dir_name else self.path

    @property
    def has_multiple_coalitions(self) -> bool:
        """Whether the node may be in more than one coalition. False if the current user can't read its directory."""
        return os.path.isdir(self.coalitions_dir)  # noqa: PTH112  it never raises

    def list_coalitions(self) -> list[NodeDirectory]:
        """Return a `NodeDirectory` for each of the node's coalitions, starting with the first coalition."""
        additional = sorted(path.parent.name for path in self.coalitions_dir.glob(f"*/{COALITION_FILE}"))
        homes = (NodeDirectory(self.path, dir_name) for dir_name in ("", *additional))
        return [home for home in homes if home.coalition.exists()]

    def list_coalitions_including_damaged(self) -> list[NodeDirectory]:
        """Return a `NodeDirectory` for each of the node's coalitions, even if its coalition file is missing."""
        additional = [NodeDirectory(self.path, path.name) for path in sorted(self.coalitions_dir.glob("*/"))]
        known = [
            e
            for e in additional
            if any(path.exists() for path in (e.coalition, e.governed_assets_file, e.run_marker))
        ]
        return [NodeDirectory(self.path), *known] if known else self.list_coalitions()

    def resolve_store_path(self, configured: Path) -> Path:
        """Return the path of the selected coalition's record database, given the `store` path from the settings.

        The databases of additional coalitions are stored next to the configured file.
        """
        first = self.path / configured
        return (
            first if self.folder == self.path else first.with_stem(f"{first.stem}-{self.coalition_dir_name}")
        )

    def resolve_node_database_path(self, configured: Path) -> Path:
        """Return the path of the node-wide database, which is next to the `store` path from the settings."""
        first = self.path / configured
        return first.with_stem(f"{first.stem}-node")

    @property
    def quoted_path(self) -> str:
        """The directory's path, quoted as a single shell argument for use in commands that are shown to users."""
        return quote_for_shell(self.path)

    def get_key_path(self, name: str) -> Path:
        """Return the path of a private key file, such as `NODE_KEY`. Its public key file is stored next to it."""
        return self.keys / f"{name}.pem"

    def list_ballot_key_paths(self) -> list[Path]:
        """Return the paths of the node's old private keys, which it may still need to vote on configuration changes."""
        return sorted(self.keys.glob(f"{BALLOT_KEY}*.pem"))

    def get_token_path(self, role: str) -> Path:
        return self.tokens / role

    @property
    def store(self) -> Path:
        return self.resolve_store_path(Path("store.sqlite3"))

    @property
    def node_database(self) -> Path:
        return self.resolve_node_database_path(Path("store.sqlite3"))

    @property
    def run_marker(self) -> Path:
        """The path of a file that exists if a node has ever run in this coalition and so may have written records."""
        return self.folder / "has-run" if self.coalition_dir_name else self.governed

    def get_epoch_roots_path(self, epoch: int) -> Path:
        """Return the path of the roots file for the given epoch, which may be the current epoch or an earlier one."""
        return self.folder / "roots" / f"epoch-{epoch}.toml"

    def get_worker_token_path(self, name: str) -> Path:
        return self.workers / f"{name}.json"

    def get_subject_index_path(self, digest: bytes) -> Path:
        """Return the path of the file that indexes the person IDs in a version, given that file's digest."""
        return self.path / "subjects" / f"{digest.hex()}.index"

    def create(self) -> None:
        """Create the node directory and any missing subdirectories, accessible only to the owner.

        Raises:
            `ConfigError`: if other users can access the directory, its path is too long for a socket, or it cannot be
                created.
        """
        self.require_short_socket_path()
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.create_subdirectories()
        except OSError as exc:
            raise ConfigError(f"Can't create the node directory {self.path}: {exc.strerror}") from exc
        self.require_private()

    def create_subdirectories(self) -> None:
        """Create the node directory's subdirectories, and add `.gitignore` files to hide them from Git.

        Normally, the whole node directory is hidden. If it already contains other files, such as a project, only the
        new subdirectories are hidden.
        """
        is_unused = self.is_unused()
        folders = (self.keys, self.tokens, self.logs)
        for folder in folders:
            folder.mkdir(mode=0o700, exist_ok=True)
        for folder in (self.path,) if is_unused else folders:
            (folder / ".gitignore").write_bytes(_GITIGNORE_ALL)

    def is_unused(self) -> bool:
        """Check whether the directory is missing or empty, ignoring a `.gitignore` left by an earlier node."""
        return not self.path.exists() or all(
            path.name == ".gitignore" and path.is_file() and path.read_bytes() == _GITIGNORE_ALL
            for path in self.path.iterdir()
        )

    def require_short_socket_path(self) -> None:
        """Raise `ConfigError` if the node directory's path is too long for its Unix socket."""
        if len(os.fsencode(self.socket.absolute())) > SOCKET_BYTES_MAX:
            raise ConfigError(
                f"The path of the node directory {self.path} is too long. The full path to its socket,"
                f" {self.socket.name}, can be at most {SOCKET_BYTES_MAX} bytes. Choose a shorter path."
            )

    def require_private(self) -> None:
        """Raise `ConfigError` unless the node directory and its key and token directories exist and are private."""
        if not self.config.exists() and not self.keys.exists():
            raise ConfigError(f"{self.path} is not a node directory. To create one, run `comity node init`.")
        for folder in (self.path, self.keys, self.tokens):
            try:
                mode = stat.S_IMODE(folder.stat().st_mode)
            except OSError as exc:
                remedy = "To create a node directory, run `comity node init`."
                if folder == self.tokens:
                    remedy = f"Run `mkdir -m 700 {folder}`, then restart the node to generate new tokens."
                raise ConfigError(f"{folder}: {exc.strerror}. {remedy}") from exc
            if mode & _GROUP_OTHER_PERMISSIONS:
                raise InsecurePermissionsError(
                    f"{folder} is accessible to other users (mode {mode:04o}). To fix this, run:",
                    command=f"chmod 700 {folder}",
                )


def find_node_directory(explicit_path: Path | None, environment: Mapping[str, str]) -> NodeDirectory:
    """Return the node directory at `explicit_path`, falling back to `COMITY_HOME` and then to `~/.comity`.

    Raises:
        `ConfigError`: if `COMITY_HOME` is set but empty, because the default could be a different node's directory.
    """
    env_path = environment.get(HOME_VARIABLE)
    if explicit_path is None and env_path == "":
        raise ConfigError(
            f"{HOME_VARIABLE} is set to an empty value. Set it to the path of a node directory, or unset it."
        )
    return NodeDirectory((explicit_path or Path(env_path or "~/.comity")).expanduser())


def write_audit_mode_file(home: NodeDirectory, audit_mode: AuditModePatterns) -> None:
    """Write the file that lists the patterns of the assets in audit mode.

    The node and the pipeline integration read it through `comity.node.client.audit_mode_file`.

    Raises:
        `ConfigError`: if the file cannot be written.
    """
    write_file(home.audit_mode_file, msgspec.json.encode(audit_mode.patterns))


def read_governed_file(home: NodeDirectory) -> dict[str, Any]:
    """Return the contents of `governed.json`, or an empty dictionary if the file is missing or corrupted."""
    try:
        content = msgspec.json.decode(home.governed.read_bytes(), type=dict[str, Any])
        msgspec.convert(content.get("signed", []), list[str])
    except (OSError, msgspec.MsgspecError, UnicodeError, RecursionError):
        return {}
    return content
