"""The parts of `tests/test_data_leak_tracking.py`.

| module | has |
|---|---|
| `oracle` | the markers, what the rules in force forbid, and the checks. It imports nothing of Comity |
| `project` | the clinic's Dagster project: an outgoing asset for each way in which an asset can be made |
| `script` | the clinic's script: an outgoing asset for each kind of place of `comity.step` |
| `stores` | how each of these assets is read without Comity |
| `policies` | the rules in force as the files that people write |
| `deployment` | real nodes, and what people, Dagster and an agent do with them |
| `operations` | one method for each operation: it acts, and shows the oracle what came of it |
"""
