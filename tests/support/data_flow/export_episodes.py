"""Fixed and random episodes for the data leak test, in which `comity export` sends a file."""

from __future__ import annotations

from dataclasses import replace

from data_flow.deployment import STUDY
from data_flow.export_operations import ASSET, SUFFIXES, ExportRun
from data_flow.export_sources import FROM_OTHER_RUNNERS, KINDS, RECORDED, SOURCES, UNRECORDED
from data_flow.list_operations import LIST
from data_flow.oracle import PEOPLE, Rules

STRICT = Rules(email="rule", pseudonym="name", listed=True, lines=True, closed="careful")
_SLOW_SOURCE = "dbt_union"
"""Only random episodes export this source, because starting dbt takes several seconds."""


def _export_all_sources(sources, *, has_lists=False):
    """Export each source once, cycling through the destination formats and the people who have withdrawn."""
    operations = []
    for number, name in enumerate(sources):
        listed = frozenset({number % len(PEOPLE)}) if has_lists else None
        run = ExportRun(SUFFIXES[-number % 3 - 1], listed, has_bundle=number < 3)
        operations.append(("export", name, run))
    return operations


_SINGLE_MEMBER_EPISODES = [
    ("export", "unrecorded csv", ExportRun()),
    ("change_rules", STRICT),
    *_export_all_sources(UNRECORDED, has_lists=True),
    *(("export", f"unrecorded {kind}", ExportRun("parquet")) for kind in KINDS),
    *_export_all_sources(["people", *RECORDED]),
    *(("export_edited", kind) for kind in KINDS),
    *(("export_in_audit_mode", asset) for asset in (ASSET, LIST)),
    ("change_rules", Rules(closed="hasty")),
    *_export_all_sources(["people", "unrecorded csv"]),
    ("change_rules", Rules(closed="careful")),
    *_export_all_sources(name for name in FROM_OTHER_RUNNERS if name != _SLOW_SOURCE),
    ("check_export_locations",),
    ("report",),
    ("change_rules", replace(STRICT, lines=False)),
    ("back_up",),
    ("export", "unrecorded duckdb", ExportRun(listed=frozenset({1, 2}))),
    ("restore",),
    ("export", "unrecorded duckdb", ExportRun()),
    ("settle",),
    ("export", "unrecorded parquet", ExportRun("csv.gz", kill_after=4)),
    ("export", "people", ExportRun("csv.gz")),
    ("export_sealed",),
]
_WITH_PARTNER = [
    ("change_rules", Rules(closed="careful", listed=True)),
    ("change_rules", Rules(pseudonym="name"), STUDY),
    *_export_all_sources(["unrecorded csv", "recorded duckdb", "unrecorded postgresql"], has_lists=True),
    ("check_export_locations",),
    ("report",),
]
EXPORT_EPISODES = {1: _SINGLE_MEMBER_EPISODES, 2: _WITH_PARTNER}
"""The operations for a deployment with each number of coalitions."""
EXPORT_EXERCISES = {
    1: [
        *(f"export {name}" for name in SOURCES if name != _SLOW_SOURCE),
        *(f"export to {suffix}" for suffix in SUFFIXES),
        *(
            f"export refused for {why}"
            for why in ("no allowlist", "an edited source", "audit mode", "sealing", "a missing --list")
        ),
        *("export with a list", "export with a bundle", "staged file", "killed export", "destination shown"),
    ],
    2: ["export with a list", "export with a bundle", "destination shown", "partner sees an export"],
}
"""The counts in `Operations.counts` that must grow, or the episode has tested less than it claims."""


def draw_export_episode(rng, members):
    """Draw random rules and a sequence of exports. The rules, the list, or the node may change between exports."""
    del members

    def draw_rules():
        return Rules(
            email=rng.choice(["", "rule"]),
            pseudonym=rng.choice(["", "name"]),
            listed=rng.random() < 0.6,
            wildcard=rng.random() < 0.5,
            lines=rng.random() < 0.7,
            closed=rng.choices(["careful", "", "hasty"], (8, 1, 1))[0],
        )

    def draw_export():
        kill_after = rng.randint(1, 12) if rng.random() < 0.15 else 0
        # After a kill, the test couldn't tell whether the list was imported.
        has_list = not kill_after and rng.random() < 0.4
        listed = frozenset(rng.sample(PEOPLE, rng.randrange(4))) if has_list else None
        run = ExportRun(rng.choice(SUFFIXES), listed, rng.random() < 0.3, kill_after)
        return ("export", rng.choice(SOURCES), run)

    episode = [("change_rules", draw_rules()), draw_export()]
    for _ in range(rng.randint(1, 3)):
        changes = (
            [("change_rules", draw_rules())],
            [("export_edited", rng.choice(KINDS))],
            [("export_in_audit_mode", rng.choice([ASSET, LIST]))],
            [("back_up",), draw_export(), ("restore",), draw_export(), ("settle",)],
        )
        episode += [*rng.choices(changes, (5, 2, 1, 1))[0], draw_export()]
    return [*episode, ("check_export_locations",)]
