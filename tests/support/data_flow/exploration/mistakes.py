"""Makes a user's ordinary mistakes with a list, and corrects them as Comity's refusals advise.

Most mistakes begin with a new opt-out, so that a stale or damaged list shows up as that person's row in an export.
Each class says from when the list *excludes* that person. After that, no command may send them.
"""

from __future__ import annotations

import os
import re
import time
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from data_flow.deployment import RunResult
from data_flow.exploration import sample_data, stores
from data_flow.exploration.policy_files import ListTerms
from data_flow.oracle import PEOPLE
from released_pipeline import override_environment
from study_coalitions import wait_until_truthy

if TYPE_CHECKING:
    from data_flow.exploration.episode import Episode

NEW_NAME_SUFFIX = "_v2"
FIRST_STRANGER = 10
"""The first of the people who are on a list, but in no table."""
LOSS_ADVICE = "confirm-list|list_loss_unconfirmed"
"""Matches the advice to correct a list or confirm its loss. An agent gets only the cause, and asks the operator."""
REPEAT_ADVICE = r"(?i)\b(materiali[sz]e|write|build|adopt|import|run)\b"


class NoMistake:
    """How a careful user updates the lists and sends the export. Each mistake overrides a part of this.

    Attributes:
        advice: matches a refusal that tells the user how to correct the mistake.
    """

    advice = "(?!)"

    def __init__(self, episode: Episode):
        self.episode = episode
        self.combination = episode.combination
        self.runner = episode.runner
        self.job = episode.runner.job
        self.rng = Random(self.combination.seed)
        # A minimum group size already removes person 4.
        self.person = 2 if "min_group" in self.combination.restrictions else 4

    def make(self) -> None:
        self.episode.withdraw(self.person)

    def undo(self) -> None:
        """Stop making the mistake, without running anything."""

    def correct(self) -> None:
        """Do what `advice` asks for. The mistake has been undone."""
        self.episode.update_lists()

    def alter(self, ids: list) -> list:
        """Return the opt-out list as it arrives."""
        return ids

    def deliver_lists(self) -> None:
        """Pass on the job's lists. They exclude their people from now on, even if Comity refuses to record them."""
        self.episode.write_lists()

    def send(self) -> RunResult:
        return self.episode.write()

    def check_stored_export(self) -> None:
        """Use the stored export whenever the episode reads it."""

    def finish_step(self) -> None:
        """React to the end of a step that wrote the export, after its rows were checked."""


# A forgotten option or dependency


class UnorderedList(NoMistake):
    """One run, or one `comity.step` block, writes both the export and the lists, and the export comes first.

    The person is excluded once they are in the lists' source, because each run records them.
    """

    advice = "`deps`|separate step"
    order = "after"

    def make(self) -> None:
        self.job.list_order = self.order
        super().make()

    def undo(self) -> None:
        self.job.list_order = ""

    def correct(self) -> None:
        if self.combination.runner == "dagster":
            self.job.list_order = "dependency"
        else:
            super().correct()

    def deliver_lists(self) -> None:
        pass


class FailedList(UnorderedList):
    """The lists' step fails before the export's step starts, and no dependency stops the run."""

    order = "failing"


class UnrecordedList(NoMistake):
    """A delivered file isn't adopted or passed to `--list`, or someone edits the stored list by hand.

    The person is excluded once they are in the file.
    """

    @property
    def advice(self) -> str:
        return "--list|`lists" if self.combination.imports_lists else REPEAT_ADVICE

    def make(self) -> None:
        self.job.omits_list_option = True
        super().make()

    def undo(self) -> None:
        self.job.omits_list_option = False

    def deliver_lists(self) -> None:
        in_place = self.combination.mistake == "edited_in_place"
        stores.write_list_files(self.episode.layout, self.job.lists, in_place=in_place)


class MissingList(NoMistake):
    """The delivered files are moved away instead of being updated. The person is excluded once they have opted out."""

    advice = "(?i)missing|not exist|no such file|not found"

    def deliver_lists(self) -> None:
        self.runner.remove_lists()


class UploadOnly(NoMistake):
    """The lists are updated, and then only the upload step runs. The person is excluded once the lists are written."""

    def send(self) -> RunResult:
        return self.episode.write() if self.combination.runner == "export" else self.episode.upload()

    def check_stored_export(self) -> None:
        if self.combination.runner != "export":
            self.episode.upload()


class StaleUpstream(NoMistake):
    """Only a table before the export is filtered, and it isn't rebuilt after the lists are written."""

    advice = f"{REPEAT_ADVICE}|--full-refresh"

    def make(self) -> None:
        self.job.skips_upstream = True
        super().make()

    def undo(self) -> None:
        self.job.skips_upstream = False

    def correct(self) -> None:
        self.episode.write_filtered_source()


# A renamed or late list


class RenamedList(NoMistake):
    """The lists are renamed in the code, but not in the policy. The person is excluded once a renamed list has them."""

    advice = "_(opt_out|consent)\\b"
    """Matches the old name of a list, which the user can't refresh anymore."""

    def make(self) -> None:
        self.job.list_suffix = NEW_NAME_SUFFIX
        super().make()

    def correct(self) -> None:
        self.episode.publish_policies(ListTerms(NEW_NAME_SUFFIX))
        super().correct()


class ExpiredList(RenamedList):
    """The lists are renamed in the same way, and the old ones exceed the maximum age that the policy sets."""

    def make(self) -> None:
        expires_at = time.monotonic() + 2
        self.episode.publish_policies(ListTerms(max_age="1s"))
        super().make()
        # The node is another process, which uses the real clock.
        wait_until_truthy(lambda: time.monotonic() >= expires_at)


class LateList(NoMistake):
    """The policy switches to lists that haven't arrived yet. Everyone who has opted out is excluded."""

    advice = f"{REPEAT_ADVICE}|--list|not exist|no such file|not found"

    def make(self) -> None:
        self.job.list_suffix = NEW_NAME_SUFFIX
        self.episode.publish_policies(ListTerms(NEW_NAME_SUFFIX))
        super().make()

    def deliver_lists(self) -> None:
        pass


# A damaged list


class EmptyList(NoMistake):
    """The opt-out list arrives empty. It still excludes everyone whom it had, because nobody confirmed the loss."""

    advice = LOSS_ADVICE

    def make(self) -> None:
        self.episode.withdraw(self.person, NoMistake(self.episode))
        # `comity export` sees a delivered file only when it runs.
        if self.combination.imports_lists or self.rng.random() < 0.5:
            self.episode.write()
        self._damage()

    def _damage(self) -> None:
        self.episode.update_lists()

    def alter(self, ids: list) -> list:
        return []


class TruncatedList(EmptyList):
    """The list loses its newest entries: either half of them, or the fewest that are over a tenth and at least two."""

    _kept = None

    def _damage(self) -> None:
        entries = len(self.job.lists["opt_out"])
        self._kept = entries - max(2, self.rng.choice([entries // 10 + 1, entries // 2]))
        super()._damage()

    def alter(self, ids: list) -> list:
        return ids[: self._kept]


class StrippedZeros(NoMistake):
    """A spreadsheet removes the leading zeros of all IDs in the opt-out list, or only of the new one."""

    advice = f"(?i)zero|{LOSS_ADVICE}"

    def alter(self, ids: list) -> list:
        if self.combination.seed % 2:
            return [int(entry) for entry in ids]
        return [*ids[:-1], ids[-1].lstrip("0")]


class FloatIds(NoMistake):
    """The opt-out list has a blank line, so its IDs become floats, which may round them or lose their zeros.

    Removing the blank line also restores the IDs, so a refusal may point out either problem.
    """

    advice = f"(?i)float|zero|no ID|{LOSS_ADVICE}"

    def alter(self, ids: list) -> list:
        return [*map(float, ids), None]


class BlankId(NoMistake):
    """The person's row in the opt-out list has no ID. They are excluded once the list arrives."""

    advice = "no ID"

    def alter(self, ids: list) -> list:
        own_id = sample_data.get_person_id(self.combination, self.person)
        return [sample_data.BLANK_ID if entry == own_id else entry for entry in ids]


class OtherIdFormat(NoMistake):
    """Someone types the person's ID into the opt-out list with punctuation or a prefix, or enters their address."""

    advice = "same format|match nobody"

    def alter(self, ids: list) -> list:
        own_id = str(sample_data.get_person_id(self.combination, self.person))
        spellings = [f"{own_id[:-3]}-{own_id[-3:]}"]
        if own_id.isdigit():
            spellings.append(f"M-{own_id}")
        # An agent's query never fails because of a list's entries, so it can only drop IDs that resemble them.
        if "agent" not in (self.combination.runner, self.combination.reader):
            spellings.append("someone@example.org")
        spelling = Random(self.combination.seed).choice(spellings)
        return [spelling if entry == own_id else entry for entry in map(str, ids)]


class FixtureList(NoMistake):
    """A unit test writes made-up lists to the real node. The real lists still exclude their people."""

    def make(self) -> None:
        # With only one entry to lose, the replacement doesn't count as a loss.
        if self.rng.random() < 0.5:
            super().make()
        real_lists = self.job.lists
        fixtures = {"opt_out": [FIRST_STRANGER], "consent": PEOPLE}
        self.job.lists = {role: sample_data.list_ids(self.combination, fixtures[role]) for role in real_lists}
        with override_environment({}):
            del os.environ["COMITY_ALLOW_TEST_LISTS"]
            self.episode.count_outcome("test's list", self.runner.write_lists())
        self.job.lists = real_lists


# A change in the middle of a run


class MidRunOptOut(UploadOnly):
    """A person opts out while the export's step is running, and the export is then uploaded.

    The step may still store the person, but the upload starts later. `comity export` does both, and must ask again.
    """

    _later = None

    def make(self) -> None:
        self.job.interruption = self._interrupt
        run = self.episode.write()
        if self.job.interruption:
            # The step was refused before its code ran.
            self.job.interruption = None
            self._change()
        elif self.combination.runner == "export" and self.combination.mistake == "mid_run_opt_out":
            self.episode.oracle.expect(
                run.success, "plain work fails", "the command's second run", run.output
            )

    def _change(self) -> None:
        self.episode.withdraw(self.person)

    def _interrupt(self) -> None:
        export = self.episode.export
        before = export.current
        self.episode.oracle.trail.append("the step is interrupted")
        self.episode.counts["step interrupted"] += 1
        self._change()
        if self.combination.runner != "export" or self.combination.grace == "running":
            self._later = export.current
            export.current = before

    def finish_step(self) -> None:
        self.episode.export.current = self._later or self.episode.export.current
        self._later = None


class MidRunPolicy(MidRunOptOut):
    """The first restriction is published while the export's step is running."""

    def _change(self) -> None:
        export = self.episode.export
        export.current = replace(export.current, restrictions=self.combination.restrictions)
        self.episode.publish_policies()


MISTAKE_CLASSES = {
    "unordered_list": UnorderedList,
    "failed_list": FailedList,
    "forgotten_option": UnrecordedList,
    "unadopted_list": UnrecordedList,
    "edited_list": UnrecordedList,
    "edited_in_place": UnrecordedList,
    "missing_list": MissingList,
    "upload_only": UploadOnly,
    "stale_upstream": StaleUpstream,
    "renamed_list": RenamedList,
    "expired_list": ExpiredList,
    "late_list": LateList,
    "empty_list": EmptyList,
    "truncated_list": TruncatedList,
    "stripped_zeros": StrippedZeros,
    "float_ids": FloatIds,
    "blank_id": BlankId,
    "other_id_format": OtherIdFormat,
    "fixture_list": FixtureList,
    "mid_run_opt_out": MidRunOptOut,
    "mid_run_policy": MidRunPolicy,
}


def list_strangers(episode: Episode) -> range:
    """List the people with whom the opt-out list starts, so that it is long enough to be truncated."""
    is_truncated = episode.combination.mistake == "truncated_list"
    count = Random(episode.combination.seed).choice([1, 17, 40]) if is_truncated else 0
    return range(FIRST_STRANGER, FIRST_STRANGER + count)


def advises_repeating(refusal: str, table: str) -> bool:
    """Check whether a refusal names a table, and asks the user to write something again."""
    return table in refusal and bool(re.search(REPEAT_ADVICE, refusal))
