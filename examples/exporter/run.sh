#!/usr/bin/env bash
# Export a table from a separate job that has its own worker token. docs/release-gate.md explains each step.
# Directories stand in for the buckets, and everything runs as one user, so this script doesn't isolate the two jobs.
source "$(dirname "$0")/../common.sh"

export STAGING_URL=$PWD/staging OUTBOUND_URL=$PWD/outbound WITHDRAWALS_URL=$PWD/withdrawals.csv
mkdir exporter outbound
run comity init clinic.example --address none
sed -i '/^\[workers\]/,$d' node/node.toml
printf '[workers]\nlisten = "127.0.0.1:%s"\n' "$(free_port)" >>node/node.toml
run comity node start --detach

run comity worker issue pipeline --asset 'staging/**' --asset 'marts/**' --days 90 --out pipeline.env
run comity worker issue exporter --asset 'exports/**' --asset 'lists/**' --days 90 --out exporter.env

# as_worker NAME COMMAND...: run a command in a job's directory, with that job's token.
as_worker() (
    unset COMITY_HOME
    set -a
    # shellcheck disable=SC1090
    source "./$1.env"
    cd "$1"
    organization=$1 run "${@:2}"
)
as_worker pipeline dagster asset materialize -f definitions.py --select '*'
as_worker exporter comity export exports/vendor --from "$STAGING_URL/vendor.parquet" --source-asset staging/vendor \
    --to "$OUTBOUND_URL/vendor.parquet" --list lists/withdrawals="$WITHDRAWALS_URL" --id-column patient_id

run python -c "import pandas; print(pandas.read_parquet('outbound/vendor.parquet'))"
run comity node doctor --verbose | grep export_writers
