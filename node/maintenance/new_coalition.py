"""Found a coalition whose homes are all made here: usually of one organization, whose rules are then its own.

`comity init`, the local node of a developer and `comity dev` call `create_coalition`. Organizations on several machines
each make their own home, and pass a draft on (`comity.node.coalition.epoch_signing`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_signing import CERTIFICATE_DAYS, draft_genesis, sign_draft
from comity.node.coalition.file_verification import require_joinable
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.maintenance.coalition_file_sync import save_coalition
from comity.node.maintenance.new_node_directory import NodeDirectoryOptions, create_node_directory
from comity.node.node_dir.keystore import PassphraseCallback
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.signing_devices import KeyReference
from comity.node.signing.context import SigningContext, make_passphrase_reader, now
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.node.signing.owner_records import sign_owner_policy
from comity.protocol.bodies.governance import Taxonomy
from comity.protocol.serialization.envelope import SignedRecord

AUTOMATION_SUBJECT: Final = "automation/dagster"


@dataclass(frozen=True, slots=True)
class CoalitionOptions:
    """The rules of a new coalition, and what its members allow from the start.

    Attributes:
        classes: the classes of authority that the automation of each member gets.
        realms: where that automation may work.
        consents: whether each member consents in advance to every use that the rules allow. Otherwise it is
            asked each time, also when partners have joined.
        owner_rules: a Cedar file with the rules of each member for the use of its data, in addition to its consent.
        days: how long certificates, credentials and consents are valid.
    """

    name: str
    taxonomy: Taxonomy
    policies: Sequence[NamedPolicy]
    classes: tuple[str, ...]
    realms: tuple[str, ...] = ("production",)
    consents: bool = True
    owner_rules: Path | None = None
    days: int = CERTIFICATE_DAYS


def create_coalition(
    coalition_options: CoalitionOptions,
    homes: Sequence[tuple[NodeDirectory, NodeDirectoryOptions]],
    passphrase: PassphraseCallback | None = None,
) -> tuple[CoalitionFile, list[str]]:
    """Make the homes, and found the coalition of their organizations. Return its file, and notes for the user.

    Each node has a credential for automation, and the consent of its member. Both are in the coalition file, so a node
    has them from its first start.

    Raises:
        ConfigError: a home has a node already, a value is not valid, or something cannot be written.
    """
    get_passphrase = passphrase or make_passphrase_reader(None)
    created = [create_node_directory(home, options, get_passphrase) for home, options in homes]
    cards: list[Card] = [card for card, _ in created]
    signing_contexts = [SigningContext(home, get_passphrase) for home, _ in homes]
    keys = [options.organization_key for _, options in homes]
    drafter = signing_contexts[0].load_organization_identity(keys[0], None)
    file = draft_genesis(
        coalition_options.name, cards, coalition_options.taxonomy, coalition_options.policies, drafter, now()
    )
    for signing, key, card in zip(signing_contexts, keys, cards, strict=True):
        file = sign_draft(
            file,
            signing.load_organization_identity(key, file.coalition),
            card,
            now(),
            days=coalition_options.days,
        )
    for signing, card in zip(signing_contexts, cards, strict=True):
        require_joinable(file, card, now())
        save_coalition(signing.home, file)
    for signing, key in zip(signing_contexts, keys, strict=True):
        file = replace(
            file, records=(*file.records, *sign_initial_authority(signing, coalition_options, key))
        )
    for signing in signing_contexts:
        save_coalition(signing.home, file)
    return file, [note for _, notes in created for note in notes]


def sign_initial_authority(
    signing: SigningContext, coalition_options: CoalitionOptions, organization_key: KeyReference | None = None
) -> tuple[SignedRecord, ...]:
    """Sign a member's credential for the automation of its node, and its consent if it gives one.

    Raises:
        ConfigError: the home belongs to no coalition, or a value is not valid.
    """
    credential_options = CredentialOptions(
        subject=AUTOMATION_SUBJECT,
        kind="automation",
        classes=coalition_options.classes,
        node_key=True,
        realms=coalition_options.realms,
        days=coalition_options.days,
    )
    credential, _ = sign_credential(signing, credential_options, organization_key=organization_key)
    if not coalition_options.consents:
        return (credential,)
    identity = signing.load_organization_identity(organization_key, signing.read_coalition_id())
    return credential, sign_owner_policy(
        identity, [f"*=standing:{coalition_options.days}"], coalition_options.owner_rules
    )
