"""Defines and reads an audit report's `statement.json`, including its format version and required files.

Spec: docs/spec/report.md section 2.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from comity.node.audit.log_files import OBSERVATIONS_FILE, LogManifest
from comity.node.audit.row_filter import ReportQuery
from comity.node.audit.rows import READS_FORMAT
from comity.node.audit.signed_folder import (
    STATEMENT_FILE,
    FolderStatement,
    build_folder_error,
    decode_report_json,
)
from comity.node.audit.store_gaps import StoreCoverage
from comity.node.audit.wording import NEWEST_FORMAT, Wording, load_wording
from comity.node.store.history import HeaderSummary

CURRENT_FORMAT: Final = NEWEST_FORMAT
"""The report format that this release writes. Its wording is frozen, so changing any sentence requires a new format."""
FIRST_FROZEN_FORMAT: Final = 5
HTML_FILE: Final = "report.html"
CSV_FILE: Final = "decisions.csv"
JSONL_FILE: Final = "decisions.jsonl"


class ReportStatement(FolderStatement, kw_only=True):
    """The signed `statement.json` of an audit report.

    Attributes:
        totals: the number of rows, by outcome.
        epochs: the names of each epoch's policy files, without extensions, by epoch number. An epoch is included only
            if something was decided under it.
    """

    question: ReportQuery
    coverage: StoreCoverage
    log: LogManifest | None = None
    totals: dict[str, int] = {}  # noqa: RUF012  # msgspec copies the default
    epochs: dict[str, list[str]] = {}  # noqa: RUF012  # msgspec copies the default

    @property
    def wording(self) -> Wording:
        """The fixed phrases from which text in this audit report format is built."""
        return load_wording(self.v)

    @property
    def has_frozen_wording(self) -> bool:
        """Whether the report's format version has fixed wording, so that a verifier can reproduce all of the text.

        This is false for early formats, because Comity releases changed their wording without changing the format
        version.
        """
        return self.v >= FIRST_FROZEN_FORMAT

    @property
    def must_include_all_rows(self) -> bool:
        """Whether the audit report must prove that it omits no rows.

        This is required if the report is unfiltered and includes the headers of the log's records.
        """
        has_headers = self.log is not None and self.log.headers is not None
        return has_headers and not self.question.list_filters()

    def includes_observation_body(self, header: HeaderSummary) -> bool:
        """Check whether an audit report must include a record's full body, and not just the record's header.

        A body is needed only for observations, which are signed statements such as approvals, and for releases of keys
        or files. For those records, the header alone doesn't tell a verifier whether the report should have a row.
        Their bodies go in the report's `log/observations` file.
        """
        kinds = ("observation", "share_release") if self.v >= READS_FORMAT else ("observation",)
        if header.kind not in kinds or header.member != self.member:
            return False
        if not self.question.since <= header.at < self.question.before:
            return False
        return self.has_frozen_wording and self.must_include_all_rows

    def list_required_files(self) -> set[str]:
        observations = [OBSERVATIONS_FILE] if self.has_frozen_wording and self.must_include_all_rows else []
        return {
            HTML_FILE,
            CSV_FILE,
            JSONL_FILE,
            *observations,
            *(self.log.list_required_files() if self.log else ()),
        }


def read_report_statement(folder: Path) -> ReportStatement:
    """Read and validate an audit report's `statement.json`.

    Call `verify_folder_statement` first to check the statement's signature.
    """
    audit = decode_report_json((folder / STATEMENT_FILE).read_bytes(), ReportStatement, STATEMENT_FILE)
    if (audit.log is None) != (audit.v in (1, 2)):
        raise build_folder_error(f"{STATEMENT_FILE} does not have the fields that format {audit.v} requires")
    if unlisted := audit.list_required_files() - audit.files.keys():
        raise build_folder_error(f"{STATEMENT_FILE} does not list the required file {min(unlisted)}")
    return audit
