#!/usr/bin/env bash
# A clinic shares two columns of a table with a research institute. docs/share-data.md explains each step.
source "$(dirname "$0")/../common.sh"

# Only the institute listens on a port. The clinic connects to it.
as institute comity init institute.example --address "127.0.0.1:$(free_port)"
as clinic comity init clinic.example --address none
as institute comity node start --detach
as clinic comity node start --detach
create_coalition institute clinic --asset partner_export --keep ward --keep days

# The clinic's own policy applies too. Add the allowlist to the entry that `init` generated for the export.
sed -i '/^pattern = "\*\/partner_export"/a keep = ["ward", "days"]' clinic/comity/policy.toml
as clinic comity policy publish --yes --coalition clinic.example

as clinic comity share partner_export
as clinic python export.py

as institute python survival.py
as institute python -c "import pandas; print(pandas.read_parquet('data/survival.parquet'))"
as institute comity lineage show survival --coalition study
as clinic comity uses partner_export
