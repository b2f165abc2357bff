"""Parses `exchange`, `read_from`, and `exchange_options`, which configure the locations shared with partners.

A location is a directory or an `fsspec` URL. Either one location serves all partners, or each partner has its own. A
value can refer to an environment variable, as Dagster's `EnvVar` does, so that credentials don't have to appear in the
definitions.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias

from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.local_paths import parse_local_path
from comity.steps.storage.exchange.bucket import BucketExchange
from comity.steps.storage.exchange.location import ALL_PARTNERS, Exchange, FolderExchange

Locations: TypeAlias = "str | Path | Mapping[str, str | Path]"
"""A single location for all partners, or a mapping from each member to its location."""
_URL_PATTERN: Final = re.compile(r"(?!file:)([a-z][a-z0-9+.-]+)://([^/]*)(.*)", re.IGNORECASE | re.DOTALL)
_UNSUPPORTED_PROTOCOLS: Final = frozenset(
    {"memory", "http", "https", "data", "dir", "local", "filecache", "simplecache"}
)
"""The `fsspec` protocols that are read-only, or that store nothing that partners could access."""


class _UnsetVariableError(ConfigError):
    """A setting refers to an environment variable that is not set."""


@dataclass(frozen=True, slots=True)
class SharedLocations:
    """The locations that are shared with partners, keyed by the member that reads from each location.

    A location that all partners share has the key `ALL_PARTNERS`. The mapping is empty if no location is configured.
    """

    locations: Mapping[str, Exchange]

    def get_for_member(self, member: str) -> Exchange:
        """Return a member's dedicated location, falling back to the location that all partners share.

        Raises:
            `ConfigError`: if neither location is configured.
        """
        exchange = self.locations.get(member) or self.locations.get(ALL_PARTNERS)
        if exchange is None:
            hint = (
                f" for {member}. Add one to `exchange`." if self.locations else ". Specify one in `exchange`."
            )
            raise ConfigError(f"The IO manager has no shared location{hint}")
        return exchange


def validate_location(setting: str, value: object) -> str:
    """Validate and normalize a location, which is a directory path or a URL such as `s3://bucket/study`.

    Raises:
        `ConfigError`: if the value is not a supported path or URL, or if it contains credentials.
    """
    text = str(value).strip()
    address = _URL_PATTERN.fullmatch(text)
    if address is None:
        return parse_local_path(setting, str(value))
    protocol = address[1].lower()
    netloc = address[2]
    rest = address[3].rstrip("/")
    if protocol in _UNSUPPORTED_PROTOCOLS or protocol not in _list_fsspec_protocols():
        raise ConfigError(
            f"{setting} uses {address[1]}://, which is not a storage protocol that can be shared with"
            " partners. Specify a URL such as s3://BUCKET/FOLDER, or a directory path."
        )
    if not netloc or "?" in rest or "::" in rest or ":" in netloc.rpartition("@")[0]:
        # Don't include the URL in the message, because it may contain a password.
        raise ConfigError(
            f"{setting} must be a plain URL of the form {protocol}://BUCKET/FOLDER. Put credentials in"
            " `exchange_options` or in environment variables."
        )
    return f"{protocol}://{netloc}{rest}"


def _list_fsspec_protocols() -> frozenset[str]:
    """Return the protocols that `fsspec` recognizes, whether or not their packages are installed."""
    try:
        from fsspec import available_protocols
    except ImportError:
        raise ConfigError(
            "Remote locations require fsspec. Install the `buckets` extra from the same source as Comity:"
            " pip install '/path/to/comity[buckets]'"
        ) from None
    return frozenset(available_protocols())


def validate_locations_setting(value: Any, info: Any) -> Any:
    """Validate a setting such as `exchange`, as a pydantic field validator.

    Environment variables that are already set are checked now, and again in each run.
    """
    with contextlib.suppress(_UnsetVariableError):
        parse_shared_locations(value, {}, setting=info.field_name)
    is_literal = isinstance(value, (str, Path)) and not hasattr(value, "get_value")
    return validate_location(info.field_name, value) if is_literal and str(value) else value


def parse_shared_locations(
    value: Any,
    options: Any = None,
    *,
    setting: str = "exchange",
    resolve_folder: Callable[[str], Path] = Path,
) -> SharedLocations:
    """Parse a location setting and its `fsspec` options into `SharedLocations`.

    Args:
        value: a location, or a mapping from members to locations.
        options: `fsspec` options for all locations. Options nested under a location's URL apply only to that location.
        resolve_folder: a function that converts a configured directory to its path.

    Raises:
        `ConfigError`: if a location or a member name is invalid.
    """
    resolved = _resolve_env_vars(value)
    member_locations: Mapping[Any, Any] = (  # pyright: ignore[reportUnknownVariableType]
        resolved if isinstance(resolved, Mapping) else {ALL_PARTNERS: resolved} if resolved else {}
    )
    all_options: Any = _resolve_env_vars(options or {})
    locations: dict[str, Exchange] = {}
    for member, raw_location in member_locations.items():
        if member != ALL_PARTNERS and (not isinstance(member, str) or "." not in member or "/" in member):
            raise ConfigError(
                f"{setting}: {member!r} is not a valid member name. Use a mapping such as"
                " {'clinic-south.example': 's3://...'}."
            )
        address = validate_location(setting, raw_location)
        if "://" in address:
            locations[member] = BucketExchange(address, _merge_location_options(address, all_options))
        else:
            locations[member] = FolderExchange(resolve_folder(address))
    return SharedLocations(locations)


def _merge_location_options(address: str, options: Mapping[str, Any]) -> dict[str, Any]:
    common = {name: value for name, value in options.items() if "://" not in name}
    for name, overrides in options.items():
        if name.rstrip("/") == address:
            common |= overrides
    return common


def _resolve_env_vars(value: Any) -> Any:
    """Return a setting with each reference to an environment variable replaced by the variable's value."""
    if hasattr(value, "get_value"):
        return _require_env_var(value.env_var_name)
    if not isinstance(value, Mapping):
        return value
    entries: Mapping[Any, Any] = value  # pyright: ignore[reportUnknownVariableType]
    if set(entries) == {"env"}:
        return _require_env_var(str(entries["env"]))
    return {name: _resolve_env_vars(entry) for name, entry in entries.items()}


def _require_env_var(name: str) -> str:
    value = os.environ.get(name)
    if value is None:
        raise _UnsetVariableError(
            f"The environment variable {name} is required for the exchange with partners, but it is not set."
        )
    return value
