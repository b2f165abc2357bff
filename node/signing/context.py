"""Provides the signing context, through which commands get their node directory, keys, and node client.

Commands use the context to resolve abbreviated record IDs, to sign with the key of an organization, a person, or an
agent, and to deliver the signed record. A record is written to a file, published through the organization's node, or
both.

The modules for keys and records are imported inside functions, so that read-only commands start without loading them.
"""

from __future__ import annotations

import base64
import getpass
import hmac
import os
import secrets
import sys
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from comity.node.clock import SystemClock
from comity.node.node_dir.config import Config, read_config
from comity.node.node_dir.node_directory import (
    HOME_VARIABLE,
    ORGANIZATION_KEY,
    NodeDirectory,
    find_node_directory,
)
from comity.node.node_dir.private_files import WORLD_READABLE, read_file, write_file
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.limits import RECORD_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import DIGEST_BYTES, SpiffeId, get_member_id, matches_type
from comity.protocol.serialization.name_escaping import add_indefinite_article

if TYPE_CHECKING:
    from comity.attestation.authority.authoring import SigningIdentity
    from comity.node.client import NodeClient
    from comity.node.client.node_client import Role
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.node_dir.keystore import PassphraseCallback
    from comity.node.node_dir.signing_devices import KeyReference, SigningDevice
    from comity.protocol.bodies.governance import Credential
    from comity.protocol.serialization.envelope import SignedRecord


PASSPHRASE_FILE_BYTES_MAX: Final = 4_096
CLOCK_SKEW_S: Final = 300
"""How far a record's validity is backdated from its signing time, to allow for differences between members' clocks."""
STARTUP_TIMEOUT_S: Final = 180.0
"""How long a command waits for a starting node. Startup usually takes a few seconds, or a minute on a busy machine."""
POLL_INTERVAL_S: Final = 0.1
"""The interval between checks of whether a starting node is ready."""
PREFIX_MIN: Final = 6
"""The minimum number of hex digits in an abbreviated ID."""


def now() -> int:
    """Return the current Unix time in whole seconds, according to this machine's clock."""
    return SystemClock().now()


def make_passphrase_reader(file: Path | None) -> PassphraseCallback:
    """Return a function that reads an encrypted key's passphrase from `file`, or else prompts on the terminal."""

    def read_passphrase(key: Path) -> bytes:
        if file is not None:
            data, shared = read_file(file, PASSPHRASE_FILE_BYTES_MAX)
            if shared:
                raise ConfigError(
                    f"The passphrase file {file} is accessible to other users. To fix this, run:",
                    command=f"chmod 600 {file}",
                )
            return data.rstrip(b"\r\n")
        if not sys.stdin.isatty():
            raise ConfigError(
                f"The key {key} is encrypted, and there is no terminal to prompt for its passphrase. Provide"
                " the passphrase with --passphrase-file."
            )
        return getpass.getpass(f"Passphrase for {key}: ").encode()

    return read_passphrase


@dataclass(frozen=True, slots=True)
class SigningContext:
    """A signing context: the node directory that a command or program uses to sign records.

    ```python
    context = SigningContext.from_directory(None)
    credential = context.load_credential("me.credential")
    holder = context.load_holder_identity(Path("op.pem"), credential)
    ```

    Attributes:
        asks: The ID, in hex, of the coalition to specify in requests to the node. If empty, the node chooses.
        resumes: Whether to restart a local node that has stopped, even for operator requests.
        places: A cache of the keys that have been looked up, so that a hardware device prompts for its PIN only once
            per command.
    """

    home: NodeDirectory
    passphrase: PassphraseCallback
    is_named: bool = True
    asks: str = ""
    resumes: bool = False
    places: dict[object, Path | SigningDevice] = field(default_factory=dict[object, Any], compare=False)

    @classmethod
    def from_directory(
        cls, home: Path | None, passphrase_file: Path | None = None, coalition: str = ""
    ) -> SigningContext:
        """Open a node directory. If `home` is None, use the same directory as the CLI, such as `COMITY_HOME`.

        If `coalition` doesn't identify exactly one of the directory's coalitions, the error is raised later, when
        one of the coalition's files is first needed.
        """
        is_home_explicit = home is not None or HOME_VARIABLE in os.environ
        directory = find_node_directory(home, os.environ)
        request_coalition = ""
        if coalition or directory.has_multiple_coalitions:
            from comity.node.coalition.memberships import resolve_coalition

            directory, request_coalition = resolve_coalition(directory, coalition)
        return cls(directory, make_passphrase_reader(passphrase_file), is_home_explicit, request_coalition)

    def with_coalition(self, coalition: bytes | None) -> SigningContext:
        """Return a context for the same node directory that targets the coalition with the given ID.

        The node doesn't need to have joined that coalition yet. If `coalition` is `None`, return this context
        unchanged.
        """
        from comity.node.coalition.memberships import locate_coalition_directory

        if coalition is None:
            return self
        return replace(self, home=locate_coalition_directory(self.home, coalition), asks=coalition.hex())

    def with_record_coalition(self, named: str) -> SigningContext:
        """Return a context that targets the coalition of the record with the given file or ID.

        If no record is given, or the coalition is already determined, return this context unchanged.
        """
        is_ambiguous = self.home.selection_error is not None and not self.asks
        return (
            self.with_coalition(self.load_record(named).header.coalition) if named and is_ambiguous else self
        )

    def read_config(self) -> Config:
        """Read the node's settings.

        Raises:
            ConfigError: if the node directory doesn't exist, or its settings are invalid.
        """
        self.require_node_directory()
        return read_config(self.home.config)

    def require_node_directory(self) -> None:
        """Raise `ConfigError` if the node directory has not been created.

        This can happen when a command runs without `--home` and falls back to the default path.
        """
        if not self.home.config.exists():
            from comity.node.client.connections import NODE_VARIABLE, WORKER_ENVIRONMENT_HINT
            from comity.node.client.local_node import find_latest_local_node
            from comity.node.messages.escaping import quote_for_shell

            remedy = (
                WORKER_ENVIRONMENT_HINT
                if os.environ.get(NODE_VARIABLE)
                else "Specify one with --home DIR or COMITY_HOME, or create one with `comity node init`."
            )
            if not self.is_named and (local := find_latest_local_node(Path.cwd())) is not None:
                remedy += f" To use this project's local node, add --home {quote_for_shell(str(local.home))}"
            raise ConfigError(f"{self.home.path} is not a node directory. {remedy}")

    def read_coalition_file(self) -> CoalitionFile:
        """Read the coalition file from the node directory.

        Raises:
            ConfigError: if the node doesn't belong to a coalition.
        """
        from comity.node.coalition.coalition_file import read_coalition_file

        self.require_node_directory()
        if not self.home.coalition.exists():
            raise ConfigError(
                f"{self.home.path} doesn't belong to any coalition yet. To join one, run `comity coalition"
                " join FILE`."
            )
        return read_coalition_file(self.home.coalition)

    def read_coalition_id(self) -> bytes:
        """Read the coalition's ID from the coalition file.

        Raises:
            ConfigError: if the node doesn't belong to a coalition, or the coalition has not been created yet.
        """
        coalition = self.read_coalition_file().coalition
        if coalition is None:
            raise ConfigError(f"The coalition in {self.home.coalition} has not been created yet.")
        return coalition

    def read_member_domains(self) -> frozenset[str]:
        """Return the domains under which current and past members of the node's coalitions write assets.

        Raises:
            ConfigError: if the coalition file can't be read.
        """
        from comity.node.coalition.coalition_file import read_coalition_file
        from comity.node.coalition.epoch_signing import decode_epoch

        if self.home.has_multiple_coalitions:
            from comity.node.coalition.asset_coverage import load_coverage

            return frozenset(
                domain
                for directory in self.home.list_coalitions_including_damaged()
                for domain in load_coverage(directory).domains
            )
        epochs = [
            epoch
            for home in self.home.list_coalitions()
            for epoch in read_coalition_file(home.coalition).epochs
        ]
        members = [member for epoch in epochs for member in decode_epoch(epoch).members]
        return frozenset(domain for member in members for domain in member.namespaces)

    def read_disclosable_domains(self) -> frozenset[str]:
        """Return the member domains that may be named in a record for the selected coalition.

        A wildcard in an asset pattern is expanded to these domains. If the selected coalition includes partners, only
        the domains of its own members are returned. This keeps the record from revealing who is in the node's other
        coalitions.
        """
        from comity.node.coalition.asset_coverage import load_coverage

        is_shared = self.home.has_multiple_coalitions and len(self.read_coalition_file().current_members) > 1
        return load_coverage(self.home).domains if is_shared else self.read_member_domains()

    def load_organization_identity(
        self, key: KeyReference | None, coalition: bytes | None
    ) -> SigningIdentity:
        """Return the identity that signs on behalf of the organization, using the organization key.

        Raises:
            ConfigError: if the key was not found.
        """
        from comity.attestation.authority.authoring import SigningIdentity
        from comity.node.node_dir.keystore import load_signing_identity
        from comity.node.node_dir.remembered_devices import load_or_create_salt_secret
        from comity.node.node_dir.signing_devices import SigningDevice

        self.require_node_directory()
        path = (
            self._find_default_organization_key(coalition) if key is None else self.resolve_key_location(key)
        )
        if isinstance(path, SigningDevice):
            salt_key = load_or_create_salt_secret(self.home)
            return SigningIdentity(self.read_config().member, path, salt_key, coalition=coalition)
        if not path.exists():
            raise ConfigError(
                f"The organization key was not found at {path}. Use --organization-key to specify the key"
                " file, `-` for standard input, or a pkcs11: or command: key address."
            )
        return load_signing_identity(
            path, self.read_config().member, coalition=coalition, passphrase=self.passphrase
        )

    def format_key_option(self) -> str:
        """Return the option to append to a suggested command if the node directory has no organization key."""
        has_key = self.home.get_key_path(ORGANIZATION_KEY).exists() or self.home.devices.exists()
        return "" if has_key else " --organization-key - < KEY_FILE"

    def resolve_key_location(self, key: KeyReference) -> Path | SigningDevice:
        """Resolve a key's path or address to a key file or signing device, and cache the result."""
        from comity.node.node_dir.signing_devices import resolve_key_reference

        if key not in self.places:
            self.places[key] = resolve_key_reference(key)
        return self.places[key]

    def _find_default_organization_key(self, coalition: bytes | None) -> Path | SigningDevice:
        """Find the organization key to use by default: a file in the node directory, or a saved signing device.

        If the organization has several active keys, the one listed on the node's card is tried first.
        """
        from comity.node.coalition.cards import read_card
        from comity.node.coalition.coalition_file import read_coalition_file
        from comity.node.node_dir.keystore import get_public_key_path, load_public_key
        from comity.node.node_dir.remembered_devices import get_confirmed_device, load_remembered_devices

        path = self.home.get_key_path(ORGANIZATION_KEY)
        devices = load_remembered_devices(self.home)
        if not devices:
            return path
        card = read_card(self.home.card)
        files = (read_coalition_file(directory.coalition) for directory in self.home.list_coalitions())
        keys = [
            key for f in files if coalition in (None, f.coalition) for key in f.get_member_keys(card.member)
        ]
        for key in sorted(
            keys or [card.organization_key], key=lambda candidate: candidate != card.organization_key
        ):
            if key in devices:
                if key not in self.places:
                    self.places[key] = get_confirmed_device(self.home, devices[key])
                return self.places[key]
            if (
                path.exists()
                and get_public_key_path(path).exists()
                and load_public_key(get_public_key_path(path)) == key
            ):
                break
        return path

    def load_holder_identity(self, key: Path, credential: SignedRecord) -> SigningIdentity:
        """Return a `SigningIdentity` that signs records as the credential's holder, using the holder's private key.

        Raises:
            ConfigError: The key doesn't match the credential.
        """
        from comity.node.node_dir.keystore import load_signing_identity

        body = decode_credential_body(credential)
        identity = load_signing_identity(
            key,
            credential.header.member,
            authority=credential.id,
            coalition=credential.header.coalition,
            passphrase=self.passphrase,
        )
        if identity.signer.public_key != body.key:
            raise ConfigError(f"The key {key} doesn't match the credential for {body.subject}.")
        return _vary_salts(identity)

    def load_credential(self, named: str) -> SignedRecord:
        """Load a credential from a file, or look it up on your node by its full or abbreviated ID.

        If the credential has expired and has been renewed, this method returns the renewed credential, so that people
        can keep using their existing files.

        Raises:
            ConfigError: The record is not a credential.
            NodeError: The node didn't respond, or the record was not found on the node.
        """
        record = self.load_record(named, "credential")
        return (
            record
            if now() < decode_credential_body(record).not_after
            else self._find_renewed_credential(record)
        )

    def _find_renewed_credential(self, expired: SignedRecord) -> SignedRecord:
        from comity.node.client import NodeError

        try:
            rows = self.with_coalition(expired.header.coalition).create_reader_client().list_credentials()
        except (NodeError, ConfigError):
            return expired
        by_id = {row["credential"]: row for row in rows}
        for row in (row for row in rows if row["state"] == "in force"):
            current = row
            while (earlier := by_id.get(current.get("previous") or "")) and earlier["key"] == row["key"]:
                if earlier["state"] not in ("expired", "replaced"):
                    break
                if (current := earlier)["credential"] == expired.id.hex():
                    return self.load_record(row["credential"])
        return expired

    def resolve_record_id(self, text: str, *kinds: str) -> str:
        """Expand an abbreviated record ID to the full ID by looking it up on the node.

        Args:
            kinds: the record kinds to accept. If none are given, any kind is accepted.

        Raises:
            ConfigError: if the text is not an ID, matches no record or several records, or matches a record of another
                kind.
            NodeError: if the node doesn't respond.
        """
        if is_record_id(text):
            return text
        if len(text) < PREFIX_MIN or len(text) > 2 * DIGEST_BYTES or not _HEX.issuperset(text):
            raise ConfigError(
                f"{text!r} is not a valid ID. Specify all 64 hex digits, or at least the first {PREFIX_MIN}."
            )
        rows = self.create_reader_client().find_records_by_prefix(text)
        matches = [row for row in rows if not kinds or row["kind"] in kinds]
        expected_kinds = " or ".join(kind.replace("_", " ") for kind in kinds) or "record"
        if len(matches) == 1:
            return str(matches[0]["id"])
        if matches:
            raise ConfigError(
                f"The ID prefix {text} is ambiguous, because it matches {len(matches)} records. Specify more"
                " digits."
            )
        if rows:
            raise ConfigError(
                f"The ID prefix {text} matches {add_indefinite_article(rows[0]['kind'])},"
                f" but {add_indefinite_article(expected_kinds)}"
                " is required."
            )
        raise ConfigError(f"This node has no {expected_kinds} with an ID that starts with {text}.")

    def load_record(self, named: str, *kinds: str) -> SignedRecord:
        """Load a signed record from a file, or fetch it from the node by its full or abbreviated ID.

        Args:
            kinds: the record kinds that an abbreviated ID may match. If none are given, any kind is accepted.

        Raises:
            ConfigError: if the file doesn't contain a record, or the abbreviated ID matches no record or several
                records.
            NodeError: if the node doesn't respond, or doesn't have the record.
        """
        if is_record_id(named) or is_record_id_prefix(named):
            record_id = self.resolve_record_id(named, *kinds)
            response = self.create_reader_client().get_record(record_id)
            record = parse_signed_record(
                base64.b64decode(response["record"]), f"record {record_id[:16]} from the node"
            )
            if record.id.hex() != record_id:
                raise ConfigError(
                    f"The node returned a different record than the one requested ({record_id[:16]})."
                )
            return record
        if not Path(named).exists() and "/" not in named and "." not in named:
            raise ConfigError(
                f"{named} is neither an existing file nor a valid ID. An ID has 64 hex digits, and you must"
                f" specify at least the first {PREFIX_MIN}."
            )
        data, _ = read_file(Path(named), RECORD_BYTES_MAX)
        return parse_signed_record(data, named)

    def _create_client(self, role: Role) -> NodeClient:
        # Imported here because only commands that contact a node need the client.
        from comity.node.client import NodeClient

        return NodeClient.from_directory(self.home.path, role).with_coalition(self.asks)

    def wait_for_node_startup(self) -> None:
        """If the node is starting, wait until it accepts connections or exits.

        Call this after changing the node's files, because a node that is still starting may have read the old contents.

        Raises:
            NodeStartingError: if the node is still starting after `STARTUP_TIMEOUT_S` seconds.
        """
        from comity.libraries.os_utils.process_lock import is_node_process_running
        from comity.node.client.local_node import is_listening
        from comity.node.client.node_errors import NodeStartingError

        deadline = time.monotonic() + STARTUP_TIMEOUT_S
        while is_node_process_running(self.home.path) and not is_listening(self.home.path):
            if time.monotonic() > deadline:
                raise NodeStartingError(
                    f"The node in {self.home.path} is still starting after {STARTUP_TIMEOUT_S:g} seconds and may"
                    " not have picked up this change.",
                    hint="Once `comity node status` shows that the node is running, run this command again.",
                )
            time.sleep(POLL_INTERVAL_S)

    def create_reader_client(self) -> NodeClient:
        """Create a read-only client for the node.

        If no node directory was specified and the default directory doesn't exist, the client connects to the local
        development node for the current directory.

        Raises:
            ConfigError: if the node directory has no token.
        """
        if not self.is_named and not self.home.config.exists():
            from comity.node.client import NodeClient
            from comity.node.client.local_node import find_latest_local_node

            local = find_latest_local_node(Path.cwd())
            if local is not None:
                return NodeClient.from_directory(local.home, "reader")
        return self._create_client("reader")

    def create_operator_client(self) -> NodeClient:
        """Create a client for the node's API that has the `operator` role.

        If this context's `resumes` attribute is set, a stopped local node is restarted first.

        Raises:
            ConfigError: if the node directory has no token, or its local node fails to start.
        """
        from comity.node.client.local_node import find_local_node_by_directory

        if self.resumes and (local := find_local_node_by_directory(self.home.path)) is not None:
            local.resume()
        return self._create_client("operator")

    def create_bridge_client(self) -> NodeClient:
        """Create a client for the node's API that has the `bridge` role, which pipeline integrations use.

        Raises:
            ConfigError: if the node directory has no token.
        """
        return self._create_client("bridge")

    def deliver(self, record: SignedRecord, out: Path | None, *, publish: bool = True) -> dict[str, Any]:
        """Write a record to the file `out`, publish it through the node, or both, and return a summary of the result.

        Raises:
            ConfigError: if the file can't be written.
            NodeError: if the node doesn't respond, or rejects the record.
        """
        result: dict[str, Any] = {"record": record.id.hex(), "kind": record.header.kind}
        if out is not None:
            write_record(out, record)
            result["file"] = str(out)
        result["published"] = publish
        if publish:
            result["told"] = self.create_operator_client().submit_record(record.to_bytes()).get("told", [])
        return result


def write_record(out: Path, record: SignedRecord) -> None:
    """Write a record to a new file. An existing file is never overwritten, because it might be a key.

    Raises:
        ConfigError: if the file already exists or can't be written.
    """
    if out.exists():
        raise ConfigError(f"{out} already exists. Choose a different file name.")
    write_file(out, record.to_bytes(), mode=WORLD_READABLE)


def parse_signed_record(data: bytes, source: str) -> SignedRecord:
    """Decode bytes into a signed record.

    Raises:
        ConfigError: if the bytes are not a signed record. The message starts with `source`.
    """
    from comity.protocol.serialization.envelope import decode_record

    try:
        return decode_record(data)
    except DecodeError as exc:
        raise ConfigError(f"{source}: not a valid signed record: {exc}") from exc


def decode_credential_body(record: SignedRecord) -> Credential:
    """Decode the body of a credential record.

    Raises:
        ConfigError: if the record is not a credential.
    """
    from comity.protocol.bodies.governance import Credential

    return decode_expected_body(record, Credential, "a credential")


def decode_expected_body[F: CanonicalStruct](record: SignedRecord, form: type[F], wanted: str) -> F:
    """Decode a record's body, and check that it is an instance of the class `form`.

    Args:
        wanted: the record kind to mention in error messages, with its article, such as "a credential".

    Raises:
        ConfigError: if the record is of another kind.
    """
    from comity.protocol.serialization.body_decoding import decode_body

    name = f"Record {record.id.hex()[:16]}"
    try:
        body: CanonicalStruct = decode_body(record)
    except DecodeError as exc:
        raise ConfigError(f"{name} is not {wanted}: {exc}") from exc
    if not isinstance(body, form):
        raise ConfigError(f"{name} is of kind {record.header.kind}, but {wanted} is required.")
    return body


_HEX: Final = frozenset("0123456789abcdef")


def is_record_id(text: str) -> bool:
    return len(text) == 2 * DIGEST_BYTES and _HEX.issuperset(text)


def is_record_id_prefix(text: str) -> bool:
    """Check whether a string could be an abbreviated record ID and is not the name of an existing file."""
    return PREFIX_MIN <= len(text) < 2 * DIGEST_BYTES and _HEX.issuperset(text) and not Path(text).exists()


def qualify_subject(member: str, text: str) -> str:
    """Return the full SPIFFE ID of a member's person, agent, or code location.

    Raises:
        ConfigError: if the text doesn't form a valid SPIFFE ID, or the ID belongs to another member.
    """
    spiffe_id = text if text.startswith("spiffe://") else f"spiffe://{member}/{text}"
    if not matches_type(spiffe_id, SpiffeId):
        raise ConfigError(
            f"Invalid subject {text!r}. Use a lowercase identifier that doesn't contain a person's name,"
            " such as `operator/7f3a`."
        )
    if get_member_id(spiffe_id) != member:
        raise ConfigError(
            f"{spiffe_id} doesn't belong to {member}. An organization can issue credentials only to its own"
            " subjects."
        )
    return spiffe_id


def _vary_salts(identity: SigningIdentity) -> SigningIdentity:
    """Return an identity whose records differ from those of any other command.

    A command that is repeated within a second would otherwise sign the same record, which may have been withdrawn.
    """
    return replace(identity, salt_key=hmac.digest(identity.salt_key, secrets.token_bytes(), "sha256"))
