"""Defines, reads, validates, and writes the settings in `node.toml`, including their defaults and limits.

The node reads and validates the entire file before it starts anything. An unknown key is an error, because its author
expected it to have an effect. Every error reports the file, the line, the key, and the allowed values. To add a
setting, add a field to `Config`. To delete one, move its key to `DELETED_SETTINGS`.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import MISSING, dataclass, field, fields, replace
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Final, Literal, TypeAlias, get_args
from urllib.parse import urlsplit

import msgspec

from comity.node.node_dir.address import (
    ADDRESS_FORMAT,
    ADDRESSES_MAX,
    BIND_FORMAT,
    WEB_UI_URL_FORMAT,
    WEBHOOK_URL_FORMAT,
    is_network_address,
    normalize_hostname,
    parse_dial_addresses,
    parse_listen_address,
    parse_web_ui_origin,
    split_host_port,
    validate_bind_address,
    validate_http_address,
    validate_webhook_url,
)
from comity.node.node_dir.private_files import read_toml, write_file
from comity.protocol.serialization.identifiers import Code, MemberId, SpiffeId, get_member_id
from comity.protocol.serialization.toml_document import (
    SETTINGS,
    Field,
    InconsistentConfigError,
    TomlDocument,
    TomlFormat,
    get_toml_fields,
    parse_toml,
)
from comity.protocol.serialization.toml_values import (
    DIGEST_DESCRIPTION,
    format_toml_value,
    parse_hex_digest,
    quote_toml_string,
)

CONFIG_BYTES_MAX: Final = 65_536
"""Maximum size of `node.toml`, which is enough for handwritten settings with the addresses of every peer."""
WAIT_S_MAX: Final = 600
"""Maximum time, in seconds, that one local API call may wait."""
PEERS_MAX: Final = 256
"""Maximum number of peers whose addresses can be overridden. This matches the number of peers that a node connects to.
"""
SHARES_BYTES_MAX: Final = 10**15
"""One petabyte, which exceeds any node's disk and can still be represented exactly as a JSON number."""
WITHHELD_DAYS_MAX: Final = 3_650
PEOPLE_DAYS_MAX: Final = 36_525
SESSION_HOURS_MAX: Final = 30 * 24
PATH_BYTES_MAX: Final = 1_024
NAMES_MAX: Final = 32
"""Maximum length of a list setting, such as the names in a certificate. A node has only a few names and addresses."""
WITNESSES_MAX: Final = 16
"""Maximum number of external witnesses. Their signatures must fit in a signed checkpoint along with those of the
members.
"""
GOOGLE_ISSUER: Final = "https://accounts.google.com"
_UNSAFE_GROUP_CLAIMS: Final = ("email", "emails", "mail", "name", "preferred_username", "unique_name", "upn")
"""OpenID Connect claims that can't be used for access control, because they can be changed or reassigned to another
person.
"""
_CONNECTION_STRING: Final = re.compile(r"://|(^|[\s;])(host|dbname|password)\s*=", re.IGNORECASE)

Security: TypeAlias = Literal["noise", "tls"]
LogLevel: TypeAlias = Literal["debug", "info", "warning", "error"]
LogFormat: TypeAlias = Literal["auto", "json", "words"]


def _parse_path(value: Any) -> Path:
    text = msgspec.convert(value, str)
    if not 1 <= len(text.encode()) <= PATH_BYTES_MAX or "\0" in text:
        raise ValueError("the path is empty, too long, or contains a null character")
    if _CONNECTION_STRING.search(text):
        raise ValueError("the value is a URL or a connection string")
    return Path(text)


def is_database_url(location: str) -> bool:
    """Check whether an item of the `[agents] data` setting is a database URL instead of a path."""
    return location.startswith(("postgresql://", "postgres://"))


def _parse_data_location(text: str) -> str | Path:
    # The text may contain a password, so no message includes it.
    if is_database_url(text):
        if not re.fullmatch(r"\w+://([^@/\s]*@)?[^@\s]*", text) or not text.isprintable():
            raise ValueError("invalid URL (percent-encode any space, @, or / in the user name or password)")
        return text
    if _CONNECTION_STRING.search(text):
        raise ValueError("the only supported connection strings are URLs that start with postgresql://")
    return _parse_path(text)


def _allow_empty(parse: Callable[[str], object]) -> Callable[[Any], str]:
    """Wrap a string parser so that it also accepts the empty string, which disables a setting."""
    return lambda value: "" if value == "" else str(parse(msgspec.convert(value, str)))


@_allow_empty
def _parse_code_name(text: str) -> str:
    return msgspec.convert(text, Code)


def _build_list_parser(parse: Callable[[str], object], item_label: str) -> Callable[[Any], tuple[str, ...]]:
    """Build a parser for a list of at most `NAMES_MAX` strings that applies `parse` to each string."""

    def parse_list(value: Any) -> tuple[str, ...]:
        items = msgspec.convert(value, tuple[str, ...])
        if len(items) > NAMES_MAX:
            raise ValueError(f"too many {item_label} ({len(items)})")
        return tuple(str(parse(text)) for text in items)

    return parse_list


def _parse_listen_setting(value: Any) -> str:
    address = _allow_empty(parse_listen_address)(value)
    if address.startswith("/dns"):
        raise ValueError(
            f"{value!r}: use an IP address of this machine (or 0.0.0.0 for all interfaces) instead of a"
            " hostname"
        )
    return address


def _parse_peer_addresses(value: Any) -> tuple[str, ...]:
    if value == []:
        raise ValueError("the list of addresses is empty")
    return parse_dial_addresses(value)


def _parse_url(value: Any) -> str:
    return validate_webhook_url(msgspec.convert(value, str))


@_allow_empty
def _validate_proxy_url(text: str) -> str:
    if re.fullmatch(r"http://([\w.%+~-]+@)?([\w.-]{1,253}|\[[0-9a-fA-F:]+\]):\d{1,5}/?", text, re.ASCII):
        with suppress(ValueError):
            if urlsplit(text).port:
                return text
    # The URL may contain a password, so the message does not include it.
    raise ValueError("invalid proxy URL (put any password in `proxy_password_file`, not in the URL)")


def _validate_printable_text(text: str) -> str:
    if not text or not text.isprintable():
        raise ValueError("the value is empty or contains non-printable characters")
    return text


def _parse_strings(value: Any) -> tuple[str, ...]:
    # `NAMES_MAX` doesn't apply, because a project may have one target for each of its tenants.
    return tuple(map(_validate_printable_text, msgspec.convert(value, tuple[str, ...])))


def _parse_verifier_key(value: Any) -> str:
    # Imported lazily, because the cryptography package is slow to import and most commands don't need it.
    from comity.attestation.logs.notes import parse_verifier

    return str(parse_verifier(msgspec.convert(value, str)))


_Flag: TypeAlias = Annotated[bool, TomlFormat("true or false")]
_Url: TypeAlias = Annotated[str, TomlFormat(WEBHOOK_URL_FORMAT, _allow_empty(validate_webhook_url))]


@dataclass(frozen=True, slots=True)
class ExternalWitness:
    """An external witness's verifier key, submission URL prefix, and monitoring URL prefix (if different)."""

    key: Annotated[str, TomlFormat("the witness's verifier key", _parse_verifier_key)]
    url: Annotated[str, TomlFormat(WEBHOOK_URL_FORMAT, _parse_url)]
    monitor: _Url = ""


@dataclass(frozen=True, slots=True)
class _ExampleValue:
    """An example value for a setting, shown as a commented-out line in a generated `node.toml`.

    The example appears only while the setting has its default value. Because the line is commented out, earlier
    releases that don't recognize the setting can still read the file.
    """

    value: str | int | tuple[str | ExternalWitness, ...]


_PATH_FORMAT: Final = f"at most {PATH_BYTES_MAX} bytes"
_PathText: TypeAlias = Annotated[str, TomlFormat(f"a file path ({_PATH_FORMAT})", _allow_empty(_parse_path))]
_PemPath: TypeAlias = Annotated[
    str, TomlFormat(f"the path to a PEM file ({_PATH_FORMAT})", _allow_empty(_parse_path))
]
_HttpAddress: TypeAlias = Annotated[str, TomlFormat(BIND_FORMAT, _allow_empty(validate_http_address))]
_StringList: TypeAlias = Annotated[
    tuple[str, ...],
    TomlFormat(
        f"a list of at most {NAMES_MAX} strings", _build_list_parser(_validate_printable_text, "strings")
    ),
]
_WaitSeconds: TypeAlias = Annotated[
    int, msgspec.Meta(ge=0, le=WAIT_S_MAX), TomlFormat(f"an integer from 0 to {WAIT_S_MAX}")
]
_Peer: TypeAlias = Annotated[
    SpiffeId, TomlFormat("a node's SPIFFE ID, such as `spiffe://clinic-south.example/node/n1`")
]
_PeerAddresses: TypeAlias = Annotated[
    tuple[str, ...],
    TomlFormat(
        f"a list of 1 to {ADDRESSES_MAX} addresses in the form {ADDRESS_FORMAT}", _parse_peer_addresses
    ),
]


@dataclass(frozen=True, slots=True)
class Config:
    """A node's settings, in the order in which they appear in `node.toml`.

    The strings in each field's annotation become the setting's comment in the file. Fields whose names start with
    `wait_`, `page_`, `login_`, `notify_`, `openlineage_`, `workers_`, `agents_`, `results_`, or `witness_` are stored
    in TOML tables with those names. An empty string disables a feature.

    Raises:
        `ConfigError`: if a value is invalid.
    """

    member: Annotated[
        MemberId,
        TomlFormat("the organization's domain in lowercase, such as `clinic-north.example`"),
        "The organization that this node belongs to.",
    ]
    node: Annotated[
        SpiffeId,
        TomlFormat(
            "a SPIFFE ID in the organization's domain, such as `spiffe://clinic-north.example/node/n1`"
        ),
        "The ID of this node, as it appears in the node's certificate.",
    ]
    listen: Annotated[
        str,
        TomlFormat(ADDRESS_FORMAT, _parse_listen_setting),
        (
            "The address on which the node listens for other nodes. A node that listens on 127.0.0.1 is"
            " reachable only from this machine."
        ),
        'If set to "", the node opens no port for other nodes and makes only outbound connections.',
    ] = "/ip4/127.0.0.1/tcp/4001"
    proxy: Annotated[
        str,
        TomlFormat("http://HOST:PORT or http://USER@HOST:PORT", _validate_proxy_url),
        "The HTTP proxy that the node uses to connect to other nodes, except for hosts listed in NO_PROXY.",
        (
            "If not set, the node connects directly, and falls back to HTTPS_PROXY only if the direct"
            " connection fails or takes more than a second."
        ),
        _ExampleValue("http://comity@proxy.clinic-north.example:3128"),
    ] = ""
    proxy_password_file: Annotated[
        _PathText,
        (
            "The file that contains the proxy user's password, relative to the node directory. This file is"
            " not included in backups."
        ),
        _ExampleValue("proxy.password"),
    ] = ""
    security: Annotated[
        Security,
        TomlFormat('"noise" or "tls"'),
        (
            'The protocol that encrypts connections between nodes. Use "tls" instead of "noise" only if'
            " all nodes use it."
        ),
    ] = "noise"
    gossip: Annotated[
        _Flag,
        (
            "Whether to announce new records to other nodes through the gossip protocol. If false, records"
            " take a few seconds longer to reach them."
        ),
    ] = True
    relay_tables: Annotated[
        _Flag,
        "Whether this node relays shared tables between members that can't reach each other directly.",
        "The node can't read the tables that it relays and doesn't store them.",
        _ExampleValue(value=True),
    ] = False
    shares_bytes_max: Annotated[
        int,
        msgspec.Meta(ge=0, le=SHARES_BYTES_MAX),
        TomlFormat(f"an integer from 0 to {SHARES_BYTES_MAX}"),
        "The maximum disk space, in bytes, that the node may use to store the tables that it shares.",
        _ExampleValue(20_000_000_000),
    ] = 20_000_000_000
    check_shares: Annotated[
        Literal["basic", "required"],
        TomlFormat('"basic" or "required"'),
        'How the node checks the files that it shares. "basic" compares their columns and masks with the permit.',
        '"required" also scans them for PII and hidden data, and serves no file that has missed these checks.',
        _ExampleValue("required"),
    ] = "basic"
    shares_harmless: Annotated[
        tuple[str, ...],
        TomlFormat("a list of strings", _parse_strings),
        "The values that the node's own PII scan ignores. It doesn't trust the `harmless` lists in a pipeline's files.",
        _ExampleValue(("help@shop.example",)),
    ] = ()
    store: Annotated[
        Path,
        TomlFormat(f"a file path ({_PATH_FORMAT})", _parse_path),
        (
            "The database file that stores all records, relative to the node directory. Only one process"
            " can use it at a time. The node's other stores and its node-wide database are next to this file."
        ),
    ] = Path("store.sqlite3")
    log_level: Annotated[
        LogLevel,
        TomlFormat('"debug", "info", "warning", or "error"'),
        'The minimum log level: "debug", "info", "warning", or "error".',
    ] = "info"
    log_format: Annotated[
        LogFormat,
        TomlFormat('"auto", "json", or "words"'),
        (
            'The log format: "json", "words" (human-readable text), or "auto", which uses "words"'
            ' in a terminal and "json" otherwise.'
        ),
    ] = "auto"
    metrics_listen: Annotated[
        _HttpAddress,
        (
            "The address on which the node serves `/healthz` and Prometheus metrics over HTTP. If not set,"
            " this port is disabled. On a non-loopback address, metrics require `metrics_token_file`."
        ),
        _ExampleValue("127.0.0.1:9464"),
    ] = ""
    metrics_token_file: Annotated[
        _PathText,
        (
            "The file that contains the bearer token that scrapers must send, relative to the node"
            " directory. The token must be at least 16 characters long. This file is not included in backups."
        ),
        _ExampleValue("metrics.token"),
    ] = ""
    purpose: Annotated[
        str,
        TomlFormat(
            "a purpose name from the coalition's policy (lowercase letters, digits, and underscores)",
            _parse_code_name,
        ),
        "The default purpose for steps that don't specify one.",
        _ExampleValue("research"),
    ] = ""
    automation: Annotated[
        bytes | None,
        TomlFormat(f"a credential ID ({DIGEST_DESCRIPTION})", parse_hex_digest),
        (
            "The credential to use for runs that have no launch ticket from a person or an agent, such as"
            " scheduled runs."
        ),
        _ExampleValue("0" * 64),
    ] = None
    withheld_days: Annotated[
        int,
        msgspec.Meta(ge=1, le=WITHHELD_DAYS_MAX),
        TomlFormat(f"an integer from 1 to {WITHHELD_DAYS_MAX}"),
        (
            "The number of days for which `comity withheld` can show the values of rows that were filtered"
            " out. After that, only the row count is retained."
        ),
        _ExampleValue(30),
    ] = 30
    people_days: Annotated[
        int,
        msgspec.Meta(ge=1, le=PEOPLE_DAYS_MAX),
        TomlFormat(f"an integer from 1 to {PEOPLE_DAYS_MAX}"),
        (
            "The number of days after a person's last version of an export or a shared asset for which"
            " `comity why --subject` can find them in it. The default is six years."
        ),
        _ExampleValue(2_192),
    ] = 2_192
    production_targets: Annotated[
        tuple[str, ...],
        TomlFormat("a list of dbt target names", _parse_strings),
        "The dbt targets that write production tables. Builds with any other target must be previews.",
        "If not set, every target is accepted.",
        _ExampleValue(("prod",)),
    ] = ()
    wait_default_s: Annotated[
        _WaitSeconds,
        "This setting has no effect, because each step sets its own timeout.",
    ] = 60
    wait_max_s: Annotated[
        _WaitSeconds, "The maximum number of seconds that a single local API call may wait for a decision."
    ] = WAIT_S_MAX
    page_listen: Annotated[
        _HttpAddress,
        (
            "The address on which the node serves the web UI. Run `comity page` to get a login link."
            " If not set, the web UI is disabled. A non-loopback address requires `address`."
        ),
        _ExampleValue("127.0.0.1:8410"),
    ] = ""
    page_address: Annotated[
        str,
        TomlFormat(WEB_UI_URL_FORMAT, _allow_empty(parse_web_ui_origin)),
        (
            "The URL at which your TLS reverse proxy serves the web UI. If not set, the web UI is reachable"
            " only from this machine."
        ),
        _ExampleValue("https://comity.clinic-north.example"),
    ] = ""
    page_session_hours: Annotated[
        int,
        msgspec.Meta(ge=1, le=SESSION_HOURS_MAX),
        TomlFormat(f"an integer from 1 to {SESSION_HOURS_MAX}"),
        (
            "The number of hours that a browser session lasts. After that, the user needs a new login link"
            " or must log in again."
        ),
        _ExampleValue(8),
    ] = 8
    login_issuer: Annotated[
        _Url,
        (
            "The issuer URL of the OpenID Connect provider that users log in to the web UI with. If not"
            " set, OpenID Connect login is disabled."
        ),
        _ExampleValue("https://login.clinic-north.example/realms/staff"),
    ] = ""
    login_client_id: Annotated[
        str,
        TomlFormat("a string", _allow_empty(_validate_printable_text)),
        (
            "The web UI's client ID at the provider. Register the web UI's URL, followed by `/login`, as"
            " the client's redirect URI."
        ),
        _ExampleValue("comity"),
    ] = ""
    login_secret_file: Annotated[
        _PathText,
        (
            "The file that contains the client secret, relative to the node directory. This file is not"
            " included in backups."
        ),
        _ExampleValue("login.secret"),
    ] = ""
    login_scopes: Annotated[
        _StringList,
        (
            "The scopes to request in addition to `openid`. Most providers require `offline_access` to"
            " issue a refresh token."
        ),
        _ExampleValue(("profile", "offline_access")),
    ] = ("profile", "offline_access")
    login_subjects: Annotated[
        _StringList,
        "The users who may log in, identified by their `sub` claim.",
        _ExampleValue(("248289761001",)),
    ] = ()
    login_groups: Annotated[
        _StringList, "The groups whose members may log in.", _ExampleValue(("data-protection",))
    ] = ()
    login_groups_claim: Annotated[
        str,
        TomlFormat("a claim name", _allow_empty(_validate_printable_text)),
        "The claim that lists a user's groups, in either the ID token or the provider's UserInfo response.",
        _ExampleValue("groups"),
    ] = "groups"
    login_everybody: Annotated[
        _Flag,
        "Whether to allow login for every user that the provider authorizes for this client.",
        _ExampleValue(value=False),
    ] = False
    login_recheck_s: Annotated[
        int,
        msgspec.Meta(ge=2, le=3_600),
        TomlFormat("an integer from 2 to 3600"),
        "A session expires this many seconds after the provider last confirmed the user's access.",
        _ExampleValue(300),
    ] = 300
    notify_webhook: Annotated[
        _Url,
        (
            "The webhook URL to which the node posts events about waiting steps, refusals, and invalidated"
            " versions."
        ),
        _ExampleValue("https://alerts.clinic-north.example/comity"),
    ] = ""
    notify_secret_file: Annotated[
        _PathText,
        (
            "The file that contains the secret used to sign webhook requests, relative to the node"
            " directory. The secret must be at least 32 bytes long."
        ),
        _ExampleValue("webhook.secret"),
    ] = ""
    openlineage_url: Annotated[
        _Url,
        (
            "The URL to which the node sends OpenLineage events about its steps. If not set, no events are"
            " sent."
        ),
        _ExampleValue("https://lineage.clinic-north.example/api/v1/lineage"),
    ] = ""
    openlineage_token_file: Annotated[
        _PathText,
        (
            "The file that contains the bearer token for the OpenLineage endpoint, relative to the node"
            " directory."
        ),
        _ExampleValue("openlineage.token"),
    ] = ""
    workers_listen: Annotated[
        str,
        TomlFormat(BIND_FORMAT, _allow_empty(validate_bind_address)),
        (
            "The address on which the node accepts TLS connections from workers that run on other hosts or"
            " as other users. If not set, the worker port is disabled."
        ),
        _ExampleValue("0.0.0.0:8411"),
    ] = ""
    workers_names: Annotated[
        tuple[str, ...],
        TomlFormat(
            f"a list of at most {NAMES_MAX} hostnames or IP addresses",
            _build_list_parser(normalize_hostname, "names"),
        ),
        (
            "The hostnames or IP addresses that workers use to reach the node. New workers are configured"
            " with the first one."
        ),
        _ExampleValue(("node.clinic-north.example",)),
    ] = ()
    workers_certificate_file: Annotated[
        _PemPath,
        (
            "Your own TLS certificate for the worker port. Requires `key_file` and `ca_file`. If you"
            " replace these files, the node reloads them within an hour."
        ),
        _ExampleValue("/etc/comity/certificate.pem"),
    ] = ""
    workers_key_file: Annotated[
        _PemPath, "The private key for `certificate_file`.", _ExampleValue("/etc/comity/key.pem")
    ] = ""
    workers_ca_file: Annotated[
        _PemPath,
        (
            "The certificate of the CA that signed `certificate_file`. Workers are configured to trust this"
            " CA."
        ),
        _ExampleValue("/etc/comity/ca.pem"),
    ] = ""
    agents_data: Annotated[
        tuple[str, ...],
        TomlFormat(
            f"a list of at most {NAMES_MAX} paths ({_PATH_FORMAT} each) or PostgreSQL URLs",
            _build_list_parser(_parse_data_location, "locations"),
        ),
        (
            "The locations of the data that agents may query. Paths are relative to the node directory. The"
            " node never writes to these locations."
        ),
        (
            "Each location is one of the following: a PostgreSQL URL with a read-only login, such as"
            " `postgresql://reader@db.example/shop`; a directory that contains copies from partners or files"
            " written by `GovernedFilesIOManager`, `comity.step`, or `comity exec`;"
        ),
        (
            "a DuckDB file that contains tables written by `GovernedDuckDBIOManager` or unpartitioned"
            " tables named after their assets;"
        ),
        "or a Python file that contains Dagster definitions.",
        _ExampleValue(("/srv/data", "/srv/project/definitions.py")),
    ] = field(default=(), repr=False)
    agents_results: Annotated[
        str,
        TomlFormat(f"a directory path ({_PATH_FORMAT})", _allow_empty(_parse_path)),
        (
            "The directory in which tables written by agents are stored. If the node runs under systemd,"
            " add this directory to `ReadWritePaths`."
        ),
        _ExampleValue("/srv/drafts"),
    ] = ""
    agents_python: Annotated[
        _PathText,
        (
            "The Python interpreter that loads the Dagster projects in `data`, in a confined process. Set this if"
            " your project's packages aren't installed in the node's environment. Comity must be installed in both."
        ),
        _ExampleValue("/srv/project/.venv/bin/python"),
    ] = ""
    agents_seconds: Annotated[
        int,
        msgspec.Meta(ge=1, le=3_600),
        TomlFormat("an integer from 1 to 3600"),
        "The time limit for a single agent query, in seconds.",
        _ExampleValue(30),
    ] = 30
    agents_memory_mb: Annotated[
        int,
        msgspec.Meta(ge=64, le=1_048_576),
        TomlFormat("an integer from 64 to 1048576"),
        (
            "DuckDB's memory limit for a single agent query, in megabytes. The query process as a whole may"
            " use twice this amount plus 512 MB."
        ),
        _ExampleValue(1_024),
    ] = 1_024
    agents_days: Annotated[
        int,
        msgspec.Meta(ge=8, le=WITHHELD_DAYS_MAX),
        TomlFormat(f"an integer from 8 to {WITHHELD_DAYS_MAX}"),
        (
            "The number of days that the node retains agent requests, including their SQL. Retained"
            " requests are included in backups."
        ),
        _ExampleValue(400),
    ] = 400
    results_data: Annotated[
        tuple[str, ...],
        TomlFormat(
            f"a list of at most {NAMES_MAX} paths ({_PATH_FORMAT} each)",
            _build_list_parser(_parse_path, "paths"),
        ),
        (
            "The directories that contain the results that approvers inspect before approving them,"
            " relative to the node directory."
        ),
        "The node also searches the directories configured under `[agents]`.",
        _ExampleValue(("/srv/data",)),
    ] = ()
    results_seconds: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=3_600)] | None,
        TomlFormat("an integer from 1 to 3600"),
        (
            "The time limit for counting the rows in a result, in seconds. Defaults to `seconds` under"
            " `[agents]`."
        ),
        _ExampleValue(30),
    ] = None
    results_memory_mb: Annotated[
        Annotated[int, msgspec.Meta(ge=64, le=1_048_576)] | None,
        TomlFormat("an integer from 64 to 1048576"),
        (
            "The memory limit for counting the rows in a result, in megabytes. Defaults to `memory_mb`"
            " under `[agents]`."
        ),
        _ExampleValue(1_024),
    ] = None
    witness_outside: Annotated[
        tuple[ExternalWitness, ...],
        TomlFormat(f"a list of at most {WITNESSES_MAX} tables, each with `key` and `url`"),
        (
            "External witnesses that cosign this node's log in each coalition, using the C2SP tlog-witness"
            " protocol. Witnesses may publish the log's checkpoints."
        ),
        (
            "For each witness, set `key` to its verifier key and `url` to its submission prefix. If its"
            " monitoring prefix is a different URL, also set `monitor`."
        ),
        _ExampleValue(
            (
                ExternalWitness(
                    "witness.example+881f36b1+BAepqxMwien3SEHIArRmH7tNiJJrz16JBaTRF6VJv7Do",
                    "https://witness.example",
                ),
            )
        ),
    ] = ()
    witness_partners: Annotated[
        _Flag,
        "Whether the members of your other coalitions cosign the log of your single-member coalition.",
        "If true, those members learn the log's name and its size at each checkpoint.",
        _ExampleValue(value=False),
    ] = False
    peers: Mapping[_Peer, _PeerAddresses] = field(default_factory=lambda: MappingProxyType({}))

    def __post_init__(self) -> None:
        """Validate the values as if they came from a file, because code may have passed them in directly."""
        defaults = {setting.name: setting.default for setting in fields(self)}
        overrides = {name: getattr(self, name) for name in defaults if getattr(self, name) != defaults[name]}
        text = "".join(f"{name} = {format_toml_value(value)}\n" for name, value in overrides.items())
        # Multiaddresses are longer than the addresses in a file, so allow more bytes. Clear the text so that errors
        # report no line number.
        document = replace(parse_toml(text, 4 * CONFIG_BYTES_MAX, "settings"), text="")
        for name, value in document.read(get_toml_fields(Config)).items():
            if value != overrides[name]:
                raise document.build_error(
                    (name,), f"the value {overrides[name]!r} must be written as {value!r}"
                )
        problem = _find_setting_conflict(self)
        if problem is not None:
            raise InconsistentConfigError((problem[0],), problem[1])
        object.__setattr__(self, "peers", MappingProxyType(dict(self.peers)))

    def get_store_path(self, home: Path) -> Path:
        """Return the path of the record database for the node's first coalition.

        Use `NodeDirectory.resolve_store_path` to get the path for any coalition.
        """
        return home / self.store


_TABLES: Final = ("agents", "login", "notify", "openlineage", "page", "results", "wait", "witness", "workers")
_APPENDED_TABLES: Final = ("agents", "login", "openlineage", "results", "witness", "workers")
"""The tables that users append to the file. TOML forbids repeating a table, so unused ones are commented out."""
DELETED_SETTINGS: Final[Mapping[str, str]] = {
    "results.python": "the node reads results for approvers with its own interpreter",
    "stop_on_opt_out_loss": "a step always fails if its opt-out list has an unconfirmed loss",
    "require_published_rules": "a step always fails if unpublished policy changes would withhold more of its output",
}
"""The settings of earlier releases that are now ignored, each with the reason. A key in a table is `table.key`."""
_HEADING: Final = """\
# Comity node settings. To change a setting that is commented out, remove the leading #.
# After editing this file, validate it with `comity config check`.
"""
_COMMENT_WIDTH: Final = 108
_PEERS_COMMENT: Final = "Addresses of other nodes. These override the addresses in coalition.toml."
_PEERS_EXAMPLE: Final = '"spiffe://clinic-south.example/node/n1" = ["node.clinic-south.example:4001"]'


def _get_toml_key_path(name: str) -> tuple[str, ...]:
    """Return the TOML key path for a `Config` field: either `(key,)` or `(table, key)`."""
    table, _, key = name.partition("_")
    return (table, key) if table in _TABLES else (name,)


@lru_cache
def _build_toml_schema() -> Mapping[str, Field]:
    """Build the schema of `node.toml`, which lists its top-level keys and the keys of each table."""
    schema = {
        name: spec for name, spec in get_toml_fields(Config).items() if _get_toml_key_path(name) == (name,)
    }
    for table in _TABLES:
        inner = {
            _get_toml_key_path(name)[1]: spec
            for name, spec in get_toml_fields(Config).items()
            if _get_toml_key_path(name)[0] == table
        }
        schema[table] = Field(inner)
    return schema


@dataclass(frozen=True, slots=True)
class Setting:
    """A description of one key in `node.toml`, for the settings reference in the manual.

    Attributes:
        table: The TOML table, or an empty string for a top-level key.
        allowed_values: The allowed values, as error messages describe them.
        default: The default value in TOML syntax, or an empty string if there is none.
        example: An example value in TOML syntax, or an empty string if there is none.
    """

    table: str
    key: str
    allowed_values: str
    description: str
    default: str = ""
    example: str = ""
    is_required: bool = False


def iter_settings() -> Iterator[Setting]:
    """Yield a description of every key in `node.toml`, in file order."""
    for setting in fields(Config):
        if setting.name == "peers":
            yield Setting(
                "peers",
                '"NODE"',
                TomlFormat.from_annotation(_PeerAddresses).description,
                _PEERS_COMMENT,
                example=_PEERS_EXAMPLE,
            )
            continue
        spec = get_toml_fields(Config)[setting.name]
        *table_path, key = _get_toml_key_path(setting.name)
        annotations = get_args(spec.value_type)
        example = next(
            (annotation.value for annotation in annotations if isinstance(annotation, _ExampleValue)),
            setting.default,
        )
        yield Setting(
            table="".join(table_path),
            key=key,
            allowed_values=TomlFormat.from_annotation(spec.value_type).description,
            description=" ".join(annotation for annotation in annotations if isinstance(annotation, str)),
            default=format_toml_value(setting.default)
            if setting.default not in (MISSING, None, "", ())
            else "",
            example="" if example == setting.default else format_toml_value(example),
            is_required=spec.required,
        )


def read_config(path: Path) -> Config:
    """Read and validate a `node.toml` file.

    Raises:
        `ConfigError`: if the file is missing or is not valid TOML, a key is unknown or missing, or a value is invalid.
    """
    return parse_config(read_toml(path, CONFIG_BYTES_MAX))


def parse_config(document: TomlDocument) -> Config:
    """Build a validated `Config` from the TOML document of a `node.toml` file.

    Raises:
        `ConfigError`: if a key is unknown or missing, or a value is invalid.
    """
    document.require_kind(SETTINGS)
    current = deepcopy(document.values)
    for key in find_deleted_settings(document):
        del (current[key[0]] if key[1:] else current)[key[-1]]
    values = replace(document, values=current).read(_build_toml_schema())
    for table in _TABLES:
        values |= {f"{table}_{key}": value for key, value in values.pop(table, {}).items()}
    try:
        return Config(**values)
    except InconsistentConfigError as exc:
        raise document.build_error(_get_toml_key_path(str(exc.key[0])), exc.problem) from exc


def find_deleted_settings(document: TomlDocument) -> list[tuple[str, ...]]:
    """Return the key path of each setting in a `node.toml` file that is in `DELETED_SETTINGS`."""
    keys = [tuple(name.split(".")) for name in DELETED_SETTINGS]
    tables = (document.values.get(key[0]) if key[1:] else document.values for key in keys)
    return [
        key for key, table in zip(keys, tables, strict=True) if isinstance(table, dict) and key[-1] in table
    ]


def _find_setting_conflict(config: Config) -> tuple[str, str] | None:
    """Return the name of a setting that conflicts with another setting and the reason, or `None` if none does."""
    if get_member_id(config.node) != config.member:
        return "node", (
            f"the node ID must be in the domain {config.member}, in the form"
            f" spiffe://{config.member}/node/NAME"
        )
    if config.page_address and not config.page_listen:
        return "page_address", (
            'the reverse proxy needs a local port to forward requests to. Add listen = "127.0.0.1:8410"'
            " under [page]."
        )
    if is_network_address(config.page_listen) and not config.page_address:
        return "page_listen", (
            f"{config.page_listen} is not a loopback address, so the web UI needs a TLS reverse proxy. Add"
            ' the proxy\'s URL as address = "https://HOST" under [page].'
        )
    if config.proxy_password_file and "@" not in config.proxy:
        return (
            "proxy_password_file",
            'a proxy password requires a username. Set proxy = "http://USER@HOST:PORT".',
        )
    if len(config.peers) > PEERS_MAX:
        return "peers", f"{len(config.peers)} nodes are listed, but the maximum is {PEERS_MAX}"
    witness_names = [witness.key.partition("+")[0] for witness in config.witness_outside]
    if len(witness_names) > min(len(set(witness_names)), WITNESSES_MAX):
        return "witness_outside", f"list at most {WITNESSES_MAX} witnesses, with no duplicates"
    listen = config.workers_listen
    if listen and not config.workers_names and ip_address(split_host_port(listen)[0]).is_unspecified:
        return (
            "workers_listen",
            (
                'this address doesn\'t tell workers which host to connect to. Add names = ["HOST"] under'
                " [workers]."
            ),
        )
    files = [f"workers_{name}_file" for name in ("certificate", "key", "ca")]
    set_files = [name for name in files if getattr(config, name)]
    if set_files and set_files != files:
        return set_files[0], "`certificate_file`, `key_file`, and `ca_file` must be set together"
    return _find_login_setting_conflict(config)


def _find_login_setting_conflict(config: Config) -> tuple[str, str] | None:
    has_allowlist = bool(config.login_subjects or config.login_groups)
    if not config.login_issuer:
        return None
    if not config.page_listen:
        return (
            "login_issuer",
            'login requires the web UI, which is disabled. Add listen = "127.0.0.1:8410" under [page].',
        )
    if not config.login_client_id:
        return "login_issuer", (
            "`client_id` is missing. Set it to the client ID that you registered with the provider for the"
            " web UI."
        )
    if has_allowlist == config.login_everybody:
        return "login_issuer", (
            "specify who may log in. Either list `subjects` or `groups`, or set `everybody = true`, but not"
            " both."
        )
    if config.login_everybody and config.login_issuer == GOOGLE_ISSUER:
        return (
            "login_everybody",
            (
                'this would allow anyone with a Google account to log in. Set groups_claim = "hd" and'
                ' groups = ["DOMAIN"] instead.'
            ),
        )
    if config.login_groups_claim in _UNSAFE_GROUP_CLAIMS:
        return "login_groups_claim", (
            "names and email addresses can be reassigned to other people, so this claim can't be used for"
            " access control. Use `subjects` instead."
        )
    return None


def _wrap_comment(text: str) -> list[str]:
    """Wrap a setting's description into TOML comment lines."""
    lines = textwrap.wrap(text, _COMMENT_WIDTH, break_long_words=False, break_on_hyphens=False)
    return [f"# {line}" for line in lines]


def format_config(config: Config) -> str:
    """Render settings as the text of a `node.toml` file, with a comment for every key.

    `read_config` reads the same settings back from this text.
    """
    lines: list[str] = [_HEADING]
    table = ""
    for setting in fields(config):
        value, annotations = (
            getattr(config, setting.name),
            get_args(get_toml_fields(Config)[setting.name].value_type),
        )
        if (setting.name, value) == ("wait_default_s", setting.default):
            continue
        if setting.name == "peers":
            lines += [
                f"# {_PEERS_COMMENT}",
                "[peers]",
                *(f"{quote_toml_string(peer)} = {format_toml_value(value[peer])}" for peer in sorted(value)),
            ]
            lines += [] if value else [f"# {_PEERS_EXAMPLE}"]
            continue
        *table_path, key = _get_toml_key_path(setting.name)
        if table_path and table_path != [table]:
            table = table_path[0]
            is_set = any(
                getattr(config, f.name) != f.default
                for f in fields(config)
                if _get_toml_key_path(f.name)[0] == table
            )
            lines.append(f"[{table}]" if is_set or table not in _APPENDED_TABLES else f"# [{table}]")
        lines += _wrap_comment(
            " ".join(annotation for annotation in annotations if isinstance(annotation, str))
        )
        example = next(
            (annotation.value for annotation in annotations if isinstance(annotation, _ExampleValue)), None
        )
        show_example = example is not None and value == setting.default
        lines.append(
            f"# {key} = {format_toml_value(example)}\n"
            if show_example
            else f"{key} = {format_toml_value(value)}\n"
        )
    return "\n".join(lines) + "\n"


def write_config(path: Path, config: Config, *, replace: bool = False) -> None:
    """Write settings to a commented `node.toml` file that users can read and edit.

    Raises:
        `ConfigError`: if the file cannot be written, or if it already exists and `replace` is false.
    """
    write_file(path, format_config(config).encode(), replace=replace)
