"""Issues, revokes, lists and checks the tokens of `comity worker`.

Workers are programs on other hosts, or of other users, that reach the node over TLS.
The home has a file for each token, with its digest and its bounds. Commands write these files, and the node reads one
at each call. So a new token holds at once, and so does a revocation.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from typing import Annotated, Final

import msgspec

from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_private_file, sync_folder, write_file
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import AssetPattern, Realm, matches_pattern

SECRET_BYTES: Final = 32
FILE_BYTES_MAX: Final = 65_536
"""A token with `PATTERNS_MAX` patterns."""
PATTERNS_MAX: Final = 64
"""More patterns than a team has groups of assets. Each call compares them."""
WORKER_NAME_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")
WORKER_NAME_FORMAT: Final = "1 to 63 lowercase letters, digits, hyphens, or underscores, such as etl-1"


class WorkerToken(msgspec.Struct, frozen=True):
    """The name and the bounds of a worker's token.

    Attributes:
        sha256: the digest of the token, in hex. The token itself is stored nowhere.
        assets: patterns of whole asset ids that the worker may make. A token without any is for `comity mcp` alone.
        realm: the realm in which it works.
        issued, ends: in seconds since 1970.
    """

    name: str
    sha256: str
    assets: Annotated[tuple[AssetPattern, ...], msgspec.Meta(max_length=PATTERNS_MAX)]
    realm: Realm
    issued: int
    ends: int

    def covers(self, asset: str) -> bool:
        """Whether the worker may make an asset. `asset` is a whole id."""
        return any(matches_pattern(pattern, asset) for pattern in self.assets)


def issue_worker_token(
    home: NodeDirectory, name: str, assets: tuple[str, ...], realm: str, now: int, ends: int
) -> str:
    """Make a token, and return it. It cannot be shown again.

    Raises:
        ConfigError: the name is taken or not a name, a bound is not what it has to be, or the file cannot be written.
    """
    _validate_worker_name(name)
    secret = f"{name}.{secrets.token_urlsafe(SECRET_BYTES)}"
    try:
        token = msgspec.convert(
            {"name": name, "sha256": _hash_token(secret.encode()), "assets": assets, "realm": realm}
            | {"issued": now, "ends": ends},
            WorkerToken,
        )
    except msgspec.ValidationError as exc:
        raise ConfigError(f"Invalid token scope for worker {name}: {exc}") from exc
    home.workers.mkdir(mode=0o700, exist_ok=True)
    path = home.get_worker_token_path(name)
    if path.exists():
        raise ConfigError(
            f"Worker {name} already has a token. Choose a different name, or revoke the existing token with:",
            command=f"comity worker revoke {name}",
        )
    write_file(path, msgspec.json.encode(token), replace=False)
    return secret


def extend_worker_token(home: NodeDirectory, name: str, now: int, ends: int) -> None:
    """Let a token last longer, with the same secret and bounds. Raises: ConfigError: it was revoked meanwhile."""
    token = msgspec.structs.replace(_read_token_file(home, name), issued=now, ends=ends)
    write_file(home.get_worker_token_path(name), msgspec.json.encode(token))


def revoke_worker_token(home: NodeDirectory, name: str) -> None:
    """End a token. The node refuses it from its next call on.

    Raises:
        ConfigError: there is none with this name.
    """
    _validate_worker_name(name)
    try:
        home.get_worker_token_path(name).unlink()
        # Otherwise a loss of power would bring the token back.
        sync_folder(home.workers)
    except FileNotFoundError as exc:
        known = ", ".join(token.name for token in list_tokens(home)) or "none"
        raise ConfigError(f"Unknown worker {name}. Known workers: {known}") from exc
    except OSError as exc:
        raise ConfigError(f"Can't delete {home.get_worker_token_path(name)}: {exc.strerror}") from exc


def list_tokens(home: NodeDirectory) -> list[WorkerToken]:
    """The tokens by name, those that have ended included.

    Raises:
        ConfigError: a file cannot be read, or is not such a token.
    """
    return [_read_token_file(home, path.stem) for path in sorted(home.workers.glob("*.json"))]


def authenticate_worker_token(home: NodeDirectory, presented_token: bytes) -> WorkerToken | None:
    """The entry of a token that a caller has sent; None if it is unknown or revoked.

    Raises:
        ConfigError: its file cannot be read, or is not such a token.
    """
    name = presented_token.partition(b".")[0].decode("ascii", errors="replace")
    if WORKER_NAME_PATTERN.fullmatch(name) is None or not home.get_worker_token_path(name).exists():
        return None
    token = _read_token_file(home, name)
    return token if hmac.compare_digest(_hash_token(presented_token), token.sha256) else None


def _hash_token(token: bytes) -> str:
    # The token is as random as a key, so a slow hash would protect nothing.
    return hashlib.sha256(token).hexdigest()


def _validate_worker_name(name: str) -> None:
    if WORKER_NAME_PATTERN.fullmatch(name) is None:
        raise ConfigError(f"Invalid worker name {name!r:.80}. Use {WORKER_NAME_FORMAT}.")


def _read_token_file(home: NodeDirectory, name: str) -> WorkerToken:
    path = home.get_worker_token_path(name)
    data = read_private_file(path, FILE_BYTES_MAX, "file")
    try:
        return msgspec.json.decode(data, type=WorkerToken)
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise ConfigError(
            f"{path} is not a valid token file from `comity worker issue`. Delete it. The error was: {exc}"
        ) from exc
