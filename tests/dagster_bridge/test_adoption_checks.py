"""Tests that `comity adopt` accepts stored rows only if they prove the permit, and that `comity inspect` agrees."""

import pandas as pd
import pytest

from stored_projects import IS_THOROUGH, STORES, list_available_stores, open_project

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("adoption_checks")]

EMAILS = ["ada@mail.example", "bo@mail.example"]
PSEUDONYMS = ["p_" + "a" * 32, "p_" + "b" * 32]
KEEP = 'outgoing\nkeep = ["ward", "notes"]\n'
OK = "complies"
VIOLATES = "violates"
UNPROVEN = "unproven"


def build_table(**columns):
    return pd.DataFrame({"ward": ["A", "A"], "notes": ["x", "y"], **columns})


CASES = {
    "clean": (KEEP, build_table(), OK),
    "pii": (KEEP, build_table(notes=[f"Reply to {email}" for email in EMAILS]), VIOLATES),
    "nested": (KEEP, build_table(notes=[{"to": email} for email in EMAILS]), VIOLATES),
    "harmless": (KEEP + f"harmless = {EMAILS}", build_table(notes=EMAILS), OK),
    "unlisted": (KEEP, build_table(name=["Ada", "Bo"]), VIOLATES),
    "any": ('outgoing\nkeep = ["*"]', build_table(), OK),
    "any_pii": ('outgoing\nkeep = ["*"]', build_table(more=EMAILS), VIOLATES),
    "dropped": ('internal\ndrop = ["notes"]', build_table(), VIOLATES),
    "masked": ('internal\nmask = { notes = "hidden" }', build_table(notes=["hidden"] * 2), OK),
    "unmasked": ('internal\nmask = { notes = "hidden" }', build_table(notes=["hidden", "y"]), VIOLATES),
    "filtered": ('internal\nwithout_flagged = ["refused"]', build_table(refused=[False, False]), OK),
    "unfiltered": ('internal\nwithout_flagged = ["refused"]', build_table(refused=[False, True]), VIOLATES),
    "no_flag": (KEEP + 'without_flagged = ["refused"]', build_table(), UNPROVEN),
    "pseudonyms": ('internal\npseudonymize = ["notes"]', build_table(notes=PSEUDONYMS), UNPROVEN),
    "real_ids": ('internal\npseudonymize = ["notes"]', build_table(), VIOLATES),
    "large_group": ('internal\nmin_group = { by = ["ward"], size = 2 }', build_table(), OK),
    "small_group": ('internal\nmin_group = { by = ["notes"], size = 2 }', build_table(), VIOLATES),
    "no_group": (KEEP + 'min_group = { by = ["sex"], size = 2 }', build_table(), UNPROVEN),
    "no_flag_pii": (KEEP + 'without_flagged = ["refused"]', build_table(notes=EMAILS), VIOLATES),
}
VALUES = {
    "index": (KEEP, build_table().set_axis(EMAILS), VIOLATES),
    "named_index": (KEEP, build_table(email=EMAILS).set_index("email"), VIOLATES),
    "row_numbers": (KEEP, pd.concat([build_table()] * 2).iloc[[0, 1, 3]], OK),
    "labels": ('outgoing\nkeep = ["*"]', pd.DataFrame([[1, 2]], columns=EMAILS), VIOLATES),
    "rows": (KEEP, build_table().to_dict("records"), OK),
    "rows_pii": (KEEP, build_table(notes=EMAILS).to_dict("records"), VIOLATES),
    "rows_pseudonyms": (CASES["pseudonyms"][0], build_table(notes=PSEUDONYMS).to_dict("records"), UNPROVEN),
    "rows_any_pii": ('outgoing\nkeep = ["*"]', build_table(notes=EMAILS).to_dict("records"), VIOLATES),
    "text": (KEEP, ", ".join(EMAILS), UNPROVEN),
    "any_text": ('outgoing\nkeep = ["*"]', ", ".join(EMAILS), UNPROVEN),
    "internal_text": ("internal", ", ".join(EMAILS), OK),
}
"""The cases that only a pickle can store."""
ASSETS = {f"{store}_{name}": (store, *case) for store in STORES for name, case in CASES.items()} | {
    f"pickle_{name}": ("pickle", *case) for name, case in VALUES.items()
}
ASSETS.pop("duckdb_nested")  # This store has no nested types.
if not IS_THOROUGH:
    # The other stores share the code that checks their rows with pickles.
    SAMPLE = ("_clean", "_pii", "_unlisted", "_pseudonyms")
    ASSETS = {
        name: case
        for name, case in ASSETS.items()
        if case[0] in ("pickle", "table") or name.removeprefix(case[0]) in SAMPLE
    }


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    """Write every case without Comity, and return the results of inspecting, adopting, and inspecting again."""
    assets = {name: case for name, case in ASSETS.items() if case[0] in list_available_stores()}
    with open_project(tmp_path_factory.mktemp("checks")) as project:
        project.set_policy({name: entry for name, (_, entry, _, _) in assets.items()})
        for name, (store, _, value, _) in assets.items():
            project.add(name, value, store)
        project.write_outside()
        files = project.read_files()
        # While one connection is open, DuckDB doesn't restart the database for each of the hundreds of checks.
        with project.build_definitions(is_governed=False).resources["warehouse"].get_connection():
            results = project.inspect(), project.adopt(), project.inspect()
        assert project.read_files() == files
        yield results


@pytest.mark.parametrize("name", ASSETS)
def test_only_rows_that_prove_the_permit_are_adopted(outcomes, name):
    store, _, _, expected = ASSETS[name]
    if store not in list_available_stores():
        pytest.skip("Delta Lake is not installed")
    before, adoption, after = (results[name] for results in outcomes)
    assert (adoption == "adopted") == (expected == OK), adoption
    assert before["status"] == ("violates" if expected == VIOLATES else "changed"), before
    assert after["status"] == ("matches" if expected == OK else before["status"]), after
    assert expected != UNPROVEN or after["unchecked"]
    assert "mail.example" not in str((before, adoption, after))
