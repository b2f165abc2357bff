#!/usr/bin/env bash
# Mask an export in a dbt project that has no orchestrator. docs/dbt.md explains each step.
source "$(dirname "$0")/../common.sh"

run comity init shop.example --address none
run comity node start --detach

# Add the rules to the entry that `init` generated for the model that the exposure reads.
sed -i '/^pattern = "\*\/repeat_buyers"/a keep = ["id", "region", "orders"]\nmask = { email = "hidden" }' comity/policy.toml
run comity policy publish --yes

run comity dbt build
run comity why repeat_buyers.phone
