"""Finds the node directory (`--home`, `COMITY_HOME`), names its files, creates it, and checks that it is private.

`comity.node.retention_rules` says what backups, restores, prunings, new keys and withdrawals do to each of them.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.node.client.audit_mode_file import AUDIT_MODE_FILE, AuditModePatterns
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.private_files import InsecurePermissionsError, write_file
from comity.node.os_utils.process_lock import LOCK_FILE
from comity.protocol.errors import ComityError, ConfigError

HOME_VARIABLE: Final = "COMITY_HOME"
COALITION_FILE: Final = "coalition.toml"
NODE_KEY: Final = "node"
TRANSPORT_KEY: Final = "transport"
BALLOT_KEY: Final = "ballot"
"""The names of earlier keys of the node begin with it. An epoch may name one of them for ballots."""
ORGANIZATION_KEY: Final = "organization"
ROLES: Final = ("bridge", "operator", "reader")
"""The roles that have a token."""
SOCKET_BYTES_MAX: Final = 103
"""Bytes in the path of a Unix socket. With the zero at its end, macOS and the BSDs allow 104, and Linux 108."""
_GROUP_OTHER_PERMISSIONS: Final = stat.S_IRWXG | stat.S_IRWXO
_GITIGNORE_ALL: Final = b"*\n"
"""With it, a `.gitignore` leaves out everything in its folder, and itself."""


class SubPath:
    """An attribute that is a file or a folder below the `path` of its object."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, owner: Any, _kind: object = None) -> Path:
        path: Path = owner.path
        return path / self.name


class _CoalitionSubPath(SubPath):
    """An attribute that is a file or a folder in the `folder` of a home's coalition."""

    def __get__(self, owner: NodeDirectory, _kind: object = None) -> Path:
        return owner.folder / self.name


@dataclass(frozen=True, slots=True)
class NodeDirectory:
    """The folder of one node, and the coalition that is meant in it.

    The files of the first coalition lie in the home itself. Each further coalition has a folder in `coalitions`.

    Attributes:
        within: the name of that folder; empty for the first coalition.
        undecided: if nobody has said which of several coalitions is meant, the error for all that need one.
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
    """Locked as long as the node's process runs, also before it answers."""
    partner_assets = SubPath("assets-of-partners.json")
    """In a home with several coalitions: the assets of partners, in case a coalition cannot be opened."""
    card = SubPath("card.toml")
    """The file that others need to take this node into a coalition: names, public keys and addresses."""
    signed_successors = SubPath("signed-successors.json")
    """Says which successor of each epoch this organization has signed here, so that it never signs two."""
    invitations = SubPath("invitations")
    """A folder for each invitation that this node has made or accepted. It holds no secret, and is in no backup."""
    governed = SubPath("governed.json")
    """The patterns of assets that signed policy governs, for programs that run while the node does not."""
    audit_mode_file = SubPath(AUDIT_MODE_FILE)
    """The patterns of the assets under observation."""
    expiry_dismissals = SubPath("let-end.json")
    """The ids of credentials and other things that the operator lets end."""
    wildcard_copies = SubPath("given-away")
    """Notes: a file for each asset that a wildcard in `publish` has copied to partners."""
    workers = SubPath("workers")
    """A file for each worker's token, with its digest and its bounds, and the certificates of their port."""
    worker_authority = SubPath("workers/authority.cert")
    """The node's own certificate authority for workers: its private key and its certificate."""
    worker_server = SubPath("workers/server.cert")
    """The certificate that the node shows to workers, and its private key."""
    agent_requests = SubPath("agents.sqlite3")
    """Everything that agents have asked."""
    extracts = SubPath("extracts")
    """The extracts that agents are querying."""
    pooling = SubPath("pooling")
    """The offers, the answers and the pooled figures, and the memory of earlier answers."""
    shared_files = SubPath("shared")
    """The files of shared assets, which partners fetch. They hold rows."""
    shared_by_partners = SubPath("shared-by-partners.json")
    """The assets that partners share with this organization, or have shared."""
    data_secret = SubPath("keys/data.secret")
    """The secret from which the key of each index of subjects is derived. The first index makes it."""
    devices = SubPath("keys/devices.json")
    """The addresses of the organization's keys that are in no file."""
    salt_secret = SubPath("keys/salt.secret")
    """The secret from which salts are derived, if the key that signs is in no file."""
    logs = SubPath("logs")

    coalition = _CoalitionSubPath(COALITION_FILE)
    left_marker = _CoalitionSubPath("left")
    """Exists if the organization has left the coalition without waiting for an epoch."""
    governed_assets_file = _CoalitionSubPath("reach.json")
    """In a home with several coalitions: the assets that this one has a say on, in case it cannot be opened."""
    shares = _CoalitionSubPath("shares.json")
    """The assets that the operator shares in the coalition, with their recipients."""
    partner_shares = _CoalitionSubPath("partner-shares.json")
    """The terms of partners' shares: recipient lists and partitionings."""
    roots = _CoalitionSubPath("roots.toml")
    proposals = _CoalitionSubPath("proposals")
    """A coalition file for each proposal of the next epoch, to look at and to sign."""

    @property
    def folder(self) -> Path:
        """The folder with the files of the coalition.

        Raises:
            ComityError: it is not known which coalition is meant.
        """
        if self.selection_error is not None:
            raise self.selection_error
        return self.coalitions_dir / self.coalition_dir_name if self.coalition_dir_name else self.path

    @property
    def has_multiple_coalitions(self) -> bool:
        """Whether the home may have further coalitions. False if this user cannot look into it."""
        return os.path.isdir(self.coalitions_dir)  # noqa: PTH112  it raises no error

    def list_coalitions(self) -> list[NodeDirectory]:
        """This home once for each of its coalitions, beginning with the first."""
        additional = sorted(path.parent.name for path in self.coalitions_dir.glob(f"*/{COALITION_FILE}"))
        homes = (NodeDirectory(self.path, dir_name) for dir_name in ("", *additional))
        return [home for home in homes if home.coalition.exists()]

    def list_coalitions_including_damaged(self) -> list[NodeDirectory]:
        """The same as `coalitions`, with those whose coalition file is lost."""
        additional = [NodeDirectory(self.path, path.name) for path in sorted(self.coalitions_dir.glob("*/"))]
        known = [
            e
            for e in additional
            if any(path.exists() for path in (e.coalition, e.governed_assets_file, e.run_marker))
        ]
        return [NodeDirectory(self.path), *known] if known else self.list_coalitions()

    def resolve_store_path(self, configured: Path) -> Path:
        """The store of the coalition. Those of further coalitions lie beside the one that the settings name."""
        first = self.path / configured
        return (
            first if self.folder == self.path else first.with_stem(f"{first.stem}-{self.coalition_dir_name}")
        )

    @property
    def quoted_path(self) -> str:
        """The folder as one word of a command that is shown to people, whatever characters its name has."""
        return quote_for_shell(self.path)

    def get_key_path(self, name: str) -> Path:
        """The file of a private key, e.g. of `NODE_KEY`. Its public companion lies beside it."""
        return self.keys / f"{name}.pem"

    def list_ballot_key_paths(self) -> list[Path]:
        """The files of the node's earlier private keys."""
        return sorted(self.keys.glob(f"{BALLOT_KEY}*.pem"))

    def get_token_path(self, role: str) -> Path:
        return self.tokens / role

    @property
    def store(self) -> Path:
        return self.resolve_store_path(Path("store.sqlite3"))

    @property
    def run_marker(self) -> Path:
        """Exists if a node has run in the coalition, so that it may have written records."""
        return self.folder / "has-run" if self.coalition_dir_name else self.governed

    def get_epoch_roots_path(self, epoch: int) -> Path:
        """The roots file of an epoch, the newest one or an earlier one."""
        return self.folder / "roots" / f"epoch-{epoch}.toml"

    def get_worker_token_path(self, name: str) -> Path:
        return self.workers / f"{name}.json"

    def get_subject_index_path(self, digest: bytes) -> Path:
        """The index of the people about whom a version holds decisions."""
        return self.path / "subjects" / f"{digest.hex()}.index"

    def create(self) -> None:
        """Make the folders that are missing, for the owner alone.

        Raises:
            ConfigError: others may look into the home, its path is too long for a socket, or it cannot be
                made.
        """
        self.require_short_socket_path()
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.create_subdirectories()
        except OSError as exc:
            raise ConfigError(f"Can't create the node directory {self.path}: {exc.strerror}") from exc
        self.require_private()

    def create_subdirectories(self) -> None:
        """Make the folders in the home, and keep them out of git: the home may lie in a repository.

        If the home has files of others, such as a project, git still sees those.
        """
        is_unused, folders = self.is_unused(), (self.keys, self.tokens, self.logs)
        for folder in folders:
            folder.mkdir(mode=0o700, exist_ok=True)
        for folder in (self.path,) if is_unused else folders:
            (folder / ".gitignore").write_bytes(_GITIGNORE_ALL)

    def is_unused(self) -> bool:
        """Whether the folder is missing or empty. The `.gitignore` of an earlier home does not count."""
        return not self.path.exists() or all(
            path.name == ".gitignore" and path.is_file() and path.read_bytes() == _GITIGNORE_ALL
            for path in self.path.iterdir()
        )

    def require_short_socket_path(self) -> None:
        """Raise a `ConfigError` if the path of the home is too long for its socket."""
        if len(os.fsencode(self.socket.absolute())) > SOCKET_BYTES_MAX:
            raise ConfigError(
                f"The path of the node directory {self.path} is too long. The full path to its socket,"
                f" {self.socket.name}, can be at most {SOCKET_BYTES_MAX} bytes. Choose a shorter path."
            )

    def require_private(self) -> None:
        """Raise a `ConfigError` if the home or its folder of keys or tokens is missing, or open to other users."""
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
    """Return the home that was named, else the one that `COMITY_HOME` names, else `~/.comity`.

    Raises:
        ConfigError: `COMITY_HOME` is empty. Another node's home could be meant.
    """
    env_path = environment.get(HOME_VARIABLE)
    if explicit_path is None and env_path == "":
        raise ConfigError(
            f"{HOME_VARIABLE} is set to an empty value. Set it to the path of a node directory, or unset it."
        )
    return NodeDirectory((explicit_path or Path(env_path or "~/.comity")).expanduser())


def write_audit_mode_file(home: NodeDirectory, audit_mode: AuditModePatterns) -> None:
    """Write which assets are under observation. The node and the bridge read it (`comity.node.client.audit_mode_file`).

    Raises:
        ConfigError: the file cannot be written.
    """
    write_file(home.audit_mode_file, msgspec.json.encode(audit_mode.patterns))


def read_governed_file(home: NodeDirectory) -> dict[str, Any]:
    """The content of `governed.json`; empty if the file is missing or damaged."""
    try:
        content = msgspec.json.decode(home.governed.read_bytes(), type=dict[str, Any])
        msgspec.convert(content.get("signed", []), list[str])
    except (OSError, msgspec.MsgspecError, UnicodeError, RecursionError):
        return {}
    return content
