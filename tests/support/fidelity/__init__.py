"""The harness for `tests/test_data_fidelity.py`, which compares allowed data with the same work done without Comity."""
