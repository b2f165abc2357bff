"""The examples of `docs/python.md`, under the rules that it has Comity propose."""

import pandas as pd

from scripted import blocks, clinic_of_the_page


def test_the_examples_of_the_page_run_as_printed(capsys, monkeypatch, tmp_path):
    script, elsewhere, errors, *tasks = blocks("python")
    monkeypatch.chdir(tmp_path)
    namespace = {}
    with clinic_of_the_page() as node:
        monkeypatch.setenv("COMITY_HOME", str(node.home))
        for block in (script, elsewhere, errors):
            exec(block, namespace)  # noqa: S102  the page's own
    assert capsys.readouterr().out == "restrict ('email', 'patient_id')\nrefused: ['purpose_unknown']\n"
    permitted = {"ward": ["north"], "days": [306]}
    assert pd.read_parquet("data/partner_export.parquet").to_dict("list") == permitted
    assert namespace["export"].load().to_dict("list") == permitted
    namespace["database"].close()
    for task in tasks:
        compile(task, "task", "exec")
