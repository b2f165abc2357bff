"""dbt's own command in one process, held to a permit model by model. Nothing here imports Dagster."""
