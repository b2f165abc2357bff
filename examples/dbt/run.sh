#!/usr/bin/env bash
# Build a dbt model with its PII masked or dropped, without changing its SQL. docs/dagster-reference.md explains each step.
source "$(dirname "$0")/../common.sh"

export DAGSTER_HOME=$PWD/dagster
mkdir dagster
(cd clinic && run dbt parse --quiet)
run comity init clinic.example --address none
run comity node start --detach

# Enable Comity in the project.
echo 'from comity.dagster_bridge import govern' >>definitions.py
echo 'defs = govern(defs)' >>definitions.py

# Add the allowlist and the mask to the entry that `init` generated for the export.
sed -i '/^pattern = "\*\/partner_export"/a keep = ["ward", "days"]\nmask = { email = "hidden" }' comity/policy.toml
run comity policy publish --yes

run dagster asset materialize -f definitions.py --select '*'
run python -c "import duckdb; print(duckdb.connect('clinic/clinic.duckdb').sql('from partner_export').df())"
run comity why partner_export.email
run comity why partner_export.patient_id
