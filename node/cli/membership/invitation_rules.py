"""Prepares a new coalition's initial rules for `comity coalition invite --name`.

The rules are either generated or read from files, and are then validated and saved.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from comity.attestation.bundles.engine_ids import NEWEST_EDITION, compute_engine_id
from comity.node.cli.membership import invitation_steps as steps
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import join_messages, print_warnings
from comity.node.client.export_schemas import REVIEW_COMMAND
from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER
from comity.node.coalition import epoch_signing as drafts
from comity.node.coalition.fault_tolerance import describe_pooling_availability
from comity.node.coalition.governance_files import PolicySource, lint_policies, read_policies, read_taxonomy
from comity.node.coalition.initial_policy import (
    RULES_FILE,
    TAXONOMY_FILE,
    generate_shared_policy_files,
    write_missing_policy_files,
)
from comity.node.coalition.policy_editions import require_supported_policies
from comity.node.coalition.rule_parameters import require_known_policy_parameters
from comity.node.coalition.shared_policy_file import is_safe_folder_name
from comity.node.coalition.table_terms import describe_table_terms, lint_pooled_tables
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.bodies.governance import Taxonomy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import Code as Word
from comity.protocol.serialization.identifiers import ShortText, matches_type
from comity.protocol.serialization.name_escaping import qualify_asset_pattern


@dataclass(frozen=True, slots=True)
class NewCoalitionSpec:
    """The name, taxonomy, and policies of a coalition that is about to be created."""

    name: str
    taxonomy: Taxonomy
    policies: Sequence[PolicySource]
    files: dict[str, str]
    """The contents of the policy files by file name, if Comity generated them."""
    edition: Edition = NEWEST_EDITION

    @classmethod
    def from_options(
        cls,
        name: str,
        assets: list[str],
        purpose: str,
        policies: list[Path],
        taxonomy: Path | None,
        tables: str = "",
        *,
        is_closed: bool = False,
        keep: Sequence[str] = (),
        keep_personal: Sequence[str] = (),
    ) -> NewCoalitionSpec:
        """Generate or read the rules and validate them, so that a mistake doesn't waste an invitation code.

        `tables` is TOML text that is appended to the generated policy.

        Raises:
            `ConfigError`: if an option or a file is invalid.
        """
        if not matches_type(name, ShortText):
            raise ConfigError(
                "Invalid value for --name. Use at most 255 characters and no control characters."
            )
        if not matches_type(purpose, Word):
            raise ConfigError(
                "Invalid value for --purpose. Use only lowercase letters, digits, and underscores."
            )
        patterns = dict.fromkeys(qualify_asset_pattern(asset, member="*") for asset in assets)
        files = generate_shared_policy_files(
            name, patterns, purpose, is_closed=is_closed, keep=keep, keep_personal=keep_personal
        )
        if tables and not patterns:
            files = {TAXONOMY_FILE: files[TAXONOMY_FILE], POLICY_FILE: f'[[purposes]]\nname = "{purpose}"\n'}
        files[POLICY_FILE] += tables
        with TemporaryDirectory() as temporary:
            folder = Path(temporary)
            write_missing_policy_files(folder, files)
            classes = read_taxonomy(taxonomy or folder / TAXONOMY_FILE)
            sources = read_policies(policies or [folder / POLICY_FILE])
        names = [entry.name for entry in classes.classes]
        table_warnings = (
            table_warning
            for source in sources
            for table_warning in lint_pooled_tables(source.policy, (), (), names)
        )
        if (table_warning := next(table_warnings, None)) is not None:
            raise ConfigError(
                "No one would be able to approve a site's response:"
                f" {join_messages([table_warning.message, table_warning.hint])}"
            )
        drafts.compute_policy_digests(sources)
        require_supported_policies(sources, [compute_engine_id()])
        require_known_policy_parameters(sources, {})
        warnings = lint_policies(sources, classes, None) if policies else []
        print_warnings(
            [f"{warning['file']}:{warning['line']}: {warning['message']}" for warning in warnings],
            strict=False,
        )
        if taxonomy is not None:
            del files[TAXONOMY_FILE]
        return cls(name, classes, sources, {} if policies else files)

    def print_table_definitions(self, at: SigningOptions, members: int, guesses: list[str]) -> None:
        """Print the definitions of all tables for pooled queries, before any invitation code is issued."""
        tables = [terms for source in self.policies for terms in source.policy.tables]
        for terms in tables:
            lines = (f"  {line}" for line in describe_table_terms(terms))
            steps.print_unless_json(at, f"Table {terms.name} (for pooled queries):", *lines)
        if tables:
            steps.print_unless_json(at, *guesses, describe_pooling_availability(members))
        print_warnings(guesses if at.as_json else [], strict=False)

    def adapt_to_invitees(self, at: SigningOptions, editions: Mapping[str, int]) -> NewCoalitionSpec:
        """Return the same rules under the newest edition that every founder supports, and print the export mode.

        `editions` maps each invitee to the newest edition (version) of the evaluation rules that its node supports.

        Raises:
            `ConfigError`: if an invitee doesn't support closed exports, or can't evaluate the rules.
        """
        edition = Edition(min(NEWEST_EDITION, *editions.values()))
        outdated = ", ".join(member for member, newest in editions.items() if newest == edition)
        refusal = f"The coalition was not created, because the older version of Comity used by {outdated}"
        remedy = "Ask them to upgrade, and then invite them again."
        if edition < Edition.SIXTH:
            raise ConfigError(f"{refusal} does not support closed exports. {remedy}")
        if edition < NEWEST_EDITION:
            try:
                require_supported_policies(self.policies, [compute_engine_id(edition)])
            except ConfigError as exc:
                raise ConfigError(f"{refusal} does not support a setting in the policy. {remedy}") from exc
            warning = (
                f"The coalition will use edition {edition} of the evaluation rules, because of the older version"
                f" of Comity used by {outdated}. `comity node doctor` lists the protections that this edition lacks."
                " After they upgrade, run `comity coalition upgrade`."
            )
            print_warnings([warning], strict=False)
        chosen = replace(self, edition=edition)
        chosen._print_export_mode(at)  # noqa: SLF001  a copy of self
        return chosen

    def _print_export_mode(self, at: SigningOptions) -> None:
        review = f"{REVIEW_COMMAND} --coalition {quote_for_shell(self.name)}"
        closed = sorted({name for source in self.policies for name in source.policy.closed})
        has_allowlist = any(
            rule.export is not None for source in self.policies for rule in source.policy.assets
        )
        if closed:
            steps.print_unless_json(
                at,
                f"Exports are closed: assets with the class {' or '.join(closed)} store only allowlisted"
                " columns.",
                f"To allowlist {'more columns' if has_allowlist else 'columns'}, the member that writes the"
                f" asset must run it once and then run: {review}",
            )
        elif RULES_FILE in self.files:
            steps.print_unless_json(
                at,
                "Exports are open: columns whose names suggest PII are dropped, and all other columns are"
                " exported.",
            )

    def save_generated_files(self, at: SigningOptions) -> None:
        """Save the generated policy files in the current project, for `comity policy publish --coalition`."""
        folder = Path(RULES_FOLDER, self.name)
        if not (self.files and is_safe_folder_name(self.name)):
            return
        # A requester of pooled queries may not have a project, and has no other copy of the table definitions to edit.
        should_save = folder.with_name(POLICY_FILE).is_file() or self.policies[0].policy.tables
        if folder.exists() or not should_save:
            return
        # The coalition already exists at this point, so a failure to write to the project isn't fatal.
        with suppress(ConfigError):
            write_missing_policy_files(folder, self.files)
            publish = f"comity policy publish --coalition {quote_for_shell(self.name)}"
            steps.print_unless_json(
                at, f"To change the coalition's rules, edit {folder / POLICY_FILE} and run: {publish}"
            )
