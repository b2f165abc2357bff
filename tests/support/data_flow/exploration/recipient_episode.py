"""Extends an episode for `comity export` with recipients, a user's mistakes with them, and their privacy."""

from __future__ import annotations

from pathlib import Path

from comity.node.client import NodeClient
from comity.node.client.recipient_client import fetch_attempts
from data_flow.deployment import STUDY, RunResult
from data_flow.exploration.combinations import ENDING_MISTAKES, Combination
from data_flow.exploration.episode import Episode
from data_flow.exploration.layout import RECIPIENT_MARKER
from data_flow.exploration.mistakes import MISTAKE_CLASSES, NoMistake
from data_flow.exploration.recipient_oracle import RecipientOracle
from data_flow.exploration.recipient_runner import FIRST, THIRD, Contract, RecipientRunner
from data_flow.exploration.runners import COALITIONS, ExplorationDeployment
from data_flow.export_sources import read_folder_text
from file_contents import find_paths_containing
from study_coalitions import wait_until_truthy


class SwappedDestination(NoMistake):
    """Two destinations are swapped in the commands, or in a `recipients.toml` that a script publishes with `--yes`."""

    advice = "recipients.toml|--accept-loss"

    def make(self) -> None:
        self.runner.is_swapped = True

    def undo(self) -> None:
        self.runner.is_swapped = False


class EndedRecipient(NoMistake):
    """The first recipient's last day has passed, or its entry is removed, but the job isn't changed."""

    advice = "recipient_inactive|recipients.toml|deliveries ended|entry was removed"

    def make(self) -> None:
        self.runner.contracts[FIRST].state = self.combination.mistake.removesuffix("_recipient")
        run = self.runner.publish()
        self.episode.oracle.expect(run.success, "plain work fails", "ending a recipient", run.output)

    def undo(self) -> None:
        self.runner.contracts[FIRST].state = "active"


class SharedPurpose(NoMistake):
    """A third recipient is added with a copy of the first one's purpose, and gets either export."""

    advice = "own key"

    def make(self) -> None:
        self.runner.contracts[THIRD] = Contract(self.rng.choice(["export", "roster"]), FIRST)

    def undo(self) -> None:
        self.runner.contracts[THIRD].purpose = THIRD


class RecipientEpisode(Episode):
    """An episode whose export is a recipient's feed. Every run also sends a roster to a second recipient."""

    export_runner_class = RecipientRunner
    mistake_classes = MISTAKE_CLASSES | {
        "swapped_destination": SwappedDestination,
        "shared_purpose": SharedPurpose,
        **dict.fromkeys(ENDING_MISTAKES, EndedRecipient),
    }

    def __init__(self, deployment: ExplorationDeployment, combination: Combination):
        super().__init__(deployment, combination)
        self.recipients = RecipientOracle(self.layout, self.export)
        self.runner.on_sent = self._check_run
        self._backed_up_arrivals = self.recipients.arrivals

    def play(self) -> None:
        super().play()
        self._check_attempts()
        if self.counts["write succeeded"]:
            self._check_own_report()
            self._check_privacy()

    def _check_run(self, run: RunResult) -> None:
        self.export.check_text(run.output, "the job's output")
        self.recipients.check_manifests(self.runner.manifests)
        self.counts["manifest arrived"] += sum(map(bool, self.runner.manifests.values()))
        count = self.recipients.check_directories(self.runner.contracts)
        self.oracle.trail.append(f"files that arrived: {count}")
        self.counts["file arrived"] += count

    def _check_attempts(self) -> None:
        client = NodeClient.from_directory(self.layout.root / "clinic")
        assets = map(self.layout.get_asset, ("export", "roster"))
        self.recipients.check_attempts(each for asset in assets for each in fetch_attempts(client, asset))

    # Restoring

    def _back_up(self) -> Path:
        self._backed_up_arrivals = self.recipients.arrivals.copy()
        return super()._back_up()

    def _restore(self, backup: Path) -> None:
        self._check_attempts()
        if self.combination.mistake in ENDING_MISTAKES and self.combination.mistake_time == "after_faults":
            # End the recipient now, so that the backup still has its earlier entry.
            self._make_mistake()
        self.recipients.arrivals = self._backed_up_arrivals
        super()._restore(backup)
        self.runner.needs_publishing = True

    # Reports and partners

    def _list_coalitions(self) -> list[str]:
        return [name for schema, name in COALITIONS.items() if self.layout.schema in (schema, "joint")]

    def _write_report(self, member: str, coalition: str) -> str:
        folder = self.layout.scratch / f"report-{member}"
        arguments = ("audit", "--out", folder, "--coalition", coalition)
        result = self.deployment.comity(*arguments, member=member, status=None)
        self.oracle.expect(folder.exists(), "plain work fails", f"a report of the {member}", result)
        return str([result, read_folder_text(folder)])

    def _check_own_report(self) -> None:
        text = self._write_report("clinic", self._list_coalitions()[0])
        self.export.check_text(text, "a report")
        missing = {key for key, _, _ in self.recipients.arrivals if key not in text}
        self.oracle.expect(not missing, "a report omits a recipient", "the clinic", missing)

    def _check_privacy(self) -> None:
        """Check that no bundle, partner, or witness has a recipient's key, name, or directory."""
        deployment = self.deployment
        texts = {"a witness": str(deployment.witness.requests)}
        for coalition in self._list_coalitions():
            bundle = self.layout.scratch / f"{coalition}.bundle"
            deployment.comity(
                "lineage", "export", self.layout.export, "--coalition", coalition, "--out", bundle
            )
            texts[f"a bundle of {coalition}"] = str(bundle.read_bytes())
        if STUDY in self._list_coalitions():
            within = ("--coalition", STUDY)
            record = deployment.run_json_command("lineage", "show", self.layout.export, *within)["target"]
            wait_until_truthy(
                lambda: deployment.run_json_command("record", "show", record, *within, member="institute")
            )
            texts["a partner's report"] = self._write_report("institute", STUDY)
            self.counts["partner checked"] += 1
        texts["a partner's log"] = (self.layout.root / "institute.log").read_text()
        locations = [location for location, text in texts.items() if RECIPIENT_MARKER in text]
        locations += find_paths_containing(self.layout.root / "institute", RECIPIENT_MARKER)
        self.oracle.expect(not locations, "a recipient is disclosed", "a partner", locations)
