"""Submits intents, combines their coalitions' decisions into one response, and predicts decisions without a vote."""
