#!/usr/bin/env bash
# An institute queries two clinics, which return aggregates but no rows. docs/pool.md explains each step.
source "$(dirname "$0")/../common.sh"

# Only the institute listens on a port. The clinics connect to it.
as institute comity init institute.example --address "127.0.0.1:$(free_port)"
as north comity init north.example --address none
as south comity init south.example --address none
for member in institute north south; do as "$member" comity node start --detach; done

# Comity derives the table's definition from the institute's sample file.
create_coalition institute "north south" --table visits.csv

as north comity offer visits.csv --cut
as south comity offer visits.csv --cut

# Wait until both offers have reached the institute's node.
for _ in {1..60}; do
    tables=$(comity pool --tables --json --home institute/node)
    [[ $tables != *north.example* || $tables != *south.example* ]] || break
    sleep 1
done

# South has only three patients in the ICU, so it withholds that group, and the pooled count is a range.
query="SELECT ward, count(DISTINCT patient_id) AS patients, avg(days) AS days FROM visits GROUP BY ALL"
as institute comity pool "$query" --proof wards.proof
as institute comity coalition roots --coalition study --out roots.toml
as institute comity verify wards.proof --roots roots.toml
