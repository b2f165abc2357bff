"""Runs generated episodes on shared deployments, and reports their findings and coverage."""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack

from dagster_databases import close_databases
from data_flow.exploration.combinations import (
    DBT_RUNNERS,
    DIMENSIONS,
    EPISODES_PER_DEPLOYMENT,
    MISTAKES,
    PROJECT_MISTAKES,
    Combination,
    draw_combination,
    format_values,
    iter_pairs,
)
from data_flow.exploration.dbt_episode import DbtEpisode
from data_flow.exploration.episode import Episode
from data_flow.exploration.project_episode import ProjectEpisode
from data_flow.exploration.recipient_episode import RecipientEpisode
from data_flow.exploration.runners import ExplorationDeployment
from in_process_nodes import create_short_temp_dir

REPLAY_COMMAND = "scripts/test tests/test_data_leak_exploration.py -k explore -n0 -s"


class Explorer:
    """Runs episodes, and continues after a failure.

    Attributes:
        played: each episode's combination, and how many of its operations succeeded or were refused.
        failures: a report for each episode that had findings.
    """

    def __init__(self):
        self.played = list[tuple[Combination, Counter]]()
        self.failures = list[str]()
        self._stack = ExitStack()
        self._deployment = None
        self._deployed = list[Combination]()

    def close(self) -> None:
        self._stack.close()
        self._deployment = None
        self._deployed = []
        close_databases()

    def play(self, seed: int, pinned_values: Mapping[str, str]) -> Episode | ProjectEpisode:
        combination = draw_combination(seed, pinned_values)
        if combination.mistake in PROJECT_MISTAKES:
            episode = ProjectEpisode(combination)
        elif combination.feeds != "none":
            episode = RecipientEpisode(self._prepare_deployment(combination), combination)
        else:
            episode_class = DbtEpisode if combination.runner in DBT_RUNNERS else Episode
            episode = episode_class(self._prepare_deployment(combination), combination)
        self._deployed.append(combination)
        try:
            episode.play()
        except Exception:  # noqa: BLE001  reported as a finding
            episode.oracle.expect(False, "an operation raises", "the episode", traceback.format_exc()[-1500:])
        self.played.append((combination, episode.counts))
        if episode.oracle.findings:
            self.failures.append(self._format_failure(episode, pinned_values))
            # The episode may have left a node stopped or misconfigured.
            self.close()
        return episode

    def _prepare_deployment(self, combination: Combination) -> ExplorationDeployment:
        is_full = len(self._deployed) >= EPISODES_PER_DEPLOYMENT
        if is_full or any(_needs_other_nodes(combination, earlier) for earlier in self._deployed):
            self.close()
        if self._deployment is None:
            directory = self._stack.enter_context(create_short_temp_dir())
            self._deployment = ExplorationDeployment(directory, combination.share_check)
            self._stack.callback(self._deployment.close)
            self._deployment.set_up()
        return self._deployment

    def _format_failure(self, episode: Episode | ProjectEpisode, pinned_values: Mapping[str, str]) -> str:
        seed = episode.combination.seed
        lines = [f"Episode {seed} failed: {format_values(episode.combination.values)}"]
        for (kind, location), (detail, trail) in episode.oracle.findings.items():
            lines.append(f"  After operation {len(trail)}, {kind} ({location}): {detail}")
        lines += [f"    {number}. {step}" for number, step in enumerate(episode.oracle.trail, 1)]
        only_setting = f" COMITY_ONLY={format_values(pinned_values)}" if pinned_values else ""
        lines.append(f"  To replay it: COMITY_EPISODES={seed}{only_setting} {REPLAY_COMMAND}")
        first = self._deployed[0].seed
        if [deployed_combination.seed for deployed_combination in self._deployed] == list(
            range(first, seed + 1)
        ) and first != seed:
            lines.append(
                f"  To include the earlier episodes on its nodes, use COMITY_EPISODES={first}-{seed}."
            )
        return "\n".join(lines)

    def list_writers(self) -> list[Combination]:
        return [combination for combination, counts in self.played if counts["write succeeded"]]

    def format_summary(self) -> str:
        """Describe what the episodes covered. An episode in which every write was refused proves little."""
        writers = self.list_writers()
        totals = sum((counts for _, counts in self.played), Counter())
        lines = ["Episodes that wrote / all episodes, for each value:"]
        for name, values in DIMENSIONS.items():
            drawn_counts = Counter(combination.values[name] for combination, _ in self.played)
            write_counts = Counter(combination.values[name] for combination in writers)
            entries = [
                f"{value} {write_counts[value]}/{drawn_counts[value]}" for value in dict.fromkeys(values)
            ]
            lines.append(f"  {name}: {', '.join(entries)}")
        lines += self._format_mistakes()
        # Exclusions also rule out pairs indirectly, so a large sample is the simplest way to count the rest.
        possible_pairs = _collect_pairs([draw_combination(seed, {}) for seed in range(3_000)])
        covered = _collect_pairs([combination for combination, _ in self.played])
        lines.append(
            f"Pairs of values: {len(covered)} of about {len(possible_pairs | covered)} were drawn,"
            f" {len(_collect_pairs(writers))} in episodes that wrote."
        )
        lines.append(f"Operations: {', '.join(f'{name} {count}' for name, count in sorted(totals.items()))}")
        lines.append(
            f"{len(self.played)} episodes: {len(writers)} wrote, and {len(self.played) - len(writers)} were refused."
            f" {len(self.failures)} failed."
        )
        return "\n".join(lines)

    def _format_mistakes(self) -> list[str]:
        """Count the episodes of each mistake. It is made only if the export could be written without it."""
        lines = ["Episodes with each mistake:"]
        for name in MISTAKES:
            episodes = [counts for combination, counts in self.played if combination.mistake == name]
            totals = sum(episodes, Counter())
            outcomes = [
                f"{totals[f'mistake {word}']} {word}" for word in ("made", "stopped", "harmless", "resolved")
            ]
            lines.append(f"  {name}: {len(episodes)} drawn, {', '.join(outcomes)}")
        return lines


def _needs_other_nodes(combination: Combination, earlier: Combination) -> bool:
    if combination.share_check != earlier.share_check:
        return True
    # The node withholds a share that looks like a renamed copy of one that its own policy has protected.
    are_shared = combination.delivery == earlier.delivery == "share"
    return are_shared and (earlier.governed_by, combination.governed_by) == ("joint", "study")


def _collect_pairs(combinations: list[Combination]) -> set:
    pairs = set()
    for combination in combinations:
        pairs.update(iter_pairs(combination.values))
    return pairs
