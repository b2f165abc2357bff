"""The deployment, operations, and oracle for the end-to-end test that withheld values never leak.

The test itself is `tests/test_data_leak_tracking.py`.

| Module | Contents |
|---|---|
| `oracle` | The marker values, what the active rules forbid, and the checks. It imports nothing from Comity. |
| `project` | The clinic's Dagster project, with an outgoing asset for each way to materialize an asset. |
| `script` | The clinic's script, with an outgoing asset for each kind of location that `comity.step` supports. |
| `stores` | Functions that read each of these assets without Comity. |
| `policies` | Functions that write the active rules as policy files, as a user would. |
| `deployment` | Real nodes, and the ways in which users, Dagster, and an agent interact with them. |
| `operations` | One method per operation, which performs an action and passes the result to the oracle. |
"""
