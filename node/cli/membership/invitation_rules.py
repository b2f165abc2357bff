"""The first rules of `comity coalition invite --name`: proposes or reads them, checks them, and keeps their files."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from comity.attestation.bundles.engine_ids import engine_id
from comity.node.cli.membership import invitation_steps as steps
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import warn
from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER
from comity.node.coalition import founding as drafts
from comity.node.coalition.fault_tolerance import absence_tolerated
from comity.node.coalition.governance_files import PolicySource, read_policies, read_taxonomy, warnings_of
from comity.node.coalition.initial_policy import TAXONOMY_FILE, shared_files, write_missing
from comity.node.coalition.policy_editions import require_readable
from comity.node.coalition.table_terms import table_doubts, terms_in_words
from comity.protocol.bodies.governance import Taxonomy
from comity.protocol.errors import ConfigError
from comity.protocol.writing.identifiers import Code as Word
from comity.protocol.writing.identifiers import ShortText, has_form
from comity.protocol.writing.spelling import whole_pattern


@dataclass(frozen=True, slots=True)
class Founding:
    """The name and the rules of a new coalition."""

    name: str
    taxonomy: Taxonomy
    policies: Sequence[PolicySource]
    files: dict[str, str]
    """The texts of the rules, if Comity has proposed them."""

    @classmethod
    def of(
        cls,
        name: str,
        assets: list[str],
        purpose: str,
        policies: list[Path],
        taxonomy: Path | None,
        tables: str = "",
    ) -> Founding:
        """Read and check the rules, so that a mistake in them costs no code. `tables` is TOML for proposed rules.

        Raises:
            ConfigError: a value or a file is wrong.
        """
        if not has_form(name, ShortText):
            raise ConfigError("--name: this is not a short text")
        if not has_form(purpose, Word):
            raise ConfigError("--purpose: write lower-case letters, digits and underscores")
        patterns = dict.fromkeys(whole_pattern(asset, member="*") for asset in assets)
        files = shared_files(patterns, purpose)
        if tables and not patterns:
            files = {TAXONOMY_FILE: files[TAXONOMY_FILE], POLICY_FILE: f'[[purposes]]\nname = "{purpose}"\n'}
        files[POLICY_FILE] += tables
        with TemporaryDirectory() as temporary:
            folder = Path(temporary)
            write_missing(folder, files)
            classes = read_taxonomy(taxonomy or folder / TAXONOMY_FILE)
            sources = read_policies(policies or [folder / POLICY_FILE])
        names = [entry.name for entry in classes.classes]
        for doubt in (doubt for source in sources for doubt in table_doubts(source.policy, (), (), names)):
            raise ConfigError(f"nobody could approve an answer, because {doubt.message}; {doubt.hint}")
        drafts.digests_of(sources)
        require_readable(sources, [engine_id()])
        warnings = warnings_of(sources, classes, None) if policies else []
        warn([f"{note['file']}:{note['line']}: {note['message']}" for note in warnings], strict=False)
        if taxonomy is not None:
            del files[TAXONOMY_FILE]
        return cls(name, classes, sources, {} if policies else files)

    def say_terms(self, at: SigningOptions, members: int, guesses: list[str]) -> None:
        """Print the terms of all tables, before anybody gets a code."""
        tables = [terms for source in self.policies for terms in source.policy.tables]
        for terms in tables:
            lines = (f"  {line}" for line in terms_in_words(terms))
            steps.tell(at, f"Table {terms.name}, for pooled queries:", *lines)
        if tables:
            steps.tell(at, *guesses, absence_tolerated(members))
        warn(guesses if at.as_json else [], strict=False)

    def keep_files(self) -> Path | None:
        """Write proposed rules into the current project, where `comity policy publish --coalition` reads them."""
        folder = Path(RULES_FOLDER, self.name)
        if not (self.files and re.fullmatch(r"\w[\w .-]*", self.name)):
            return None
        # An asker needs no project, and has no other copy of the terms to edit.
        has_place = folder.with_name(POLICY_FILE).is_file() or self.policies[0].policy.tables
        if folder.exists() or not has_place:
            return None
        # The coalition is founded, whether the project can be written or not.
        with suppress(ConfigError):
            write_missing(folder, self.files)
            return folder / POLICY_FILE
        return None
