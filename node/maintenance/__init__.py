"""Make, check, back up and restore a home; new keys; the doctor.

Begin with `new_node_directory`; `doctor` puts together what the `doctor_*` modules find.
"""
