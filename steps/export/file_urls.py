"""Parses the path or URL of a file that `comity export` reads or writes, connects to its server, and opens it.

Credentials come from fsspec's configuration, the driver's usual places, or the password in an SFTP URL. They must never
appear in a record or a message, so an invalid URL is never quoted, and all driver errors pass through
`FileUrl.translate_errors`.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass, field, replace
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal
from urllib.parse import quote, unquote

from comity.protocol.errors import ComityError, ConfigError
from comity.steps.export.sftp import connect_sftp, open_sftp_file
from comity.steps.storage.disk.local_paths import parse_local_path
from comity.steps.storage.exchange.bucket import ERROR_CHARS_MAX
from comity.steps.storage.interfaces import FileError, FileMissingError

_DRIVERS: Final = {"s3": "s3fs", "sftp": "paramiko", "gs": "gcsfs", "az": "adlfs"}
_SCHEME_ALIASES: Final = {"s3a": "s3", "ssh": "sftp", "gcs": "gs", "abfs": "az"}
_CONFIG_SECTIONS: Final = {"s3": ("s3", "s3a"), "az": ("abfs", "az", "abfss")}
"""The sections of fsspec's configuration that a driver merges, in order, whichever scheme the URL has."""
_URL: Final = re.compile(
    r"(?P<scheme>\w+)://(?:(?P<user>[^/:]+)(?::(?P<password>[^/]*))?@(?![^/]*/.*@))?"
    r"(?P<host>[\w.-]+|\[[0-9a-fA-F:]+\])(?::(?P<port>\d{1,5})(?!.*@))?(?P<path>/[^?#*\[]+)"
)
"""Matches a URL without a query string or a glob. The path can't contain `@` after a user or a port,
because it could then be the rest of a password that contains a slash.
"""
_RESERVED_IN_KEY: Final = re.compile(r"\w+://(?:[\w.-]+@)?[\w.-]+(?::\d+)?/(?!.*@)[^?#*\[]*([?#*\[])")
"""Matches a URL up to a character that its path can't contain, unless that character may be part of a password."""
_INVALID_PATH: Final = re.compile(r"[*?\[]|/$|^[^/]*(@[^/]*:|:.*@)|:[^/]*@")
"""Matches a glob, a directory, a mistyped URL with a password, or an scp address such as `user@host:a.csv`."""
_SECRET_NAME: Final = re.compile(r"pass|secret|token|key(_id)?$|credential|connection_string", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class FileUrl:
    """A file at a local path or on a server.

    Attributes:
        scheme: `s3`, `sftp`, `gs`, `az`, or an empty string for a local file.
        authority: the bucket, or the user, host, and port, without a password.
        path: the absolute path of a local file, or the part of the URL that follows the authority.
        endpoint: the host and port of the S3 server, if one is configured, or the Azure storage account.
        options: the driver's options, which may include credentials.
    """

    scheme: str
    authority: str
    path: str
    endpoint: str = ""
    options: Mapping[str, Any] = field(default_factory=dict[str, Any], repr=False, compare=False)

    @classmethod
    def parse(cls, text: str) -> FileUrl:
        """Parse a path or a URL, without connecting to a server.

        Raises:
            `ConfigError`: if the text doesn't specify one supported file, or its driver is not installed.
        """
        is_url = "://" in text and not text.lower().startswith("file:")
        if "::" in re.sub(r"\[[0-9a-fA-F:]+\]", "", text) or not text.isprintable():
            raise ConfigError(
                "A file's path or URL can't contain control characters, or be chained with `::`."
            )
        url = _parse_url(text) if is_url else _parse_path(text)
        if text.rpartition("/")[2] in ("", ".", "..", "~"):
            raise ConfigError(f"{url.display} is a directory. Add the file's name.")
        return url

    @property
    def address(self) -> str:
        """The absolute path or the normalized URL, without credentials."""
        return f"{self.scheme}://{self.authority}{self.path}" if self.scheme else self.path

    @property
    def display(self) -> str:
        """The address for records and messages.

        A bucket's name is unique only on its server, so a configured endpoint is shown as `s3://BUCKET@HOST/KEY`.
        Likewise, a container is shown with its account, as `az://CONTAINER@ACCOUNT/KEY`.
        """
        return (
            f"{self.scheme}://{self.authority}@{self.endpoint}{self.path}" if self.endpoint else self.address
        )

    @property
    def file_format(self) -> Literal["csv", "parquet"]:
        return "parquet" if self.path.lower().endswith(".parquet") else "csv"

    @property
    def is_gzipped(self) -> bool:
        return self.path.lower().endswith(".gz")

    @property
    def local_path(self) -> Path | None:
        return None if self.scheme else Path(self.path)

    @property
    def driver_path(self) -> str:
        """The path that the driver expects. As in curl, `/~/` starts a path in the SFTP user's home directory."""
        return re.sub(r"^/~/", "./", self.path) if self.scheme == "sftp" else self.authority + self.path

    def with_suffix_added(self, suffix: str) -> FileUrl:
        """Return the URL of the file next to this one whose name has an additional suffix, following local links."""
        return replace(self, path=(self.path if self.scheme else os.path.realpath(self.path)) + suffix)

    def connect(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context manager for paramiko's SFTP client, or for the fsspec file system of an object store."""
        if self.scheme == "sftp":
            return connect_sftp(self.options)
        fsspec: Any = import_module("fsspec")
        filesystem = fsspec.filesystem(self.scheme, use_listings_cache=False, skip_instance_cache=True)
        if self.scheme == "s3":
            # botocore already retries each request, and s3fs would repeat all of those attempts five times.
            filesystem.retries = 1
        return contextlib.nullcontext(filesystem)

    @contextlib.contextmanager
    def open_for_reading(self) -> Generator[BinaryIO]:
        """Open the file as a seekable stream of its stored bytes, which are not decompressed.

        Raises:
            `FileMissingError`: if the file doesn't exist.
            `FileError`: if the file can't be opened, or a later read from a server fails.
        """
        with contextlib.ExitStack() as stack:
            with self.translate_errors("read"):
                if not self.scheme:
                    file: Any = stack.enter_context(Path(self.path).open("rb"))
                else:
                    client = stack.enter_context(self.connect())
                    is_sftp = self.scheme == "sftp"
                    opened = (
                        open_sftp_file(client, self.driver_path) if is_sftp else client.open(self.driver_path)
                    )
                    file = stack.enter_context(opened)
                    file.read = self.translate_errors("read")(file.read)
            yield file

    @contextlib.contextmanager
    def translate_errors(self, verb: str) -> Generator[None]:
        """Convert a driver's exceptions to `FileError`, keeping credentials out of the message and the traceback."""
        try:
            yield
        except ComityError:
            raise
        except Exception as exc:  # noqa: BLE001  # the drivers' exceptions have no common base class
            problem = re.sub(r"(?<=://)[^/\s]*@|\?\S+", "", str(exc)) or type(exc).__name__
            variables = {
                name: value for name, value in os.environ.items() if name.startswith(("AWS_", "AZURE_"))
            }
            for secret in sorted(_iter_secrets({**variables, **self.options}), key=len, reverse=True):
                problem = problem.replace(secret, "***")
            kind = FileMissingError if isinstance(exc, FileNotFoundError) else FileError
            raise kind(f"Cannot {verb} {self.display}: {problem[:ERROR_CHARS_MAX].rstrip('.')}.") from None


def _parse_path(text: str) -> FileUrl:
    path = Path(parse_local_path("The file's path", text))
    if _INVALID_PATH.search(text) and not os.path.lexists(path):
        raise ConfigError(
            "Specify a single file, without wildcards. For a server, use sftp://USER@HOST/PATH."
        )
    return FileUrl("", "", str(Path(os.path.realpath(path.parent), path.name)))


def _parse_url(text: str) -> FileUrl:
    if reserved := _RESERVED_IN_KEY.match(text):
        raise ConfigError(
            f"A file's URL can't contain `{reserved[1]}`, which drivers read as a wildcard, a query string, or a"
            " fragment. Use a name without that character."
        )
    parts = _URL.fullmatch(text)
    scheme = parts["scheme"].lower() if parts else ""
    scheme = _SCHEME_ALIASES.get(scheme, scheme)
    if parts is None or scheme not in _DRIVERS or (scheme != "sftp" and (parts["user"] or parts["port"])):
        raise ConfigError(
            "A file's URL must have the form s3://BUCKET/KEY or sftp://USER@HOST:PORT/PATH, without wildcards or a"
            " query string. It can also start with gs:// or az://. Put credentials in environment variables, such as"
            " AWS_SECRET_ACCESS_KEY or FSSPEC_SFTP_PASSWORD."
        )
    try:
        configured = import_module("fsspec.config").conf
        options: dict[str, Any] = {}
        for section in _CONFIG_SECTIONS.get(scheme, (scheme,)):
            options |= configured.get(section, {})
        import_module(_DRIVERS[scheme])
    except ImportError:
        raise ConfigError(
            f"{scheme}:// URLs require packages that are not installed. To install them, run:",
            command=f"pip install fsspec {_DRIVERS[scheme]}",
        ) from None
    if scheme != "sftp":
        url = FileUrl(scheme, parts["host"], parts["path"], options=options)
        with url.translate_errors("configure"):
            if scheme == "az":
                return replace(url, endpoint=_find_azure_account(options))
            return replace(url, endpoint=_find_s3_endpoint(options)) if scheme == "s3" else url
    user = unquote(parts["user"] or "") or str(options.get("username") or import_module("getpass").getuser())
    port = str(parts["port"] or options.get("port", 22))
    # fsspec parses variables as JSON, which would turn a password such as 1e5 into a number.
    configured_password = os.environ.get("FSSPEC_SFTP_PASSWORD") or options.get("password")
    password = unquote(parts["password"] or "") or configured_password
    host = parts["host"].lower()
    options |= {"hostname": host.strip("[]"), "port": port, "username": user, "password": password}
    authority = f"{quote(user, safe='')}@{host}:{port}".removesuffix(":22")
    return FileUrl(scheme, authority, parts["path"], options=options)


def _find_s3_endpoint(options: Mapping[str, Any]) -> str:
    """Return the host and port of the S3 endpoint in fsspec's or AWS's configuration, or an empty string."""
    endpoint = options.get("endpoint_url") or options.get("client_kwargs", {}).get("endpoint_url")
    if not endpoint:
        session = import_module("botocore.session").Session(profile=options.get("profile"))
        provider = import_module("botocore.configprovider").ConfiguredEndpointProvider
        endpoint = provider(session.full_config, session.get_scoped_config(), "s3").provide() or ""
    return re.split(r"[/?#]", str(endpoint).rpartition("://")[2].rpartition("@")[2])[0]


def _find_azure_account(options: Mapping[str, Any]) -> str:
    """Return the storage account that adlfs will connect to, or its host outside Azure's public cloud."""
    connection = options.get("connection_string") or os.environ.get("AZURE_STORAGE_CONNECTION_STRING")
    if connection:
        pairs = (part.partition("=") for part in str(connection).split(";"))
        settings = {name.strip().lower(): value.strip() for name, _, value in pairs}
        account = settings.get("accountname", "")
        address = settings.get("blobendpoint", "")
    else:
        account = str(options.get("account_name") or os.environ.get("AZURE_STORAGE_ACCOUNT_NAME", ""))
        address = str(options.get("account_host", ""))
    # An explicit address overrides the account's name. An emulator has the account in its path.
    host, _, path = address.rpartition("://")[2].partition("?")[0].lower().partition("/")
    host = host.rpartition("@")[2].removesuffix(":443")
    if host.endswith(".blob.core.windows.net"):
        return host.partition(".")[0]
    return path.partition("/")[0] or host or account.lower()


def _iter_secrets(options: Mapping[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        if isinstance(value, Mapping):
            yield from _iter_secrets(value)  # pyright: ignore[reportUnknownArgumentType]
        elif value and _SECRET_NAME.search(name):
            yield str(value)
