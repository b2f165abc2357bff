"""Finds linear relations between a table's numeric columns, such as `change = after - before`.

Sums of related columns cancel out, so together they can reveal the rows that only some of them include. The search is a
stepwise regression of each column on the others. It tolerates rounding, missing values and some rows that deviate.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from comity.protocol.pooling.terms import GROUP_SIZE_MIN
from comity.steps.pooling.layers import Array, np

RESIDUAL_MAX: Final = 0.05
"""Columns are related if they predict one of them to within this fraction of its standard deviation."""
SAMPLE_ROWS: Final = 500
CANDIDATES_MAX: Final = 100
"""Predictors tried per column. The limit keeps the search fast in a table with thousands of columns."""
_FORCED_STEPS: Final = 3
"""The first predictors are added unconditionally: `before` alone may explain nothing of `change`."""
_F_TO_ENTER: Final = 4
_REMOVAL_FACTOR: Final = 1.5
"""A predictor is not part of the relation if the squared error grows by less than this factor without it."""
_EXTREME: Final = 5
"""Values this many interdecile ranges from the median would dominate the fit, so the fit ignores them."""
_OUTLIER: Final = 6
"""Rows with this many times the median residual are trimmed. That is four standard deviations of normal noise."""
_TRIM_ROUNDS: Final = 5
_EXCEPTION: Final = 10
"""A row with this many times the standard error is an exception to the relation."""
_ROUNDED_SHARE: Final = 0.1
"""If more than this share of the rows deviates only slightly, the deviations are rounding rather than exceptions."""
_SLIGHT: Final = 3 * RESIDUAL_MAX
_COVERAGE: Final = 0.25
"""The predictors must be present in this share of the sample. Among fewer rows, columns can fit by chance."""
_PRECISION: Final = 1e-6
"""Relative differences below this come from floating-point storage."""


class NumericColumn(NamedTuple):
    """A numeric column as two arrays: `values`, which has 0 for nulls, and `is_filled`, which is false for nulls."""

    values: Array
    is_filled: Array

    def read(self, rows: Array, missing: float) -> Array:
        return np.where(self.is_filled[rows], self.values[rows], missing)


class LinearRelation(NamedTuple):
    """Linearly related columns, and the positions of the rows for which the relation does not hold."""

    columns: frozenset[str]
    exceptions: Array


def select_connected(name: str, relations: Sequence[LinearRelation]) -> list[LinearRelation]:
    """Return the linear relations that involve the column `name`, directly or through a chain of shared columns."""
    names = frozenset([name])
    while True:
        connected = [relation for relation in relations if relation.columns & names]
        if collect_columns(connected) <= names:
            return connected
        names = collect_columns(connected)


def collect_columns(relations: Iterable[LinearRelation]) -> frozenset[str]:
    return frozenset(name for relation in relations for name in relation.columns)


class RelationFinder:
    """A search for linear relations between the numeric columns of one table version.

    `shuffled` lists the table's row indexes in the order in which they are sampled.
    """

    def __init__(self, columns: Mapping[str, NumericColumn], shuffled: Array) -> None:
        self._columns = columns
        self._common_sample = shuffled[:SAMPLE_ROWS].copy()
        self._samples = {
            name: shuffled[column.is_filled[shuffled]][:SAMPLE_ROWS].copy()
            for name, column in columns.items()
        }
        self._relations = list(self._search_relations(list(columns)))
        self._by_subset: dict[frozenset[str], list[LinearRelation]] = {}

    def find_related(self, name: str) -> frozenset[str]:
        """Return the columns related to a column, including itself, or an empty set if there are none."""
        return collect_columns(select_connected(name, self._relations))

    def find_relations(self, name: str, available: Iterable[str]) -> list[LinearRelation]:
        """Return the linear relations that connect the column `name` to other columns, directly or indirectly.

        Apart from `name`, the relations use only the columns listed in `available`.
        """
        related = self.find_related(name)
        subset = related & {name, *available}
        if subset not in self._by_subset:
            relations = [relation for relation in self._relations if relation.columns <= subset]
            if subset != related:
                # Two relations that share an unavailable column imply a third relation without it.
                relations += self._search_relations([other for other in self._columns if other in subset])
            self._by_subset[subset] = relations
        return select_connected(name, self._by_subset[subset])

    def _search_relations(self, names: Sequence[str]) -> Iterator[LinearRelation]:
        names = [name for name in names if len(self._samples[name]) >= GROUP_SIZE_MIN]
        for candidates in self._list_candidates(names) if names[1:] else ():
            rows = self._samples[candidates[0]]
            is_complete = all(self._columns[name].is_filled[rows].all() for name in candidates)
            # A total may treat its missing parts as zero.
            for missing in (np.nan,) if is_complete else (np.nan, 0.0):
                sample, center, scale = _standardize(self._read_matrix(candidates, rows, missing))
                regression = _Regression(sample)
                if regression.fit():
                    used = [0, *regression.predictors]
                    columns = [candidates[index] for index in used]
                    values = (self._read_matrix(columns, slice(None), missing) - center[used]) / scale[used]
                    values[~self._columns[columns[0]].is_filled] = np.nan
                    yield LinearRelation(
                        frozenset(columns), np.flatnonzero(regression.flag_exceptions(values))
                    )

    def _list_candidates(self, names: Sequence[str]) -> Iterator[list[str]]:
        """For each column in `names`, yield a list: the column's name, then the columns to try as its predictors.

        The first predictors are the column's neighbors in `names`. The rest are the columns that correlate most
        strongly with it.
        """
        sample = np.nan_to_num(_standardize(self._read_matrix(names, self._common_sample, np.nan))[0])
        for index, name in enumerate(names):
            scores = abs(sample[:, index] @ sample)
            scores[abs(np.arange(len(names)) - index) <= CANDIDATES_MAX // 4] = np.inf
            best: list[int] = np.argsort(-scores, kind="stable")[: CANDIDATES_MAX + 1].tolist()
            yield [name, *(names[other] for other in best if other != index)]

    def _read_matrix(self, names: Sequence[str], rows: Array, missing: float) -> Array:
        return np.array([self._columns[name].read(rows, missing) for name in names], float).T


def _standardize(sample: Array) -> tuple[Array, Array, Array]:
    """Return the z-scores of a sample, with NaN for extreme values, and each column's center and scale."""
    last = np.maximum((~np.isnan(sample)).sum(0) - 1, 0)
    deciles = np.array([last // 10, last // 2, last - last // 10])
    low, median, high = np.take_along_axis(np.sort(sample, 0), deciles, 0)
    is_used = abs(sample - median) <= np.where(high > low, _EXTREME * (high - low), np.inf)
    counts = np.maximum(is_used.sum(0), 1)
    center = median + np.where(is_used, sample - median, 0).sum(0) / counts
    scale = np.sqrt((np.where(is_used, sample - center, 0) ** 2).sum(0) / counts)
    scale[scale == 0] = 1
    return np.where(is_used, (sample - center) / scale, np.nan), center, scale


class _Regression:
    """A stepwise regression of a sample's first column on its other columns."""

    def __init__(self, sample: Array) -> None:
        self._is_known = ~np.isnan(sample)
        self._values = np.nan_to_num(sample)
        self._sample = sample
        self.predictors: list[int] = []
        self._filter_rows(self._is_known[:, 0])

    def fit(self) -> bool:
        """Select the predictors, and return whether they determine the first column."""
        for _ in range(_TRIM_ROUNDS):
            while self._add_predictor():
                pass
            residuals = abs(self._solve_least_squares(self.predictors)[1])
            is_typical = residuals <= _OUTLIER * np.median(residuals) + _PRECISION
            if is_typical.all() or not self._has_enough_rows(is_typical.sum(), len(self.predictors)):
                break
            # Trimming a mostly constant column would leave nothing to predict.
            remaining = self._values[is_typical, 0]
            if np.count_nonzero(remaining != np.median(remaining)) < GROUP_SIZE_MIN:
                break
            self._filter_rows(is_typical)
        if self._estimate_variance(self.predictors) >= RESIDUAL_MAX**2 * self._values[:, 0].var():
            return False
        limit = _REMOVAL_FACTOR * self._estimate_variance(self.predictors)
        for predictor in self.predictors[::-1]:
            others = [other for other in self.predictors if other != predictor]
            if self._estimate_variance(others) <= limit:
                self.predictors = others
        return self._is_valid_without_trimming()

    def _is_valid_without_trimming(self) -> bool:
        """Check whether the regression still explains most rows if the outliers that fitting dropped are restored.

        The check skips rows in which the predicted column equals its own median. Without that rule, two unrelated
        boolean columns that are rarely true would appear to predict each other.
        """
        values = self._sample[:, [0, *self.predictors]]
        values = values[~np.isnan(values).any(1)]
        informative = values[values[:, 0] != np.median(values[:, 0])]
        is_close = self._compute_errors(informative) <= _SLIGHT * self._values[:, 0].std()
        return bool(2 * is_close.sum() > len(is_close) and is_close.sum() > len(self.predictors) + 1)

    def _compute_errors(self, values: Array) -> Array:
        weights, _ = self._solve_least_squares(self.predictors)
        return abs(values[:, 0] - weights[0] - values[:, 1:] @ weights[1:])

    def flag_exceptions(self, values: Array) -> Array:
        """Flag the rows that the regression doesn't explain. `values` has the target column, then the predictors."""
        errors = self._compute_errors(values)
        # The fit is less precise far from the sample's center.
        leverage = 1 + abs(values).max(1) / len(self._values) ** 0.5
        deviates = errors > _EXCEPTION * self._estimate_variance(self.predictors) ** 0.5 * leverage
        largest_term = abs(self._solve_least_squares(self.predictors)[0][1:]).max(initial=1)
        is_slight = deviates & (errors <= _SLIGHT * largest_term)
        is_rounded = is_slight.sum() > max(GROUP_SIZE_MIN, _ROUNDED_SHARE * np.isfinite(errors).sum())
        return deviates & ~is_slight if is_rounded else deviates

    def _add_predictor(self) -> bool:
        basis = np.linalg.qr(self._build_design_matrix(self.predictors))[0]
        residuals = self._values - basis @ (basis.T @ self._values)
        squares = (residuals**2).sum(0)
        rows = len(residuals)
        has_residual = squares > _PRECISION**2 * rows
        is_usable = has_residual & self._has_enough_rows(self._is_known.sum(0), len(self.predictors) + 1)
        usable = np.flatnonzero(is_usable[1:]) + 1
        if not (has_residual[0] and len(usable)):
            return False
        gains = (residuals[:, 0] @ residuals)[usable] ** 2 / squares[usable]
        degrees_of_freedom = rows - len(self.predictors) - 2
        is_significant = gains.max() * degrees_of_freedom >= _F_TO_ENTER * (squares[0] - gains.max())
        if len(self.predictors) >= _FORCED_STEPS and not is_significant:
            return False
        self.predictors.append(int(usable[gains.argmax()]))
        self._filter_rows(self._is_known[:, self.predictors[-1]])
        return True

    def _has_enough_rows(self, rows: Array, predictors: int) -> Array:
        return rows >= max(GROUP_SIZE_MIN, 2 * predictors + 1, _COVERAGE * len(self._sample))

    def _filter_rows(self, is_kept: Array) -> None:
        self._is_known, self._values = self._is_known[is_kept], self._values[is_kept]

    def _build_design_matrix(self, predictors: list[int]) -> Array:
        return np.column_stack([np.ones(len(self._values)), self._values[:, predictors]])

    def _solve_least_squares(self, predictors: list[int]) -> tuple[Array, Array]:
        """Return the least-squares weights, starting with the intercept, and the residuals."""
        design = self._build_design_matrix(predictors)
        weights = np.linalg.lstsq(design, self._values[:, 0], rcond=None)[0]
        return weights, self._values[:, 0] - design @ weights

    def _estimate_variance(self, predictors: list[int]) -> float:
        residuals = self._solve_least_squares(predictors)[1]
        return max(float(residuals @ residuals) / (len(residuals) - len(predictors) - 1), _PRECISION**2)
