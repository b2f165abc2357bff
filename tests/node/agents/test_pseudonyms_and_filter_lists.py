"""Tests pseudonyms and filter lists across steps and in agent queries, with a real node, runner, and sandbox."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pyarrow as pa
import pytest

from agents import CredentialHolder, create_agent, create_query_member
from comity.node.client import NodeError, OutputSpec
from comity.node.data_subjects.subject_client import fetch_permit_values
from comity.node.node_dir.data_keys import derive_data_key, get_shared_key_path, load_shared_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.starts import start_outputs
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.formats import UnwritableError
from masking_samples import compute_pseudonym
from shifted_clock import ShiftedClock
from study_coalitions import StudyMember, build_policy_toml, run_study_harness

pytestmark = pytest.mark.xdist_group("replaced_values")

LIST = "without_listed(column=id, list=withdrawals)"
OBLIGED = {
    "hidden": "pseudonym(columns=id)",
    "common": "pseudonym(columns=id, key=shared)",
    "listed": LIST,
    "both": f"{LIST}; pseudonym(columns=id); without_flagged(columns=refused); fixed(columns=refused)",
    "cut": "coarser(columns=id, step=10)",
    "secret": "without_listed(column=id, list=hidden/gone)",
}
"""By the first part of an asset's name."""


def rule(name: str, obliges: str, when: str = "true") -> str:
    return (
        f'@id("{name}") @mode("restrict") @reason("values") @obliges("{obliges}")\n'
        f'forbid(principal, action == Action::"materialize", resource in DataClass::"{name}") when {{ {when} }};\n'
    )


POLICY = build_policy_toml(
    {f"*/{name}/**": name for name in (*OBLIGED, "read")} | {"*/**": "plain"}, purposes=("study", "care")
)
RULES = "".join(rule(*each) for each in OBLIGED.items()) + rule(
    "read", f"{LIST}; pseudonym(columns=id)", 'resource.name like "*/_extracts/*"'
)
PATIENTS = {"id": [11, 12, 13], "days": [3, 5, 8], "refused": [0, 0, 0]}


def made(
    member: StudyMember,
    asset: str,
    columns: Any,
    *inputs: str,
    subject: str = "",
    say: Any = None,
    **changes: Any,
) -> dict[str, list[Any]]:
    """Make a version under its permit, as an IO manager does. Returns its columns."""
    form = member.build_step_request([OutputSpec(asset, columns=list(columns))], *inputs, **changes)
    client = RetryingClient(member.bridge, 0.0, notify=say)
    answer = client.submit_step(form)
    course = StepLifecycle(client, form, answer)
    course.start(answer.outputs, input_kinds=course.classify_inputs(unread="unhashed"), has_read=False)
    store = Files(member.home / ("previews" if "credential" in changes else "data"), versions=0)
    tables = {AssetPartition(tuple(asset.split("/"))): pa.table(columns)}
    with closing(StagedOutput(course, store, tables, lambda _: DeclaredColumns(subject=subject))) as output:
        (version,) = output.write()
    return version.restricted.table.to_pydict()


def refusal(*arguments: Any, **more: Any) -> str:
    with pytest.raises((StepError, UnwritableError)) as caught:
        made(*arguments, **more)
    return str(getattr(caught.value, "node_error", None) or caught.value)


def warning(*arguments: Any) -> str:
    said: list[str] = []
    made(*arguments, say=said.append)
    return " ".join(said)


def withdraw(member: StudyMember, *ids: int) -> None:
    made(member, "withdrawals", {"id": pa.array(ids, pa.int64())}, subject="id")


def error(asking: CredentialHolder, sql: str, asset: str = "") -> str:
    said = asking.call_tool("make", sql=sql, asset=asset) if asset else asking.call_tool("query", sql=sql)
    assert said["outcome"] == "error", said
    return said["message"]


def make(asking: CredentialHolder, sql: str, asset: str) -> dict[str, Any]:
    said = asking.call_tool("make", sql=sql, asset=asset)
    assert said["version"], said
    return said


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[StudyMember, CredentialHolder]]:
    with run_study_harness() as here:
        member = create_query_member(here)
        here.create_coalition("own", [member], POLICY, RULES)
        made(member, "patients", PATIENTS)
        yield member, create_agent(member, "--asset", "**", "--purpose", "study")


@pytest.fixture
def clinic(shared: tuple[StudyMember, CredentialHolder]) -> StudyMember:
    withdraw(shared[0], 12)
    return shared[0]


@pytest.fixture
def asking(shared: tuple[StudyMember, CredentialHolder]) -> CredentialHolder:
    return shared[1]


@pytest.mark.slow
def test_pseudonyms_are_not_pseudonymized_twice(clinic: StudyMember, asking: CredentialHolder) -> None:
    first = made(clinic, "hidden/a", PATIENTS)
    assert first["id"][0] == compute_pseudonym(
        derive_data_key(NodeDirectory(clinic.home), "pseudonym study"), 11
    )
    made(clinic, "scores", {"pid": first["id"]}, "hidden/a")
    assert made(clinic, "hidden/b", {"id": [*first["id"][:2], "13"]}, "scores")["id"] == first["id"]
    joined = "SELECT count(*) FROM hidden.a a JOIN scores ON pid = a.id JOIN hidden.b b ON pid = b.id"
    assert asking.query_rows(joined) == [(3,)]
    make(asking, "SELECT id, days FROM hidden.a", "hidden/draft")
    assert asking.query_rows("SELECT count(*) FROM hidden.draft JOIN scores ON pid = id") == [(3,)]


@pytest.mark.slow
def test_only_latest_version_of_filter_list_is_accepted(
    clinic: StudyMember, asking: CredentialHolder
) -> None:
    first = made(clinic, "both/a", PATIENTS)
    assert made(clinic, "both/b", first, "both/a") == first
    made(clinic, "listed/a", PATIENTS)
    assert asking.query_rows('SELECT b.days FROM "both/b" b JOIN "both/a" USING (id) ORDER BY 1') == [
        (3,),
        (8,),
    ]
    withdraw(clinic, 12, 13)
    assert asking.query_rows("SELECT days FROM listed.a") == [(3,)]
    assert "Materialize both/a again" in error(asking, 'FROM "both/a"')
    assert "materialize both/a again" in refusal(clinic, "both/b", first, "both/a")
    coarse = made(clinic, "cut/a", PATIENTS)
    assert "materialize cut/a again" in refusal(clinic, "listed/b", coarse, "cut/a")


@pytest.mark.slow
def test_withdrawal_makes_agent_draft_from_extract_out_of_date() -> None:
    with run_study_harness() as here:
        member = create_query_member(here)
        listed = LIST.replace(")", ", within_days=0)")
        here.create_coalition(
            "own", [member], POLICY, rule("read", listed, 'resource.name like "*/_extracts/*"')
        )
        withdraw(member, 12)
        made(member, "read/patients", PATIENTS)
        asking = create_agent(member, "--asset", "**", "--purpose", "study")
        make(asking, "SELECT days FROM read.patients", "draft")
        withdraw(member, 12, 13)
        assert "out_of_date" in str(asking.call_tool("query", sql="FROM draft"))
        assert asking.query_rows("SELECT days FROM read.patients") == [(3,)]


@pytest.mark.slow
def test_agent_cannot_reverse_pseudonyms_or_probe_list_with_chosen_values(
    clinic: StudyMember, asking: CredentialHolder
) -> None:
    chosen = "SELECT i AS id, i AS clear FROM range(100) t(i)"
    make(asking, chosen, "read/ids")
    assert "an agent chose its values" in error(asking, "FROM read.ids")
    for asset in ("hidden/ids", "listed/ids"):
        assert "the query generated some of the column's values" in error(asking, chosen, asset)
    assert "'again' is derived from 'id'" in error(
        asking, "SELECT id, id AS again FROM patients", "hidden/ids"
    )
    assert "'other' is derived from 'id'" in error(asking, "SELECT id + 0 AS other FROM patients", "cut/ids")
    # The agent can choose among real values, too. So it gets neither the table nor the number of its rows.
    assert make(asking, "SELECT id FROM patients WHERE id = 11", "hidden/one")["rows_made"] == 1
    said = make(asking, "SELECT id FROM patients WHERE id = 11", "listed/one")
    assert (said["rows_made"], said["cut"]) == (0, True)
    make(asking, chosen, "ids")
    made(
        clinic, "copied", made(clinic, "hidden/by_step", {"id": [11], "clear": [11]}, "ids"), "hidden/by_step"
    )
    for table in ("hidden.one", "listed.one", "copied"):
        assert "an agent chose values in" in error(asking, f"FROM {table}")
    made(clinic, "withdrawals", {"id": [11]}, "ids", subject="id")
    made(clinic, "read/others", PATIENTS)
    assert "an agent chose values in withdrawals" in error(asking, "FROM read.others")


@pytest.mark.slow
def test_agent_can_read_own_drafts_derived_from_extract(
    clinic: StudyMember, asking: CredentialHolder
) -> None:
    made(clinic, "read/patients", PATIENTS)
    make(asking, "SELECT id, days FROM read.patients", "read/draft")
    assert asking.query_rows("SELECT count(*) FROM read.draft JOIN read.patients USING (id)") == [(2,)]
    assert make(asking, "FROM read.patients", "both/draft")["rows_made"] == 2
    withdraw(clinic, 13)
    assert "Materialize read/draft again" in error(asking, "FROM read.draft")


@pytest.mark.slow
def test_preview_uses_separate_pseudonym_keys(clinic: StudyMember) -> None:
    clinic.comity("key", "share", "study", "--out", clinic.home / "study.key")
    clinic.comity("preview", "start", "pr-1", "--class", "data-steward")
    preview = {"credential": "preview/pr-1"}
    for kind in ("hidden", "common"):
        real = made(clinic, f"{kind}/real", PATIENTS)
        assert set(real["id"]).isdisjoint(made(clinic, f"{kind}/tried", PATIENTS, **preview)["id"])
        said = refusal(clinic, "joined", real, f"{kind}/real", f"{kind}/tried", **preview)
        assert f"materialize {kind}/real again in preview/pr-1" in said
    assert "the same `key=`" in warning(clinic, "joined", PATIENTS, "hidden/real", "common/real")
    made(clinic, "hidden/gone", {"id": [12]}, subject="id")
    assert made(clinic, "secret/a", made(clinic, "hidden/real", PATIENTS), "hidden/real")["days"] == [3, 8]
    tried = made(clinic, "hidden/tried", PATIENTS, **preview)
    assert "materialize hidden/gone again in preview/pr-1" in refusal(
        clinic, "secret/a", tried, "hidden/tried", **preview
    )
    answer = clinic.step("hidden/late", **preview)
    assert fetch_permit_values(clinic.bridge, answer.intent).keys
    clinic.comity("preview", "end", "pr-1", "--yes")
    with pytest.raises(NodeError, match=r"invalidates the permit|[Nn]o permit"):
        fetch_permit_values(clinic.bridge, answer.intent)


@pytest.mark.slow
def test_joining_pseudonyms_from_different_keys_warns_or_fails(
    clinic: StudyMember, asking: CredentialHolder
) -> None:
    care = made(clinic, "hidden/care", PATIENTS, purpose="care")
    old = made(clinic, "hidden/old", PATIENTS)
    cure = "materialize hidden/care again for the purpose study"
    assert cure in warning(clinic, "joined", old, "hidden/old", "hidden/care")
    assert cure in error(asking, "FROM hidden.old JOIN hidden.care USING (id)")
    assert asking.query_rows("SELECT count(*) FROM hidden.old") == [(3,)]
    assert cure in refusal(clinic, "hidden/unclear", care, "hidden/care", "patients")
    assert made(clinic, "hidden/twice", care, "hidden/care")["id"] != care["id"]
    assert "materialize hidden/care and then hidden/twice again" in error(
        asking, "FROM hidden.old, hidden.twice"
    )
    made(clinic, "renamed", {"pid": old["id"]}, "hidden/old")
    NodeDirectory(clinic.home).data_secret.rename(clinic.home / "old.secret")
    made(clinic, "hidden/new", PATIENTS)
    assert "materialize hidden/old again" in error(asking, "FROM hidden.old")
    assert "materialize hidden/old again" in refusal(clinic, "hidden/later", old, "hidden/old")
    assert "materialize hidden/old again" in refusal(clinic, "joined", old, "hidden/new", "hidden/old")
    cure = "materialize hidden/old and then renamed again"
    assert cure in error(asking, "FROM hidden.new JOIN renamed ON id = pid")
    assert cure in warning(clinic, "joined", old, "hidden/new", "renamed")


@pytest.mark.slow
def test_shared_key_is_scoped_to_one_coalition() -> None:
    with run_study_harness() as here:
        clinic = here.member("clinic.example")
        north = here.member("north.example")
        for name in ("a", "b"):
            here.create_coalition(
                name,
                [clinic, north],
                build_policy_toml({f"*/{name}/**": "common"}),
                rule("common", OBLIGED["common"]),
            )
        handed = here.place / "study.key"
        home = NodeDirectory(clinic.home)
        assert "--coalition" in clinic.run_for_output("key", "share", "study", "--out", handed, status=2)
        clinic.comity("key", "share", "study", "--out", handed, "--coalition", "a")
        north.comity("key", "take", handed, "--coalition", "a")
        ids = made(clinic, "a/t", PATIENTS)["id"]
        assert ids == made(north, "a/t", PATIENTS)["id"]
        assert ids[0] == compute_pseudonym(load_shared_key(home, "study"), 11)
        assert "--out FILE --coalition b" in refusal(clinic, "b/t", PATIENTS)
        # The key of an earlier release names no coalition.
        get_shared_key_path(home, "study").write_bytes(bytes(32))
        assert made(clinic, "b/t", PATIENTS)["id"][0] == compute_pseudonym(bytes(32), 11)
        assert made(clinic, "a/t", PATIENTS)["id"] == ids
        north.comity("key", "share", "study", "--new", "--out", here.place / "new.key", "--coalition", "a")
        made(north, "a/t", PATIENTS)
        said = refusal(clinic, "a/joined", PATIENTS, "a/t", "north.example/a/t")
        assert "have north.example materialize north.example/a/t again with the same shared key" in said


@pytest.mark.slow
def test_agent_joins_partner_tables_without_partner_keys() -> None:
    with run_study_harness() as here:
        clinic = create_query_member(here)
        north = here.member("north.example")
        here.create_coalition("a", [clinic, north], POLICY, RULES)
        north.comity("key", "share", "study", "--out", here.place / "study.key")
        for kind in ("hidden", "common"):
            made(north, f"from_{kind}", made(north, f"{kind}/t", PATIENTS), f"{kind}/t")
        made(clinic, "hidden/t", PATIENTS)
        shutil.copytree(north.home / "data", clinic.home / "data/north")
        asking = create_agent(
            clinic, "--read", "north.example/**", "--read", "hidden/t", "--purpose", "study"
        )
        for kind in ("hidden", "common"):
            tables = f'"north.example/{kind}/t" JOIN "north.example/from_{kind}" USING (id)'
            assert asking.query_rows(f"SELECT count(*) FROM {tables}") == [(3,)]
        said = asking.call_tool("query", sql='FROM hidden.t UNION ALL FROM "north.example/hidden/t"')
        assert len(said["rows"]) == 6
        assert "may contain pseudonyms generated with different keys" in said["message"]


@pytest.mark.slow
def test_expired_permit_provides_keys_only_if_work_has_started(monkeypatch: pytest.MonkeyPatch) -> None:
    with run_study_harness() as here:
        clinic = here.member("clinic.example")
        here.create_coalition("own", [clinic], POLICY, RULES)
        client = RetryingClient(clinic.bridge, 0.0)
        forms = [clinic.build_step_request(f"hidden/{name}") for name in "ab"]
        begun, late = map(client.submit_step, forms)
        start_outputs(client, forms[0], begun, begun.outputs, has_read=False, evidence=())
        ShiftedClock(monkeypatch).second = late.expires + 1 - int(time.time())
        assert fetch_permit_values(client, begun.intent).keys
        with pytest.raises(NodeError, match="has expired"):
            fetch_permit_values(client, late.intent)
        assert (
            start_outputs(client, forms[1], late, late.outputs, has_read=False, evidence=())[0]
            .outputs[0]
            .values.keys
        )


def test_rejects_pseudonyms_from_other_key_mixed_with_raw_values() -> None:
    with run_study_harness() as here:
        clinic = here.member("clinic.example")
        here.create_coalition("own", [clinic], POLICY, RULES)
        made(clinic, "patients", PATIENTS)
        care = made(clinic, "hidden/care", PATIENTS, purpose="care")
        said = refusal(clinic, "hidden/unclear", care, "hidden/care", "patients")
        assert "hidden/care again for the purpose study" in said


@pytest.mark.slow
def test_detects_agent_chosen_values_in_long_lineage_with_empty_cache(clinic, asking, monkeypatch):
    make(asking, "SELECT 11 AS id, 11 AS clear", "guesses")
    rows = made(clinic, "hidden/guesses", {"id": [11], "clear": [11]}, "guesses")
    made(clinic, "history", rows, "hidden/guesses")
    for _ in range(201):
        made(clinic, "history", rows, "history")
    monkeypatch.setattr("comity.node.intents.execution.masking_lineage._TRACE_CACHE", {})
    assert "an agent chose values in" in error(asking, "FROM history")
