"""Why a member gets no copy of a version, and what would help."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from comity.attestation.machines.releasing import Lacking
from comity.node.client.forms import TermForm
from comity.node.client.governance_forms import EVERYBODY


def copy_lacks(asset: str, member: str, lacks: Lacking) -> Iterator[TermForm]:
    """The permissions that a copy for a member lacks, and what would help."""
    to = "every member" if member == EVERYBODY else member
    about: dict[str, int | str] = {"asset": asset, "member": member}
    for name in lacks.withheld:
        data = f"data of class {name}" if name else "data without a class"
        said = f"no release of the policy gives {data} to {to}: the members can add one to `[[releases]]`"
        yield TermForm("copy_not_released", {**about, "data_class": name}, message=said)
    command = f"comity release approve {asset} --to {shlex.quote(member)}"
    for name in lacks.approvals:
        said = (
            f"a copy for {to} needs the approval of a {name}: `{command} --key KEY --credential CREDENTIAL`"
        )
        yield TermForm("copy_not_approved", {**about, "class": name}, message=said)
    for owner in lacks.owners:
        said = f"{owner} owns a part of the data and has not agreed to a copy for {to}: there, `{command}`"
        yield TermForm("copy_not_agreed", {**about, "owner": owner}, message=said)
