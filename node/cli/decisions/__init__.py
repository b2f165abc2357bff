"""Commands about decisions: what waits, approvals, intents, and the reasons for an outcome."""
