"""Defines the report of what a run of `comity export` has done."""

from __future__ import annotations

from dataclasses import dataclass, field

from comity.node.client.recipient_schemas import Attempt
from comity.steps.python_api.step import Version


@dataclass(slots=True)
class ExportPreview:
    """What a dry run expects the export to send.

    Attributes:
        unapplied_lists: The lists that filter the export, but that the dry run couldn't apply to `rows`.
        needs: What a run must have before it gets a permit, such as an approval.
    """

    rows: int
    columns: list[str]
    rows_withheld: int
    columns_withheld: list[str]
    unapplied_lists: list[str]
    needs: list[str]
    last_delivery: Attempt | None = None
    added_columns: list[str] = field(default_factory=list[str])
    removed_columns: list[str] = field(default_factory=list[str])

    def compare_with(self, delivery: Attempt) -> None:
        self.last_delivery = delivery
        self.added_columns = [name for name in self.columns if name not in delivery.columns]
        self.removed_columns = [name for name in delivery.columns if name not in self.columns]


@dataclass(slots=True)
class ExportReport:
    """What an export has done so far. `comity export --json` prints it, even after a failure.

    Attributes:
        outcome: `delivered`, `dry_run`, `not_confirmed` if the destination may or may not have the version, or else the
            outcome of the step or check that stopped the export.
        source_asset: The asset whose record the source must match, if there is one.
        lists: The new versions of the lists that have changed.
        version: The recorded version that the destination has, or may have.
        undelivered: The versions that were recorded, but stopped before they could replace the destination.
        has_begun_upload: Whether any bytes may have reached the destination's server, if only as a temporary file.
        sha256, size: The digest and size of the uploaded bytes, which are those of the ZIP file if there is one.
        manifest: The location of the manifest, once it has been delivered or a dry run has succeeded.
    """

    asset: str
    outcome: str = ""
    source: str = ""
    source_asset: str = ""
    destination: str = ""
    name_in_zip: str = ""
    lists: list[Version] = field(default_factory=list[Version])
    intent: str = ""
    version: Version | None = None
    undelivered: list[Version] = field(default_factory=list[Version])
    has_begun_upload: bool = False
    sha256: str = ""
    size: int = 0
    delivery: str = ""
    manifest: str = ""
    preview: ExportPreview | None = None

    def withdraw_version(self) -> None:
        """Note that the recorded version, if there is one, won't reach the destination."""
        if self.version is not None:
            self.undelivered.append(self.version)
            self.version = None

    def describe_destination(self) -> str:
        return f"{self.name_in_zip} in {self.destination}" if self.name_in_zip else self.destination

    def describe_failure(self) -> str:
        """Describe the state of the destination after the export has stopped."""
        if self.version is not None:
            return "Delivery not confirmed."
        if self.has_begun_upload:
            return f"The upload was canceled before its commit, so this run didn't change {self.destination}."
        return f"Nothing was sent to {self.destination}."
