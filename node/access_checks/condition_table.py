"""The table of conditions that must be met before the node allows each use of data.

Each row of `CONDITION_TABLE` is one condition. A condition applies to every use, unless its row exempts that use and
gives a reason. If several conditions are unmet, a refusal reports the first. The uses are:

| Use | What the node does |
|---|---|
| `read` | Accepts the contents of an input |
| `check` | Accepts its own version or provides its key without a permit, for an asset check or a `look` comparison |
| `copy` | Lets a store copy a version for a partner, or sends a pooled query response to its requester |
| `own_key` | Gives one of its own steps the key to a sealed version |
| `partner_key` | Gives a partner's step the key to a sealed version |
| `fetch` | Gives a partner's step the contents of a shared version |
| `values` | Gives a step a pseudonym key or a filter list |
| `look` | Shows an approver the rows of a version that is held for approval |
| `extract` | Returns rows for an agent's query, or gives a site's response to the step that pools it |
| `delivery` | Lets `comity export` or an upload step send an export. `sending.py` adds the conditions on its lists. |
| `voucher` | Endorses a version that is passed to another coalition |
| `rollback` | Signs that an earlier version replaces an invalidated one |
| `start` | Lets work start, and provides the key for a sealed output |
| `finish` | Records the output of work that has started, or lets that work start again |
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias, get_args

from comity.node.access_checks import (
    excluded_people,
    permit_conditions,
    receiver_conditions,
    version_conditions,
)
from comity.node.access_checks.request import AccessKind, AccessRequest, Remedy, UnmetCondition

Exemptions: TypeAlias = Mapping[AccessKind, str]


@dataclass(frozen=True, slots=True)
class ConditionRow:
    condition: Callable[[AccessRequest[AccessKind]], Iterable[UnmetCondition]]
    remedy: Remedy
    exempt: Exemptions


def _exempt_uses(reason: str, *uses: AccessKind) -> Exemptions:
    return dict.fromkeys(uses, reason)


def _list_uses_except(*uses: AccessKind) -> tuple[AccessKind, ...]:
    return tuple(use for use in get_args(AccessKind) if use not in uses)


_NO_VERSION: Final = _exempt_uses(
    "The request specifies no version. Its inputs are checked as part of its permit.",
    "values",
    "start",
    "finish",
)
_NO_RESULT: Final[Exemptions] = {
    **_exempt_uses(
        "Nothing is sent to a partner.", *_list_uses_except("copy", "partner_key", "fetch", "look")
    ),
    "voucher": "A voucher contains no data. The members check the owners' consent to the transfer themselves.",
}
_NO_RECEIVER: Final[Exemptions] = {
    **_NO_RESULT,
    "look": "The approver is reviewing a result that can't be released yet.",
}
_NOT_SENT: Final[Exemptions] = {use: reason for use, reason in _NO_RECEIVER.items() if use != "delivery"}
_NO_PERMIT: Final[Exemptions] = {
    **_exempt_uses("This use doesn't require a permit.", "check", "look", "voucher", "rollback"),
    "read": (
        "The reader already has the data, or requests its key separately."
        " The permit is required to start the step and to record its output."
    ),
    **_exempt_uses(
        "The work is finished, so the expiration of its permit doesn't block a copy.", "copy", "delivery"
    ),
}
_NO_SHARE: Final = _exempt_uses("The node doesn't send a shared file.", *_list_uses_except("fetch"))
_WORK_STARTED: Final[Exemptions] = {
    **_NO_PERMIT,
    "finish": "Work that started under a permit may finish under that permit.",
}

# fmt: off
CONDITION_TABLE: Final = (
    # The node
    ConditionRow(version_conditions.check_node_may_sign, Remedy.OPERATOR, {
        "read": "Nothing is signed.",
        "check": "The read signs nothing. The key release and the check's result fail when they are signed.",
    }),
    ConditionRow(version_conditions.check_coalitions_available, Remedy.OPERATOR, _exempt_uses(
        "The request specifies no version. The API blocks all requests about its intent.",
        "values", "start", "finish",
    )),
    ConditionRow(receiver_conditions.check_receiver_is_member, Remedy.OPERATOR, _NO_RECEIVER),
    ConditionRow(receiver_conditions.check_asset_is_shared, Remedy.OPERATOR, _NO_SHARE),
    ConditionRow(receiver_conditions.check_share_confirmed_after_restore, Remedy.OPERATOR, _NO_SHARE),

    # The permit
    ConditionRow(permit_conditions.check_permit_not_expired, Remedy.NEW_DECISION, {
        **_WORK_STARTED, "values": "The next row applies instead.",
    }),
    ConditionRow(permit_conditions.check_work_may_continue, Remedy.NEW_DECISION, {
        **_exempt_uses("The previous row is stricter.", *_list_uses_except("values")), **_WORK_STARTED,
    }),
    ConditionRow(permit_conditions.check_permit_epoch_is_current, Remedy.NEW_DECISION, _WORK_STARTED),
    ConditionRow(permit_conditions.check_owner_policies_unchanged, Remedy.NEW_DECISION, _WORK_STARTED),
    ConditionRow(permit_conditions.check_permit_certificate, Remedy.NEW_DECISION, {
        **_exempt_uses("This node counted the votes itself.", *_list_uses_except("partner_key", "fetch")),
        **_NO_PERMIT,
    }),
    ConditionRow(permit_conditions.check_no_adverse_records, Remedy.NEW_DECISION, _NO_PERMIT),
    ConditionRow(permit_conditions.check_permit_still_has_quorum, Remedy.NEW_DECISION, _WORK_STARTED),
    ConditionRow(permit_conditions.check_no_export_under_restored_rules, Remedy.OPERATOR, {
        **_exempt_uses("Only `start` allows an export to be written.", *_list_uses_except("start")),
        **_NO_PERMIT,
    }),
    ConditionRow(permit_conditions.check_permit_filter_lists_current, Remedy.OPERATOR, {
        **_exempt_uses(
            "This use returns neither a filter list nor rows that a list filters.",
            *_list_uses_except("values", "extract"),
        ),
        **_NO_PERMIT,
    }),

    # The version, in each of its coalitions
    ConditionRow(version_conditions.check_lineage_is_valid, Remedy.NEW_VERSION, _NO_VERSION),
    ConditionRow(version_conditions.check_not_out_of_date, Remedy.NEW_VERSION, _NO_VERSION),
    ConditionRow(version_conditions.check_not_invalidated, Remedy.NEW_VERSION, _NO_VERSION),
    ConditionRow(version_conditions.check_no_failed_asset_checks, Remedy.NEW_VERSION, {
        **_NO_VERSION, "check": "A failed asset check may be rerun.",
    }),
    ConditionRow(version_conditions.check_current_rules_not_stricter, Remedy.NEW_VERSION, {
        **_NO_VERSION,
        **_exempt_uses("The step's own decision already applied the current rules.", "read", "own_key", "extract"),
        "check": "A check doesn't pass data downstream.",
        "voucher": "The carrier's output is a separate version, which must pass its own access checks.",
    }),
    ConditionRow(version_conditions.check_no_coalition_skipped, Remedy.NEW_VERSION, {
        **_NOT_SENT, "look": "The rows are not sent outside the organization.",
    }),
    ConditionRow(version_conditions.check_no_protection_lost_by_rename, Remedy.OPERATOR, _NO_RECEIVER),
    ConditionRow(version_conditions.check_applied_filter_lists_current, Remedy.OPERATOR, {
        **_NO_VERSION,
        **_exempt_uses(
            "The step that rebuilds a filter list may read a table that was filtered with that list.",
            "read", "own_key",
        ),
        **_exempt_uses("The data is not sent outside the organization.", "check", "extract", "rollback"),
        "delivery": "`sending.py` checks the lists more strictly, and exempts a list that the step itself rebuilds.",
    }),
    ConditionRow(version_conditions.check_restore_is_confirmed, Remedy.OPERATOR, {
        **_NOT_SENT, "look": "`check_result_is_current` treats every result from before a restore as outdated.",
    }),
    ConditionRow(version_conditions.check_sealed_if_required, Remedy.OPERATOR, _exempt_uses(
        "No file is sent from the store.", *_list_uses_except("copy", "fetch"),
    )),
    ConditionRow(version_conditions.check_file_was_checked, Remedy.OPERATOR, _NO_SHARE),

    # A result: a version that must be approved individually
    ConditionRow(receiver_conditions.check_result_not_declined, Remedy.NEW_VERSION, {
        **_NO_RECEIVER, "look": "The approver may view a result again after it is declined.",
    }),
    ConditionRow(receiver_conditions.check_result_is_current, Remedy.NEW_VERSION, {
        **_NO_RESULT,
        **_exempt_uses(
            "Partners continue to read the latest copy. The next row applies instead.", "partner_key", "fetch",
        ),
    }),
    ConditionRow(receiver_conditions.check_result_was_copied, Remedy.AGREEMENT, {
        **_NO_RECEIVER, "copy": "This use creates the copy that the condition requires.",
    }),
    ConditionRow(receiver_conditions.check_result_is_approved, Remedy.AGREEMENT, {
        **_NO_RECEIVER,
        **_exempt_uses(
            "The approval of a result expires within days. The previous row applies instead.",
            "partner_key", "fetch",
        ),
    }),

    # The receiver
    ConditionRow(receiver_conditions.check_query_response_receiver, Remedy.NEW_VERSION, _NO_RESULT),
    ConditionRow(receiver_conditions.check_release_covers_version, Remedy.AGREEMENT, _NO_RECEIVER),
    ConditionRow(receiver_conditions.check_asset_is_approved, Remedy.AGREEMENT, _NO_RECEIVER),
    ConditionRow(receiver_conditions.check_owner_consent, Remedy.AGREEMENT, _NO_RECEIVER),
    ConditionRow(receiver_conditions.check_cross_coalition_consent, Remedy.AGREEMENT, _NO_RECEIVER),

    # The people in the version. This row is last, so that it reveals nothing to a partner that is refused anyway.
    ConditionRow(excluded_people.check_no_excluded_people, Remedy.NEW_VERSION, {
        **_NO_RECEIVER,
        **_exempt_uses("`sending.py` refuses any rows that predate a list's change.", "delivery", "extract"),
    }),
)
# fmt: on
