"""Commands for the rules and statements that an organization publishes.

`comity policy`, `taxonomy` and `audit-mode` are about rules. `owner-policy`, `waive`, `transition` and `release` are an
owner's consent. `reference` and `evidence` are about trusted code and machines. `record` handles any signed record.
"""
