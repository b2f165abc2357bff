"""Governs a plain dbt project, without Dagster: `comity dbt`, and that project's `init`, `adopt`, and `inspect`.

`comity dbt` runs dbt in its own process. Once dbt has resolved its selection, the command requests one decision for all
selected models. `steps/dbt/` then enforces each permit, and a model is recorded before dbt reports it as built.
"""
