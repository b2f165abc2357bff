"""Drafts changes to the keys of an organization: add a spare key, replace a key, or drop one.

Only a new epoch can change these keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from comity.attestation.authority.authoring import Author
from comity.attestation.authority.signing import SigningKey, add_signature, key_id
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.founding import completed, epoch_of
from comity.node.coalition.successors import draft_successor
from comity.node.home.keystore import Passphrase, is_encrypted, load_key, load_public
from comity.protocol.errors import ConfigError
from comity.protocol.governance import PublicKey

KEYS_MAX: Final = 8
"""Keys of one organization: as many as an epoch allows."""


def read_keys(
    files: Sequence[Path], passphrase: Passphrase
) -> tuple[tuple[PublicKey, ...], SigningKey | None]:
    """The public keys from some files, and the first private key among them; None if there is none.

    Raises:
        ConfigError: a file does not hold a key.
    """
    public: list[PublicKey] = []
    private: SigningKey | None = None
    for path in files:
        if path.suffix == ".json":
            public.append(load_public(path))
            continue
        key = load_key(path, passphrase=passphrase(path) if is_encrypted(path) else None)
        public.append(key.public)
        private = private or key
    return tuple(public), private


def draft_keys(
    file: CoalitionFile,
    author: Author,
    now: int,
    *,
    add: Sequence[PublicKey],
    drop: Sequence[PublicKey],
    signer: SigningKey | None,
    voter: PublicKey | None = None,
) -> CoalitionFile:
    """Draft an epoch in which the author's organization has other keys, with this organization's signatures.

    Args:
        author: signs for the organization with a key that it still has.
        drop: keys that the organization gives up.
        signer: one of the new keys. It has to sign, too, if the author's own key is dropped.
        voter: the key of the organization's node that takes part in ballots.

    Raises:
        ConfigError: nothing would change, no key or too many would be left, a key to drop is unknown, or the new key
            has to sign and is not here.
    """
    before = file.keys_of(author.member)
    unknown = [key_id(key).hex()[:16] for key in drop if key not in before]
    if unknown:
        raise ConfigError(f"{unknown[0]} is not a key of {author.member} in the newest epoch")
    keys = (*(key for key in before if key not in drop), *(key for key in add if key not in before))
    if not 1 <= len(keys) <= KEYS_MAX:
        raise ConfigError(
            f"{author.member} would have {len(keys)} keys, and an organization has 1 to {KEYS_MAX}"
        )
    newest = epoch_of(file.epochs[-1]) if file.epochs else None
    is_voter_new = newest is not None and newest.ballot_keys and voter not in (None, *newest.ballot_keys)
    if keys == before and not is_voter_new:
        raise ConfigError(f"{author.member} has these keys already: nothing would change")
    drafted = draft_successor(file, author, now, keys=keys, voter=voter)
    if author.signer.public not in keys and drafted.draft is not None:
        if signer is None or signer.public not in keys:
            raise ConfigError(
                "the key that signs is dropped, so a new key has to sign, too: name its private file with --add"
            )
        drafted = replace(drafted, draft=add_signature(drafted.draft, signer))
    return completed(drafted)


def card_in(held: CoalitionFile, given: CoalitionFile, card: Card) -> Card:
    """The card of a home, with the organization key that a newer epoch gives.

    The organization has signed that epoch with a key that it had before. If the key on the card never belonged to the
    organization, the card stays as it is. A later check refuses it.
    """
    before, after = held.keys_of(card.member), given.keys_of(card.member)
    if card.organization_key in after or card.organization_key not in before or not after:
        return card
    return replace(card, organization_key=next((key for key in after if key not in before), after[0]))
