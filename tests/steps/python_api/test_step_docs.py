"""Tests the examples in `docs/python.md` and its reference, under the policy that Comity proposes in the guide."""

import re
from pathlib import Path
from types import SimpleNamespace

import pandas as pd
import pytest

import comity
from script_clinic import list_code_blocks, run_documented_clinic


@pytest.mark.slow
def test_documented_examples_run_as_written(capsys, monkeypatch, tmp_path):
    script, *tasks = list_code_blocks("python")
    reference = (Path(__file__).parents[3] / "docs/stores-reference.md").read_text()
    section = reference[
        reference.index("## Steps in Python") : reference.index("## Commands under comity exec")
    ]
    storage_example, errors = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    monkeypatch.chdir(tmp_path)
    namespace = {}
    with run_documented_clinic() as node:
        monkeypatch.setenv("COMITY_HOME", str(node.home))
        for block in (script, storage_example, errors):
            exec(block, namespace)  # noqa: S102  the page's own
    assert capsys.readouterr().out == "restrict ('email', 'patient_id')\nrefused: ['purpose_unknown']\n"
    permitted = {"ward": ["north"], "days": [306]}
    assert pd.read_parquet("data/partner_export.parquet").to_dict("list") == permitted
    assert namespace["export"].load().to_dict("list") == permitted
    namespace["database"].close()
    for task in tasks:
        compile(task, "task", "exec")


def test_prefect_retry_condition_works_without_awaiting_result():
    namespace = {}
    exec(re.search(r"def is_retryable.*\n.*", list_code_blocks("python")[-1])[0], namespace)  # noqa: S102  the page's own
    errors = [comity.StepRefused(""), comity.ConfigError(""), comity.StepDeferred(""), OSError()]
    retry_decisions = [namespace["is_retryable"](None, None, SimpleNamespace(data=error)) for error in errors]
    assert retry_decisions == [False, False, True, True]
