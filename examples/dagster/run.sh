#!/usr/bin/env bash
# Keep PII out of a Dagster export, then verify the export's lineage. docs/dagster.md explains each step.
source "$(dirname "$0")/../common.sh"

export DAGSTER_HOME=$PWD/dagster
mkdir dagster
run comity init clinic.example --address none
run comity node start --detach

# Enable Comity in the project.
echo 'from comity.dagster_bridge import govern' >>definitions.py
echo 'defs = govern(defs)' >>definitions.py

# Add the allowlist and the mask to the entry that `init` generated for the export.
sed -i '/^pattern = "\*\/partner_export"/a keep = ["ward", "days"]\nmask = { email = "hidden" }' comity/policy.toml
run comity policy publish --yes

run dagster asset materialize -f definitions.py --select '*'
run python -c "import pandas; print(pandas.read_pickle('dagster/storage/partner_export'))"
run comity why partner_export.email

run comity lineage export partner_export --out export.bundle
run comity verify export.bundle --roots node/roots.toml
