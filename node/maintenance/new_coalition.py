"""Creates a coalition whose node directories are all on this machine, usually for a single organization.

`comity init`, a developer's local node, and `comity dev` call `create_coalition`. Organizations on separate machines
instead create their own node directories and circulate a draft (see `comity.node.coalition.epoch_signing`).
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

AUTOMATION_SUBJECT: Final = "automation/pipeline"


@dataclass(frozen=True, slots=True)
class CoalitionOptions:
    """The rules of a new coalition, and what its members allow from the start.

    Attributes:
        classes: The authority classes (roles) in each member's credential for automated jobs.
        realms: The environments in which those jobs may run.
        consents: Whether each member consents in advance to every use of its data that the rules allow. If not, the
            member is asked for consent each time. The choice still applies after partners join the coalition.
        owner_rules: A Cedar file of rules that each member sets for the use of its own data. These rules apply in
            addition to the member's consent. The file is ignored unless `consents` is set.
        days: How long certificates, credentials, and consents are valid.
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
    """Create several node directories, and a coalition whose members are the nodes' organizations.

    Each node gets a credential for automated jobs. If `coalition_options.consents` is set, it also gets a record of its
    organization's advance consent to uses of its data. Both are in the coalition file, so the node has them from its
    first start.

    Returns:
        The coalition file, and a list of notices for the user.

    Raises:
        `ConfigError`: if a directory already contains a node, a value is invalid, or a file can't be written.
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
    """Sign the automation credential for a member's node, and the member's advance consent if it is enabled.

    Raises:
        `ConfigError`: if the node belongs to no coalition, or a value is invalid.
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
