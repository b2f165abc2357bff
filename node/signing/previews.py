"""Implements `comity preview`: validates a preview's name, checks that it has passed, and tears it down.

A preview is an environment, such as `preview/pr-12`. Its credential grants no rights in production, and nothing that is
produced under that credential reaches production. Tearing a preview down revokes its rights and deletes its data.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.node.client import NodeError
from comity.node.client.command_schemas import WithdrawalRequest
from comity.node.node_dir.signing_devices import KeyReference
from comity.node.node_dir.worker_tokens import list_tokens, revoke_worker_token
from comity.node.signing.context import SigningContext
from comity.node.signing.counterparts import list_coalition_contexts
from comity.node.signing.credentials import sign_revocation
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import Realm, matches_type

PREVIEWS_FOLDER: Final = ".apart"
"""The directory in which Comity's IO managers and `comity exec` store previews (see
`steps/storage/disk/asset_folder.py`).
"""
LISTED_VERSIONS_MAX: Final = 64
"""The maximum number of versions listed in the signed statement that a preview has passed."""


def build_preview_environment_name(name: str) -> str:
    """Validate a preview's name, and return the name of its environment, `preview/NAME`.

    Raises:
        ConfigError: if the name is invalid or reserved.
    """
    realm = f"preview/{name}"
    if not matches_type(realm, Realm):
        raise ConfigError(
            f"Invalid preview name {name!r:.80}. Use lowercase letters, digits, and hyphens, such as pr-12."
        )
    if realm in ISOLATED_ENVIRONMENTS:
        raise ConfigError(
            f"The name {name} is reserved for an execution mode. Choose a different name for the preview."
        )
    return realm


# Checking that a preview has passed


@dataclass(frozen=True, slots=True)
class PassedPreview:
    """The versions that the latest code in a preview produced, and the measurements of that code."""

    versions: tuple[str, ...]
    assets: tuple[str, ...]
    distributions: tuple[str, ...]
    code: str


def require_preview_passed(signing: SigningContext, realm: str) -> PassedPreview:
    """Check that a preview's latest code ran successfully, and return what the runs produced.

    The result contains the asset versions that the code wrote, and the hashes of the code and its installed packages.

    Raises:
        ConfigError: if nothing was materialized, something is missing, or a version was invalidated. The message lists
            the problems.
        NodeError: if the node doesn't respond.
    """
    reader = signing.create_reader_client()
    member = signing.read_config().member
    rows = [row for row in reader.list_intents() if row["member"] == member and row["realm"] == realm]
    by_slots: dict[tuple[str, ...], Any] = {}
    for row in rows:
        request = reader.get_explanation(row["intent"])["intents"][0]
        slots = tuple(sorted(f"{a['asset']}@{','.join(a['partitions'])}" for a in row["assets"]))
        # The node lists the newest intents first, so earlier intents for the same partitions are ignored.
        by_slots.setdefault(slots, request)
    if not by_slots:
        raise ConfigError(
            f"The preview environment {realm} has not passed, because no steps have been submitted in it."
        )
    code = str(next(iter(by_slots.values()))["intent"]["body"]["code"]["digest"])
    newest = [request for request in by_slots.values() if request["intent"]["body"]["code"]["digest"] == code]
    revoked_ids = {row["credential"] for row in reader.list_credentials() if row["state"] == "revoked"}
    if any(request["intent"]["body"]["credential"] in revoked_ids for request in newest):
        raise ConfigError(
            f"The preview environment {realm} has ended, so its versions are no longer valid. Start the"
            " preview and run it again."
        )
    problems = [problem for request in newest for problem in _iter_intent_problems(request)]
    if problems:
        raise ConfigError(f"The preview environment {realm} has not passed: {'; '.join(problems)}")
    versions = [work for request in newest for work in request["work"] if work["state"] == "promoted"]
    evidence: list[Any] = [entry for request in newest for entry in request["intent"].get("evidence") or ()]
    installed = {str(entry["distributions"]) for entry in evidence}
    if not installed:
        raise ConfigError(
            f"The steps in {realm} did not record measurements of their code, so there is nothing to compare"
            " production runs with."
        )
    return PassedPreview(
        tuple(work["record"] for work in versions)[:LISTED_VERSIONS_MAX],
        tuple(sorted({work["asset"] for work in versions})),
        tuple(sorted(installed)),
        code,
    )


def _iter_intent_problems(request: Any) -> Iterable[str]:
    """Yield the reasons why an intent prevents its preview from passing."""
    assets = ", ".join(output["asset"] for output in request["intent"]["assets"])
    materializations = [work for work in request["work"] if work["kind"] == "actuation"]
    if not materializations:
        yield f"{assets} was not materialized ({request['intent']['standing']})"
    for work in materializations:
        if work["wrong"] is not None:
            yield f"{work['asset']}: {work['wrong']['message']}"
        elif work["state"] != "promoted":
            yield f"{work['asset']} is {work['state']}"


# Tearing down a preview


@dataclass(frozen=True, slots=True)
class PreviewContents:
    """The credentials, worker tokens, intents, and data directories that belong to a preview.

    Attributes:
        credentials: the IDs of the unrevoked credentials that apply only to this preview. Expired credentials are
            included, because the versions produced under a credential remain valid until it is revoked.
        workers: the names of the workers that have a token for this preview.
        intents: the IDs of the preview's undecided intents.
    """

    credentials: tuple[str, ...]
    workers: tuple[str, ...]
    intents: tuple[str, ...]
    folders: tuple[Path, ...]

    def compute_size(self) -> tuple[int, int]:
        """Return the number of files in the preview's directories and their total size in bytes."""
        sizes = [
            file.lstat().st_size for folder in self.folders for file in folder.rglob("*") if file.is_file()
        ]
        return len(sizes), sum(sizes)


def find_preview_contents(signing: SigningContext, realm: str, folders: Sequence[Path]) -> PreviewContents:
    """Find a preview's credentials, workers, undecided intents, and directories, without changing anything.

    Args:
        folders: the production directories, as configured in the IO managers.

    Raises:
        ConfigError: if a production directory doesn't exist, or the preview's directory is a symlink.
        NodeError: if the node doesn't respond.
    """
    readers = [context.create_reader_client() for context in list_coalition_contexts(signing)]
    member = signing.read_config().member
    paths = [_resolve_preview_folder(folder, realm) for folder in folders]
    return PreviewContents(
        credentials=tuple(
            row["credential"]
            for reader in readers
            for row in reader.list_credentials()
            if (row["member"], row["realms"]) == (member, [realm]) and row["state"] != "revoked"
        ),
        workers=tuple(token.name for token in list_tokens(signing.home) if token.realm == realm),
        intents=tuple(
            dict.fromkeys(
                row["intent"]
                for reader in readers
                for row in (*reader.list_waiting_intents(), *reader.list_intents())
                if row["intent"]
                and (row["member"], row["realm"]) == (member, realm)
                and row["standing"] in UNDECIDED_STATUSES
            )
        ),
        folders=tuple(folder for folder in paths if folder.exists()),
    )


def _resolve_preview_folder(folder: Path, realm: str) -> Path:
    if not folder.is_dir():
        raise ConfigError(
            f"The directory {folder} does not exist. Specify the directory that your IO manager uses for"
            " production."
        )
    path = folder
    for part in (PREVIEWS_FOLDER, *realm.split("/")):
        path /= part
        if path.is_symlink():
            raise ConfigError(
                f"{path} is a symlink and may point to production data, so Comity won't delete it. Delete it"
                " manually."
            )
    return path


def tear_down_preview(
    signing: SigningContext, contents: PreviewContents, organization_key: KeyReference | None
) -> None:
    """Revoke a preview's rights in all coalitions, withdraw its undecided intents, and then delete its data.

    Raises:
        ConfigError: if the organization key is missing, or a directory can't be deleted.
        NodeError: if the node doesn't respond.
    """
    signed = [
        (
            context,
            sign_revocation(context, row["credential"], "preview_ended", organization_key=organization_key),
        )
        for context in list_coalition_contexts(signing)
        for row in context.create_reader_client().list_credentials()
        if row["credential"] in contents.credentials
    ]
    for coalition_signing, record in signed:
        coalition_signing.deliver(record, None)
    for worker in contents.workers:
        revoke_worker_token(signing.home, worker)
    for intent in contents.intents:
        try:
            signing.create_operator_client().with_coalition("").withdraw_intent(WithdrawalRequest(intent))
        except NodeError as exc:
            # The intent may have been decided in the meantime, or withdrawn along with its run.
            if exc.code not in ("intent_decided", "not_found"):
                raise
    for folder in contents.folders:
        try:
            shutil.rmtree(folder)
        except OSError as exc:
            raise ConfigError(
                f"Can't delete {folder} ({exc.strerror}). Fix the problem, then run the command again."
            ) from exc
