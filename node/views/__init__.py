"""Views of a node: its state, lineage, the reasons for decisions, and pending requests.

Start with `node/views/node_state.py`. Each of the other modules answers one question.
"""
