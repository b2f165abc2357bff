"""Commands for the rules and signed statements that an organization publishes.

`comity policy`, `taxonomy`, and `audit-mode` manage rules. `owner-policy`, `waive`, `transition`, and `release` manage
an owner's consent. `reference` and `evidence` deal with trusted code and machines. `record` handles any signed record.
"""
