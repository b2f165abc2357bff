"""Everything that runs beside the data and needs no orchestrator: the course of a step, tables, stores and dbt."""
