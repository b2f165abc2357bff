"""Code that runs where the data is and needs no orchestrator: the step lifecycle, tables, stores, and dbt."""
