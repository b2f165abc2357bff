"""A coalition's files: drafts, signs and joins `coalition.toml`, reads and checks policies, serves invitations.

Begin with `coalition_file`, which reads and writes it; `founding` drafts and signs.
"""
