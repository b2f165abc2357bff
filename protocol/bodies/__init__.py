"""What is said: the bodies of governance, execution and accountability records, and outcomes."""
