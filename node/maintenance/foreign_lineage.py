"""Implements `comity lineage link`, which links versions in a successor coalition to their earlier lineage.

The two coalitions share no keys or votes, so the old coalition's records are not valid in the new one. Each link is a
signed observation that identifies the version in the old coalition with the same content. Anyone who has a bundle of
that version and the old roots can verify both.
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
    """Sign a link for each of this organization's versions whose content also exists in the old coalition.

    Versions that already have a link are skipped.

    Raises:
        `ConfigError`: if the old node directory belongs to the same coalition or to another organization.
        `StoreError`: if either node directory has no store.
    """
    member, current_file, old_file = (
        signing.read_config().member,
        signing.read_coalition_file(),
        read_coalition_file(old.coalition),
    )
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
    """Return a version's asset, partition, and digest, using its record ID if it isn't bound to a digest."""
    body = decode_body(record, MaterializationRecord)
    is_bound = body.content.bound_by != "nothing"
    return body.asset, body.partition, body.content.digest if is_bound else record.id
