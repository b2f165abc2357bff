"""A data frame of Spark that a block of `comity.step` writes to an asset with `load` and `save`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from comity.protocol.spelling import asset_spelled
from comity.steps.course.course import Course
from comity.steps.course.versions import NewVersion
from comity.steps.project_stores import spark_frames
from comity.steps.project_stores.enforceable import Held
from comity.steps.project_stores.kept_content import loaded_content
from comity.steps.project_stores.stored_table import narrowed, within_permit
from comity.steps.python_api.assets import Asset
from comity.steps.storage.port import with_older_rows
from comity.steps.tables.formats import unwritable
from comity.steps.tables.seen_tables import seen_in


class SavedFrame:
    """The permitted part of a frame. It waits in Spark until the block ends."""

    def __init__(self, course: Course, asset: Asset, frame: Any) -> None:
        self._course, self._asset, self._frame, self._subjects = course, asset, frame, None
        if not course.has_permit:
            return
        permitted = course.begun(course.permitted(asset_spelled(asset.name), asset.partition)).permitted
        self._held = Held(course.answer, permitted, asset.columns or (), asset.load)
        self._frame, self._given = narrowed(frame, [permitted], self._held, lambda _: None, had_data=True)
        if asset.subject:
            self._frame, subjects = spark_frames.frame_subjects(self._frame, asset.subject, {"": {}})
            self._subjects = subjects[""]

    def commit(self, load: Callable[[], object]) -> NewVersion | None:
        """Save the frame, check what the store has afterwards, and have that recorded."""
        frame, asset = self._frame, self._asset
        hides = self._course.has_permit and self._given.restricted is not None
        with spark_frames.without_values() if hides else nullcontext():
            if asset.save is not None:
                asset.save(frame)
        if not self._course.has_permit:
            return None
        held, given, loaded = self._held, self._given, load()
        if given.is_counted:
            spark_frames.release(frame, loaded)
        found, seen = loaded_content(loaded)[0], seen_in(spark_frames.with_all_columns(frame, load))
        if seen is None or found.bound_by == "nothing":
            raise unwritable("output_not_bound", "`load` returns no table", asset=held.permitted.asset)
        found = replace(
            spark_frames.as_applied(within_permit(found, seen, held, given)), subjects=self._subjects
        )
        found = with_older_rows(found, kept=not given.is_counted or found.rows > given.rows)
        return self._course.record_kept({asset.slot: found}, given.restricted)[0]
