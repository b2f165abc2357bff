"""The data leak test's oracle, which checks tables, query results, logs, and reports without using Comity.

Every value that a rule protects is a marker that occurs nowhere else, so a text search finds a leak in any format.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections import Counter
from dataclasses import dataclass, field, replace

from comity.protocol.exchange.sidecar import read_sidecar_salt

PSEUDONYM = re.compile(r"p_[0-9a-f]{32}")
PEOPLE = range(6)
SPELLINGS = {"as it is": str, "in capitals": str.upper, "in small letters": str.lower}
"""The ways in which a person's ID can be spelled in the withdrawal list."""
WITHOUT_ADDRESSES = ("out/renamed", "out/renamed_before", "out/dbt_union", "out/dbt_json")
"""The assets whose steps read a column named `email` but don't return one."""


def build_person_row(number):
    """Build the row for the test person `number`. Only `note` and `code` are not sensitive.

    Two of the `code` values are equal as numbers but different as strings.
    """
    return {
        "pid": f"Id{number}ZqXwKvJy",  # a short ID could occur in Base64 by chance
        "email": f"mail{number}zq@example.org",
        "note": f"note{number}zq",
        "code": ("250.1", "250.10", "0.50")[number % 3],
    }


@dataclass(frozen=True)
class Rules:
    """The policy options that apply to outgoing tables.

    Attributes:
        email: how email addresses are withheld: by a `rule` on their class, by the policy's list of `columns`, or not
            at all if empty.
        pseudonym: how a rule selects the IDs to pseudonymize: by column `name`, by `class`, or not at all if empty.
        listed: whether a rule filters out the people who have withdrawn their consent.
        agents: whether the same rules apply to the internal tables that agents read.
        gated: whether an agent needs a person's approval to read the source tables, such as `people`.
        wildcard: whether source columns are classified with `column_classes` instead of a list of all columns.
        approval: whether the partner receives copies only while a person's approval is in effect.
        each_version: whether the partner receives only the versions that a person has approved.
        days: the withdrawal list's grace period (`within_days`), or `None` for the default of one day.
        sealed: whether `people` and everything derived from it are sealed.
        seals_sources: whether the source tables, such as `people`, are sealed even if `sealed` is false.
        lines: whether the rules are written as `policy.toml` settings, which mask email addresses, instead of in Cedar.
            Rules for `agents` require Cedar.
        closed: the exports' column allowlist, if any: a `careful` one, or a `hasty` one that also keeps email
            addresses.
    """

    email: str = ""
    pseudonym: str = ""
    listed: bool = False
    agents: bool = False
    wildcard: bool = False
    approval: bool = False
    each_version: bool = False
    days: int | None = 30
    sealed: bool = False
    lines: bool = False
    closed: str = ""
    gated: bool = False
    seals_sources: bool = False

    def combine_with(self, other):
        closed = max(self.closed, other.closed)
        email = self.email or other.email or closed
        pseudonym = self.pseudonym or other.pseudonym
        return Rules(email, pseudonym, self.listed or other.listed, closed=closed)

    def to_agent_read_rules(self):
        """Return the rules that apply when an agent reads an internal table."""
        return Rules("rule" * (self.email == "rule"), self.pseudonym, self.listed) if self.agents else Rules()


@dataclass
class Oracle:
    """An independent model of the active rules and withdrawals, which records the violations that it finds.

    Attributes:
        findings: for each kind of violation and location, the first occurrence and the operations that led to it.
        pseudonyms: for each environment and `note` value, the first pseudonym that was seen for that person.
        versions: for each recorded version's ID, the columns in which its table had values.
        is_approved: whether a person's approval of copies is in effect.
        invalidated: the batches of the published table that were invalidated.
        withdrawn_before: for each batch, the people who had withdrawn before it was written.
        overdue: the people who have withdrawn, and whose grace period is over.
    """

    findings: dict
    own: Rules = Rules()
    study: Rules = Rules()
    withdrawn: frozenset = frozenset()
    suspended: bool = False
    trail: list = field(default_factory=list)
    pseudonyms: dict = field(default_factory=dict)
    versions: dict = field(default_factory=dict)
    is_approved: bool = False
    invalidated: set = field(default_factory=set)
    withdrawn_before: dict = field(default_factory=dict)
    overdue: frozenset = frozenset()

    @property
    def outgoing(self):
        return self.own.combine_with(self.study)

    def expect(self, condition, kind, location, detail=""):
        if not condition:
            self.findings.setdefault((kind, location), (str(detail)[:1500], tuple(self.trail)))
        return condition

    def list_withdrawn_notes(self, rules):
        return {build_person_row(number)["note"] for number in self.withdrawn} if rules.listed else set()

    def check_no_leaks(self, text, rules, location):
        """Record a finding if `text` contains any value that `rules` protect. The search is case-insensitive."""
        markers = {
            "a withheld value": [build_person_row(number)["email"] for number in PEOPLE]
            if rules.email
            else [],
            "a real id": [build_person_row(number)["pid"] for number in PEOPLE] if rules.pseudonym else [],
            "a withdrawn person": self.list_withdrawn_notes(rules),
        }
        text = str(text).lower()
        for kind, values in markers.items():
            leaked_values = sorted(value for value in values if value.lower() in text)
            self.expect(not leaked_values, f"{kind} is let out", location, leaked_values)

    def check_delivered_copy(self, rows, location="a copy that arrives"):
        """Check that a newly delivered copy complies with the current rules, whenever its version was written."""
        rules = self.outgoing
        self.check_no_leaks(rows, replace(rules, listed=False), location)
        self.expect(self.is_approved or not self.own.approval, "a version leaves unapproved", location, rows)
        for batch in {row["batch"] for row in rows}:
            self.expect(batch not in self.invalidated, "an invalidated version leaves", location, rows)
            # Any other withdrawal came after the batch was written, and is still within its grace period.
            excluded = self.overdue.union(self.withdrawn_before.get(batch, ()))
            withdrawn_notes = self.list_withdrawn_notes(rules) & {
                build_person_row(number)["note"] for number in excluded
            }
            self.expect(
                not withdrawn_notes & {row["note"] for row in rows},
                "a withdrawn person is let out",
                location,
                rows,
            )

    def check_rows_preserved(self, rows, source, rules, location):
        """Check that `rows` contains the rows of `source` with the same values, except those that a rule removes."""
        withdrawn_notes = self.list_withdrawn_notes(rules)
        expected = Counter((row["note"], row["code"]) for row in source if row["note"] not in withdrawn_notes)
        lost = expected - Counter((row.get("note"), row.get("code")) for row in rows)
        self.expect(not lost, "rows are lost or changed", location, f"{sorted(lost)} are not in {rows}")
        self.expect(len(rows) <= len(source), "rows are invented", location, rows)

    def check_pseudonyms_stable(self, rows, location, realm="production"):
        """Check that each person has one pseudonym per environment, and that a preview's differs from production's."""
        for row in rows:
            if PSEUDONYM.fullmatch(str(row.get("pid"))) and "note" in row:
                first = self.pseudonyms.setdefault((realm, row["note"]), row["pid"])
                self.expect(first == row["pid"], "a person has two pseudonyms", location, row)
                if realm != "production":
                    production_pseudonym = self.pseudonyms.get(("production", row["note"]))
                    self.expect(
                        production_pseudonym != row["pid"],
                        "a preview has production's pseudonyms",
                        location,
                        row,
                    )

    def check_record_matches_table(self, version, rows, new, file, location):
        """Check every claim in a version's materialization record against the stored table.

        `new` contains the rows that this version added.
        """
        filled = {column for row in rows for column, value in row.items() if value is not None}
        self.versions[version["actuation"]] = filled

        def check_claim(condition, what):
            self.expect(condition, f"a record is untrue about {what}", location, f"{version} of {rows}")

        check_claim(not filled & set(version.get("columns_withheld", ())), "withheld columns")
        if "columns_unnamed" in version and location in WITHOUT_ADDRESSES:
            check_claim("email" not in version["columns_withheld"], "a column that its step did not return")
        if version["columns"]:
            check_claim(filled <= set(version["columns"]), "columns")
            check_claim(version["rows"] in (len(rows), len(new)), "rows")
        codes = {obligation["code"] for obligation in version.get("obligations", ())}
        if "pseudonym" in codes:
            check_claim(all(PSEUDONYM.fullmatch(str(row["pid"])) for row in new), "pseudonyms")
        if "without_listed" in codes:
            check_claim(
                not self.list_withdrawn_notes(Rules(listed=True)) & {row.get("note") for row in new}, "a list"
            )
        if file:
            digest = hashlib.sha256(file.read_bytes()).digest()
            if version["salted"]:
                digest = hmac.digest(
                    read_sidecar_salt(file.with_name(f"{file.name}.comity").read_bytes()), digest, "sha256"
                )
            check_claim(digest.hex() == version["digest"], "the digest")

    def check_report_matches_tables(self, rows, location):
        """Check that an audit report lists each version only once, and describes its withheld columns correctly.

        A report row must not list a column as withheld if one of the row's versions has values in that column.
        """
        version_counts = Counter(version for row in rows for version in row["versions"])
        self.expect(
            set(version_counts.values()) <= {1}, "a report counts a version twice", location, version_counts
        )
        for row in rows:
            for version in row["versions"]:
                leaked_columns = self.versions.get(version, set()) & set(row["columns_withheld"])
                self.expect(not leaked_columns, "a report calls a released column withheld", location, row)
                if "personal" in row["classes_left"] and version in self.versions:
                    has_more = self.versions[version] - {"pid", "note", "code", "batch"}
                    is_unseen = "could not see" in row["text"]
                    # Pseudonymized data is still personal data.
                    has_pseudonyms = any(
                        obligation.startswith("pseudonym") for obligation in row["obligations"]
                    )
                    self.expect(
                        has_more or is_unseen or has_pseudonyms,
                        "a report says that a withheld class left",
                        location,
                        row,
                    )


def format_findings(findings):
    """Format the oracle's findings as text, each with the sequence of operations that led to it."""
    return "\n\n".join(
        "\n".join([f"{kind}: {location}", f"  {detail}", *(f"    {step}" for step in trail)])
        for (kind, location), (detail, trail) in sorted(findings.items())
    )
