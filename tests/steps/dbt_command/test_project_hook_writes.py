"""Tests that a project's hook can't copy a model's personal columns to a file unless the model has a policy entry."""

import json
import re

import pandas as pd
import pytest
import yaml

from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

CLASSES = '[column_classes]\npersonal = ["email"]\n'


def build_policy(**entries):
    return f'closed = ["outgoing"]\n{build_policy_toml(entries | {"*/**": "internal"}, more=CLASSES)}'


def write_project(shop, folder):
    people = "select 'a' as ward, 'zorb@mail.example' as email"
    shop.write(users=people, staff=people, wards="select 'a' as ward")
    shop.write(
        "macros",
        save=f"{{% macro save(name) %}} copy {{{{ name }}}} to '{folder}/{{{{ name }}}}.csv' {{% endmacro %}}",
    )
    hooks = ["{{ save('users') }}", f"select count(*) from staff; copy wards to '{folder}/wards.csv'"]
    with (shop.folder / "dbt_project.yml").open("a") as file:
        file.write(f"\non-run-end: {json.dumps(hooks)}\n")


def test_copied_model_is_refused_until_it_has_the_printed_entry(shop, tmp_path):
    shop.start(policy=build_policy())
    write_project(shop, tmp_path)
    build = ("build", "--select", "users", "staff", "wards")

    refused = set(re.findall(r'pattern = "(\*/\w+)"', shop.dbt(*build).output))

    assert refused == {"*/users"}
    assert not list(tmp_path.glob("*.csv"))

    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt(*build).expect(0)
    rows = shop.node.reader().get_audit_mode_report()["observations"]
    assert {row["asset"].partition("/")[2] for row in rows if row["outcome"] == "refuse"} == {"users"}

    shop.node.comity("audit-mode", "end", "*/**")
    (tmp_path / "users.csv").unlink()
    shop.harness.change_policy("home", [shop.node], build_policy(**dict.fromkeys(refused, "internal")))
    shop.dbt(*build).expect(0)
    assert (tmp_path / "users.csv").exists()


@pytest.mark.parametrize("kind", ["on-run-start", "on-run-end"])
def test_hook_does_not_copy_an_export_whichever_model_is_selected(shop, tmp_path, kind):
    entry = 'outgoing\nkeep = ["ward"]'
    shop.start(policy=build_policy(**{"*/mailer": entry, "*/mailer_file": entry}))
    shop.write(mailer="select 'a' as ward", wards="select 'a' as ward")
    shop.dbt("build", "--select", "mailer").expect(0)
    file = tmp_path / "sent.csv"
    settings = shop.folder / "dbt_project.yml"
    original = settings.read_text()
    settings.write_text(json.dumps(yaml.safe_load(original) | {kind: f"copy mailer to '{file}'"}))

    for model in ("wards", "mailer"):
        assert "`comity export " in shop.dbt("build", "--select", model).expect(1).output
        assert not file.exists()

    shop.node.comity("audit-mode", "start", "*/mailer")
    shop.dbt("build", "--select", "mailer").expect(0)
    rows = shop.node.reader().get_audit_mode_report()["observations"]
    assert {row["asset"].partition("/")[2] for row in rows if row["outcome"] == "refuse"} == {"mailer"}
    shop.node.comity("audit-mode", "end", "*/mailer")
    file.unlink()

    settings.write_text(original)
    shop.dbt("build", "--select", "mailer").expect(0)
    (database,) = shop.folder.glob("*.duckdb")
    shop.node.comity("export", "mailer_file", "--from", database, "--table", "mailer", "--to", file)
    assert pd.read_csv(file).to_dict("list") == {"ward": ["a"]}


def test_model_that_writes_a_file_is_pointed_to_comity_export(shop, tmp_path):
    shop.start(policy=build_policy(**{"*/log": 'outgoing\nkeep = ["n"]'}))
    file = tmp_path / "sent.csv"
    shop.write(
        users="select 'zorb@mail.example' as email",
        log=f"{{{{ config(post_hook=\"copy users to '{file}'\") }}}} select 1 as n",
        dropbox=f"{{{{ config(materialized='external', location='{file}') }}}} select email from users",
    )
    shop.dbt("build", "--select", "users").expect(0)
    for model in ("log", "dropbox"):
        assert "`comity export " in shop.dbt("build", "--select", model).expect(1).output
    assert not file.exists()


def test_audit_mode_predicts_the_refusal_of_the_model_whose_hook_writes_to_an_export(shop):
    shop.start(policy=build_policy(**{"*/mailer": 'outgoing\nkeep = ["ward"]'}))
    hook = "{{ config(post_hook=\"update mailer set ward = 'b'\") }}"
    shop.write(
        mailer="{{ config(materialized='table') }} select 'a' as ward",
        writer=f"{hook} select count(*) as n from {{{{ ref('mailer') }}}}",
    )
    build = ("build", "--select", "mailer+")
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt(*build).expect(0)
    rows = shop.node.reader().get_audit_mode_report()["observations"]
    assert {row["asset"].partition("/")[2] for row in rows if row["outcome"] == "refuse"} == {"writer"}

    shop.node.comity("audit-mode", "end", "*/**")
    shop.dbt(*build).expect(1, mailer="success", writer="error")
