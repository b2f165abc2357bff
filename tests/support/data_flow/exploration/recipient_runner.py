"""Publishes an episode's recipients, and sends their feeds with `--all`, `--recipient`, or `--to`."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from data_flow.deployment import RunResult
from data_flow.exploration import recipient_packaging
from data_flow.exploration.export_runner import ExportRunner
from data_flow.exploration.layout import PURPOSES, Layout
from data_flow.exploration.runners import COALITIONS, ExplorationDeployment

FIRST, SECOND, THIRD = PURPOSES


@dataclass
class Contract:
    """What the organization has agreed to send to one recipient.

    Attributes:
        export: the role of the recipient's export, which is `export` or `roster`.
        purpose: the role whose purpose the recipient's entry has.
        state: `active`, `ended` if its last day has passed, or `removed` if it has no entry anymore.
    """

    export: str
    purpose: str
    state: str = "active"


class RecipientRunner(ExportRunner):
    """Sends the export to one recipient, and a roster to another. `recipients.toml` is published whenever it changes.

    Attributes:
        contracts: each recipient's contract, by its role.
        is_swapped: whether the first two recipients' destinations are swapped, in the commands or in the file.
        needs_publishing: whether the file is published before the next run, even if it hasn't changed.
        on_sent: what is called after each run, whatever its exit status.
        is_packaged: whether the entries have a ZIP file, a manifest, and a layout, as they do with `--recipient`.
        manifests: the manifest that each recipient got in the last run, or an empty string, by its role.
    """

    def __init__(self, deployment: ExplorationDeployment, layout: Layout):
        super().__init__(deployment, layout)
        self.contracts = {FIRST: Contract("export", FIRST), SECOND: Contract("roster", SECOND)}
        self.is_swapped = False
        self.needs_publishing = False
        self.on_sent: Callable[[RunResult], None] = lambda _: None
        self.is_packaged = layout.combination.feeds == "recipient"
        self.manifests: dict[str, str] = {}
        self._published = ""
        for role in PURPOSES:
            layout.get_recipient_file(role).parent.mkdir()

    def _send(self) -> RunResult:
        """Send all feeds. The result is the first recipient's, unless only a mistake's other effect has failed."""
        for role in PURPOSES:
            self.layout.get_recipient_file(role).unlink(missing_ok=True)
        is_source_missing = bool(self.job.failures)
        self.job.failures = 0
        source = self._prepare_fixed_source()
        publishing = self.publish(source)
        file = source[1]
        if is_source_missing:
            file.rename(file.with_suffix(".away"))
        runs = self._send_each(source) if self.layout.combination.feeds == "to" else self._send_feeds()
        if is_source_missing:
            file.with_suffix(".away").rename(file)
        for role in PURPOSES:
            self.manifests[role] = recipient_packaging.unpack_delivery(
                self.layout.get_recipient_file(role).parent
            )
        self.on_sent(RunResult(True, "".join(run.output for run in (publishing, *runs.values()))))
        required = [runs[FIRST], publishing, runs.get(THIRD, runs[FIRST])]
        return next((run for run in required if not run.success), runs[FIRST])

    def _prepare_fixed_source(self) -> list:
        """Return the options for a source whose location is the same for each batch, because entries contain it."""
        source = self._prepare_source()
        if source[1].parent == self.layout.scratch:
            source[1] = source[1].rename(source[1].with_stem("source"))
        return source

    def _get_destination(self, role: str) -> Path:
        swaps = {FIRST: SECOND, SECOND: FIRST} if self.is_swapped else {}
        return self.layout.get_recipient_file(swaps.get(role, role))

    def _send_each(self, source: list) -> dict[str, RunResult]:
        return {
            role: self._send_file(self.layout.get_asset(contract.export), source, self._get_destination(role))
            for role, contract in self.contracts.items()
        }

    def _send_feeds(self) -> dict[str, RunResult]:
        keys = {role: self.layout.get_recipient(role) for role in self.contracts}
        options = ["--all"]
        if self.layout.combination.feeds == "recipient":
            options = [f"--recipient={key}" for key in keys.values()]
        result = self.deployment.comity("export", *options, "--wait", 3, "--json", status=None)
        feeds = {feed["recipient"]: feed for feed in json.loads(result.output or "{}").get("feeds", ())}
        runs = {}
        for role, key in keys.items():
            # If the job couldn't start, it has only one error.
            feed = feeds.get(key, {"status": "failed", "output": result.output})
            runs[role] = RunResult(feed["status"] == "delivered", json.dumps(feed) + result.errors)
        return runs

    # Publishing

    def publish(self, source: list | None = None) -> RunResult:
        """Publish `recipients.toml` if necessary. Nobody reviews a swapped file, so its losses aren't accepted."""
        source = source or self._prepare_fixed_source()
        roles = [role for role, contract in self.contracts.items() if contract.state != "removed"]
        text = "".join(self._format_entry(role, source) for role in roles)
        if text == self._published and not self.needs_publishing:
            return RunResult(True, "")
        coalition = COALITIONS["study" if self.layout.schema == "study" else "home"]
        folder = self.deployment.policy_folders[coalition]
        (folder / "recipients.toml").write_text(text)
        options = ["--yes"] if self._is_file_swapped else ["--yes", "--accept-loss"]
        arguments = [
            "policy",
            "publish",
            "--policy",
            folder / "policy.toml",
            "--coalition",
            coalition,
            *options,
        ]
        result = self.deployment.comity(*arguments, status=None)
        if not result.status:
            self._published = text
            self.needs_publishing = False
        return RunResult(not result.status, result.output + result.errors)

    @property
    def _is_file_swapped(self) -> bool:
        return self.is_swapped and self.layout.combination.feeds != "to"

    def _format_entry(self, role: str, source: list) -> str:
        layout = self.layout
        contract = self.contracts[role]
        key = layout.get_recipient(role)
        file = self._get_destination(role) if self._is_file_swapped else layout.get_recipient_file(role)
        lines = [f"[{key}]", f'name = "The {key} company"', f'to = "{file.parent}"']
        lines.append(f'purpose = "{layout.get_purpose(contract.purpose)}"')
        if contract.state == "ended":
            lines.append("until = 2020-12-31")
        if self.is_packaged:
            lines += recipient_packaging.ENTRY_LINES
        lines += [
            f"[[{key}.files]]",
            f'export = "{layout.get_asset(contract.export)}"',
            f'name = "{file.name}"',
        ]
        if self.is_packaged and file.suffix == ".csv":
            lines.append(recipient_packaging.LAYOUT_LINE)
        for option, value in zip(source[::2], source[1::2], strict=True):
            lines.append(f'{option.removeprefix("--")} = "{value}"')
        for name, path in self._list_imports().items():
            lines.append(f'lists."{name}" = {{ file = "{path}", id = "pid" }}')
        return "\n".join(lines) + "\n"
