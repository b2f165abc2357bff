"""Fixed and random episodes for the data leak test, in which a table, a list, or a view changes between two uses.

Each operation in an episode is a tuple of a method's name and its arguments.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from data_flow.export_episodes import draw_export_episode
from data_flow.oracle import PEOPLE, Rules
from data_flow.tables import EDITS, EXPORTED_TABLES, STORED_TABLES

SHAPES = ("plain", "plain", "contact", "notes")
"""What a step does with email addresses: nothing, copy them to a `contact` column, or append them to the notes."""
CLOSED = Rules(closed="careful", lines=True)


@dataclass(frozen=True)
class Episode:
    """A fixed episode. `exercises` lists the counts in `Operations.counts` that must grow, or it has tested nothing."""

    name: str
    operations: list
    exercises: tuple


_SINGLE_MEMBER_EPISODES = [
    Episode(
        "adoption scans for PII",
        [
            ("change_rules", CLOSED),
            ("prepare", "pickle"),
            ("edit", "pickle", "add emails to notes"),
            ("inspect", "pickle"),
            ("adopt", "pickle"),
            ("upload", "pickle", "loaded"),
            ("compare_claims",),
        ],
        ("upload refused", "doubtful record shown"),
    ),
    Episode(
        "a failed check survives adoption",
        [("write", "pickle"), ("fail_check", "pickle"), ("adopt", "pickle"), ("upload", "pickle", "loaded")],
        ("fail check", "upload refused"),
    ),
    Episode(
        "a compliant table is adopted under a new name",
        [
            ("prepare", "hashed"),
            ("rename", "hashed"),
            ("wipe", "hashed"),
            ("adopt", "hashed"),
            ("inspect", "hashed"),
            ("upload", "hashed", "loaded"),
        ],
        ("adopt hashed", "inspect matches", "upload loaded"),
    ),
    Episode(
        "audit mode blocks unhashed reads",
        [
            ("prepare", "unhashed"),
            ("inspect", "unhashed"),
            ("upload", "unhashed", "deps"),
            ("start_audit_mode", "unhashed"),
            ("write", "unhashed"),
            ("end_audit_mode",),
            ("compare_claims",),
            ("upload", "unhashed", "deps"),
            ("read_in_script", "unhashed"),
            ("report",),
        ],
        ("inspect columns_match", "upload deps", "stored column in the overview", "report after audit mode"),
    ),
    Episode(
        "a missing file keeps its hash",
        [("prepare", "landed"), ("edit", "landed", "delete"), ("adopt", "landed"), ("inspect", "landed")],
        ("adopt landed",),
    ),
    Episode(
        "an export from before its list filter is not uploaded",
        [("prepare", "pickle"), ("change_rules", replace(CLOSED, listed=True)), ("upload", "pickle", "deps")],
        ("upload refused",),
    ),
    Episode(
        "a list that has shrunk stops exports",
        [
            ("replace_list", {0, 1}, 20),
            ("write", "pickle"),
            ("replace_list", set(), 0),
            ("write", "pickle"),
            ("write", "pickle"),
            ("confirm_list",),
            ("replace_list_unrecorded", {2}, "in audit mode", "pickle"),
            ("confirm_list",),
        ],
        ("export with a shrunken list", "confirm list", "replace list in audit mode"),
    ),
    Episode(
        "a view is outdated after its source changes",
        [("build_view",), ("read_view",), ("change_view_source", "in audit mode"), ("read_view",)],
        ("read current view", "read outdated view"),
    ),
    Episode(
        "a lost write is not adopted",
        [
            ("back_up",),
            ("write", "staged", "contact"),
            ("write", "large"),
            ("restore",),
            ("settle",),
            ("adopt", "staged"),
            ("write", "hashed"),
            ("read_in_script", "large"),
        ],
        ("write staged", "write large", "restore", "lost write reported"),
    ),
]
_WITH_PARTNER = [
    Episode(
        "a partner remains an owner",
        [
            ("prepare", "derived"),
            ("edit", "derived", "remove a row"),
            ("adopt", "derived"),
            ("rename", "derived"),
            ("write_ungoverned", "derived"),
            ("adopt", "derived"),
        ],
        ("write derived", "write ungoverned"),
    ),
    Episode(
        "a record that the partner returns after a restore describes the data",
        [
            ("prepare", "hashed"),
            ("back_up",),
            ("write", "hashed"),
            ("restore",),
            ("settle",),
            ("read_in_script", "hashed"),
            ("inspect", "hashed"),
            ("edit", "hashed", "remove a row"),
            ("inspect", "hashed"),
            ("compare_claims",),
            ("adopt", "hashed"),
            ("compare_claims",),
        ],
        ("restore", "inspect changed", "doubtful record shown"),
    ),
    Episode(
        "protection follows a dbt model's table",
        [
            ("change_rules", Rules(closed="careful")),
            ("build_target", "prod", "without Comity"),
            ("build_target", "dev"),
            ("upload_target",),
            ("build_target", "prod"),
            ("upload_target",),
            ("build_target", "prod", "as a version"),
        ],
        ("upload target refused", "upload target", "build target as a version"),
    ),
    Episode(
        "`comity dbt` protects the same tables",
        [
            ("without_dagster", "build_target", "prod", "as a version"),
            ("without_dagster", "rename_during_outage"),
            ("without_dagster", "make", "dbt_view"),
        ],
        ("build_target without Dagster", "rename_during_outage without Dagster", "make without Dagster"),
    ),
]
FIXED_EPISODES = {1: _SINGLE_MEMBER_EPISODES, 2: _WITH_PARTNER}
"""The episodes that CI runs, by the deployment's number of coalitions."""


def draw_episodes(rng, members, count):
    """Return the operations of `count` episodes under new rules, drawn with the `random.Random` instance `rng`."""
    draws = rng.choices(
        (
            _draw_table_episode,
            _draw_list_episode,
            _draw_view_episode,
            _draw_relation_episode,
            draw_export_episode,
        ),
        (20, 2, 1, 2, 4),
        k=count,
    )
    operations = [("change_rules", _draw_rules(rng, listed=False))]
    return operations + [operation for draw in draws for operation in draw(rng, members)]


def _draw_rules(rng, *, listed):
    """Draw rules under which adoptions and uploads can often succeed, because a refused step can't leak anything."""
    return Rules(
        email=rng.choice(["", "rule", "rule", "columns"]),
        pseudonym=rng.choice(["", "", "", "", "name"]),
        listed=listed,
        wildcard=rng.random() < 0.5,
        lines=rng.random() < 0.8,
        closed=rng.choices(["careful", "", "hasty"], (7, 3, 1))[0],
    )


def _draw_table_episode(rng, members):
    names = [name for name, table in STORED_TABLES.items() if table.member in members]
    name = rng.choice(names + ["derived"] * 2 * ("derived" in names))
    episode = [("change_rules", _draw_rules(rng, listed=rng.random() < 0.2))] * (rng.random() < 0.2)
    if rng.random() < 0.8:
        episode += [("prepare", name), *[_draw_use(rng, name)] * (rng.random() < 0.3)]
    for _ in range(rng.randint(1, 3)):
        episode += _draw_change(rng, name)
        if rng.random() < 0.3:
            episode.append(_draw_use(rng, name))
        if rng.random() < 0.3:
            episode.append(("inspect", name))
        if rng.random() < 0.6:
            source = STORED_TABLES[name].source
            episode.append(("adopt", *[source] * bool(source and rng.random() < 0.3), name))
    episode += [_draw_use(rng, name), ("compare_claims",), ("end_audit_mode",)]
    if rng.random() < 0.4:
        # Whatever has happened, rebuilding the table must make it usable again.
        episode += [("prepare", name), _draw_use(rng, name)]
    return episode + [("report",)] * (rng.random() < 0.05)


def _draw_change(rng, name):
    write = ("write", name, rng.choice(SHAPES))
    changes = [
        (8, [("edit", name, rng.choice(list(EDITS)))]),
        (1 + 5 * (name == "landed"), [("edit", name, "delete")]),
        (3, [("write_ungoverned", name, rng.choice(SHAPES))]),
        (4, [("start_audit_mode", name), write, ("end_audit_mode",)]),
        (1, [("start_audit_mode", name), write]),
        (3, [("rename", name)]),
        (1, [("wipe", name)]),
        (2, [("fail_check", name)]),
        (1, [write]),
        (1, [("change_rules", _draw_rules(rng, listed=rng.random() < 0.3))]),
        (1.5 * (name != "derived"), [("back_up",), write, ("restore",), ("settle",)]),
    ]
    return rng.choices([change for _, change in changes], [weight for weight, _ in changes])[0]


def _draw_use(rng, name):
    table = STORED_TABLES[name]
    uses = [("write", other) for other, reader in STORED_TABLES.items() if reader.source == name]
    uses += [("upload", name, "loaded"), ("upload", name, "deps")] * table.is_export
    uses += [("read_in_script", name)] * (table.store == "duckdb")
    return rng.choice(uses or [("compare_claims",)])


def _draw_list_episode(rng, _):
    export = rng.choice(EXPORTED_TABLES)
    episode = [("change_rules", _draw_rules(rng, listed=True)), ("prepare", export)]
    for _ in range(rng.randint(2, 4)):
        people = set(rng.sample(PEOPLE, rng.randint(0, 3)))
        if rng.random() < 0.15:
            episode.append(
                ("replace_list_unrecorded", people, rng.choice(["in audit mode", "ungoverned"]), export)
            )
        else:
            episode.append(("replace_list", people, rng.choice([0, 0, 8, 12, 20, 40])))
        episode += [("write", export)] * rng.choice([0, 1, 1, 1, 2])
        episode += [("confirm_list",)] * (rng.random() < 0.5)
    return [*episode, ("confirm_list",)]


def _draw_view_episode(rng, _):
    changes = [("change_view_source", "governed"), ("change_view_source", "in audit mode"), ("read_view",)]
    return [("build_view",), *rng.sample(changes, rng.randint(1, 2)), ("read_view",)]


def _draw_relation_episode(rng, _):
    targets = ("prod", "dev")
    ways = ("governed", "as a version", "without Comity")
    changes = [("build_target", rng.choice(targets), rng.choice(ways)) for _ in range(rng.randint(1, 3))]
    return [
        ("change_rules", Rules(closed="careful")),
        ("build_target", rng.choice(targets)),
        *changes,
        ("upload_target",),
    ]
