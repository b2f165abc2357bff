"""Tests that a project's hook can't copy a model's personal columns to a file unless the model has a policy entry."""

import json
import re

import pytest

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
