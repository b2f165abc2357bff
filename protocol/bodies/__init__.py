"""The bodies of governance, execution and accountability records, and outcomes."""
