"""Implements `comity lineage link`, which carries lineage over from an old coalition to its replacement.

The two coalitions share no keys or votes, so the old coalition's records are not valid in the new one. Instead, a
signed link states that a version in the new coalition has the same content as a version in the old one. To verify the
link and the old version, an auditor needs the old version's bundle and the old coalition's roots.
"""

from __future__ import annotations

from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.signing_devices import KeyReference
from comity.node.signing.context import SigningContext, now
from comity.node.store.snapshot import read_records_of_kind
from comity.protocol.bodies.execution import MaterializationRecord, Observation
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord

CLAIM: Final = "foreign_lineage"


def sign_lineage_links(
    signing: SigningContext, old: NodeDirectory, organization_key: KeyReference | None
) -> list[SignedRecord]:
    """Sign records that link this organization's versions to identical versions in the coalition it used before.

    Versions that already have a link are skipped.

    Raises:
        `ConfigError`: if the previous node directory (`old`) belongs to the current coalition or to another
            organization.
        `StoreError`: if either node directory has no store.
    """
    member = signing.read_config().member
    current_file = signing.read_coalition_file()
    old_file = read_coalition_file(old.coalition)
    if old_file.coalition is None or old_file.coalition == current_file.coalition:
        raise ConfigError(
            f"{old.path} belongs to the same coalition as this node, so there is no lineage to import."
        )
    if read_config(old.config).member != member:
        raise ConfigError(f"The node directory {old.path} doesn't belong to {member}.")
    identity = signing.load_organization_identity(organization_key, current_file.coalition)
    old_versions = {
        _get_content_key(r): r for r in reversed(_read_records(old, "actuation", old_file.coalition, member))
    }
    coalition = signing.read_coalition_id()
    already_linked = {
        subject
        for link in _read_records(signing.home, "observation", coalition, member)
        if decode_body(link, Observation).claim == CLAIM
        for subject in link.header.subject
    }
    links: list[SignedRecord] = []
    for version in _read_records(signing.home, "actuation", coalition, member):
        origin = old_versions.get(_get_content_key(version))
        if origin is None or version.id in already_linked or version.header.outcome != "promoted":
            continue
        source: dict[str, int | str] = {"coalition": old_file.coalition.hex(), "actuation": origin.id.hex()}
        body = Observation(salt=NO_SALT, claim=CLAIM, parameters=source)
        links.append(
            identity.create_record("observation", body, now(), subject=(version.id,), outcome="observed")
        )
    return links


def _read_records(home: NodeDirectory, kind: str, coalition: bytes, member: str) -> list[SignedRecord]:
    path = home.resolve_store_path(read_config(home.config).store)
    return read_records_of_kind(path, kind, coalition=coalition, member=member)


def _get_content_key(record: SignedRecord) -> tuple[str, str, bytes]:
    """Return the `(asset, partition, digest)` key for matching versions that have the same content.

    If a version has no content digest, its record ID takes the digest's place.
    """
    body = decode_body(record, MaterializationRecord)
    is_bound = body.content.bound_by != "nothing"
    return body.asset, body.partition, body.content.digest if is_bound else record.id
