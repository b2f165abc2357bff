"""Generated episodes for the data leak test, which `tests/test_data_leak_exploration.py` runs.

An episode writes one export, injects faults, and reads the export again. Its seed determines a *combination* of runner,
store, restrictions, faults, mistake, and data. The README in `tests/support` describes each module.

To add a runner, store, fault, or mistake, add its name to `combinations.DIMENSIONS`, and implement it in `runners`,
`stores`, `episode`, or `mistakes`. It is then combined with every value of the other dimensions.
"""
