"""Teachers with scikit-learn's interface that are not built in, such as pipelines or XGBoost.

Like a module, such an estimator is known by the name of a registered function that returns it.
Only that function sets its arguments. They can name files and code, so no job or saved model may.

It gets the rows as the user passed them, so that a pipeline finds its columns. Only an estimator
that treats all columns alike can get the scaled and one-hot encoded rows of the built-in ones.
"""

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn.base import clone
from sklearn.compose import ColumnTransformer
from sklearn.dummy import DummyClassifier
from sklearn.preprocessing import OneHotEncoder

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.disk import (
    raise_if_disk_full,
)
from fedkd._utils.model_records import corrupt_model_error
from fedkd._utils.user_code import find_function, short_name
from fedkd.data.labels import LabelSpec
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import ModelError
from fedkd.models.tabular.estimator_file import check_saved_versions, read_trusted_estimator
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.tabular.selectors import (
    accepts_encoding,
    column_readers,
    needs_preprocessing,
    parts,
    selectors,
)
from fedkd.models.tabular.user_rows import Layout, RowFormat
from fedkd.models.training.rare_features import RARE_CATEGORY

_KEY = "model.estimator"
_TOY_SAMPLES_PER_CLASS = 30
_TOY_WORDS_PER_TEXT = 20
_Cells = dict[str, Any]  # some cells of one row, by column
_UNSEEN_CODE = "987654321"  # a category that is valid as a string and as a number


@dataclass(frozen=True)
class FactoryWithLayout:
    """A function that returns an estimator, and the user's table that it was written for."""

    factory: Callable[[], Any]
    layout: Layout

    def __call__(self) -> Any:
        """Return the estimator."""
        return self.factory()


class OwnEstimator:
    """A registered estimator, which sees consecutive class indices even if a client lacks some.

    Args:
        name: The name of the function that returns it.
        seed: Any ``random_state`` that is not set.

    Attributes:
        inner: The estimator.
        layout: The columns of the user's table, or nothing if only the inputs are known.
        format: The table that it was fitted on, or None for encoded rows.

    Raises:
        ModelError: If it predicts no probabilities, or cannot be built.
    """

    def __init__(self, name: str, seed: int = 0) -> None:
        self.name = name
        self.classes_: Int64Array = np.arange(0)
        self.format: RowFormat | None = None
        try:
            factory = find_function(name, _KEY)
            self.inner = clone(factory())
        except (TypeError, ValueError) as error:
            raise self.error(f"Cannot build $key $value. {error}") from error
        if not hasattr(self.inner, "predict_proba"):
            hint = "Wrap it in `CalibratedClassifierCV`."
            raise self.error("$key is $value, which has no `predict_proba`.", hint)
        for key, value in self.inner.get_params().items():
            if key.endswith("random_state") and value is None:
                self.inner.set_params(**{key: seed % 2**31})
        self.layout = factory.layout if isinstance(factory, FactoryWithLayout) else {}
        _adapt_parts(self.inner)

    def describe_rows(self, rows: TableRows) -> RowFormat:
        """Return the format in which the user passed these rows."""
        readers = list(column_readers(self.inner))
        is_vector_column = self.layout.keys().isdisjoint(rows.columns)
        keeps_positions = bool(readers) and not is_vector_column
        layout = {n: t for n, t in self.layout.items() if keeps_positions or n in rows.columns}
        # Sites may share a pipeline that selects a column in the spelling that they have in common.
        named = [n for r in readers for s in selectors(r) for n in np.ravel(np.array(s, object))]
        layout |= {n: layout[n]._replace(heading=None) for n in layout if n in named}
        result = RowFormat.fit(rows, layout)
        if any(callable(selector) for reader in readers for selector in selectors(reader)):
            # A suppressed code or a synthetic row's gap would turn these columns into floats,
            # which a selector of their dtype would skip.
            whole = [n for n, c in layout.items() if c.dtype == "bool" or "int" in str(c.dtype)]
            return result.updated(whole, fills_missing=True)
        return result

    def fit(
        self,
        rows: Any,
        label: Int64Array,
        encoder: TableEncoder | None,
        class_names: Sequence[str] = (),
        shape: Sequence[int] = (),
    ) -> OwnEstimator:
        """Fit the rows in the first format that the estimator can read.

        Args:
            rows: The training rows or texts.
            label: Their class indices, shape (num_samples,).
            encoder: The public categories, and the built-in estimators' encoding. None for texts.
            class_names: The names of all classes, by which ``class_weight`` may refer to them.
            shape: The shape of one sample, if the rows are flattened arrays.

        Raises:
            ModelError: If it cannot be fitted in any format.
        """
        self.classes_, indices = np.unique(label, return_inverse=True)
        if len(self.classes_) == 1:  # Most estimators refuse that.
            self.inner = DummyClassifier()
        for part in _weighted_parts(self.inner):
            part.set_params(class_weight=self._renumber(part.class_weight, class_names))
        errors = []
        for candidate in self._formats(rows, shape) if encoder else [None]:
            self.format = candidate
            self.inner = clone(self.inner)
            try:
                self.inner.fit(self._features(rows, encoder), indices)
            except Exception as error:  # It depends on the estimator's own code.
                raise_if_disk_full(error)
                errors.append(error)
            else:
                self._guard_queries(rows[:1], encoder)
                return self
        hint = "Check that it fits a site's table without the label, and encodes any strings."
        hint = hint if encoder else "Check that it fits a list of texts, as `TfidfVectorizer` does."
        cause = f"{type(errors[0]).__name__}: {errors[0]}"
        raise self.error(f"Cannot fit $key $value. {cause}", hint) from errors[0]

    def _renumber(self, weights: dict[Any, float], class_names: Sequence[str]) -> dict[int, float]:
        """Key a ``class_weight`` by the consecutive indices that the estimator is fitted on.

        Its keys are the user's labels or, failing that, indices into ``class_names``.
        """
        for labels in (LabelSpec().decode(class_names), class_names, range(len(class_names))):
            if weights.keys() <= set(labels):
                seen = [labels[index] for index in self.classes_]
                return {index: weights.get(name, 1.0) for index, name in enumerate(seen)}
        message = f"$key $value has a `class_weight` for {list(weights)}."
        raise self.error(message, f"Use the classes {list(class_names)}.", "unknown_class_weight")

    def _formats(self, rows: TableRows, shape: Sequence[int]) -> Iterator[RowFormat | None]:
        """Yield the formats to try, starting with the one closest to the user's table."""
        if needs_preprocessing(self.inner):
            yield None
            return
        given = self.describe_rows(rows)
        if len(shape) > 1:  # Time series libraries would read a flat row as one long channel.
            yield given.model_copy(update={"shape": tuple(shape)})
        # Suppression and synthetic rows bring cells that the user's table did not have.
        frame = given.to_frame(rows)
        filled = given.updated(set(frame.columns[frame.isna().any()]), fills_missing=True)
        for name, column in given.inputs.items():
            if column.values[-1] == RARE_CATEGORY:
                filled = filled.updated([name], accepted=column.values[:-1])
        for as_array in (given.as_array, not given.as_array):
            yield given.model_copy(update={"as_array": as_array})
            if filled != given:
                yield filled.model_copy(update={"as_array": as_array})
        is_numeric = all(map(pd.api.types.is_numeric_dtype, frame.dtypes))
        if accepts_encoding(self.inner) and not is_numeric:
            yield None

    def _guard_queries(self, row: TableRows, encoder: TableEncoder | None) -> None:
        """Find the missing values and unseen categories that it refuses, to replace them later.

        Queries have the gaps and categories of all sites. Deciding now, rather than when a batch
        fails, keeps each prediction independent of the other rows.
        """
        if self.format is None or encoder is None:
            return
        gaps = {name: "" if name in row.categorical else np.nan for name in row.columns}
        if self._refused(row, [gaps]):
            refused = [gaps]
            if list(column_readers(self.inner)):  # It may impute some columns but not others.
                refused = self._refused(row, [{name: gap} for name, gap in gaps.items()])
            self.format = self.format.updated(set().union(*refused), fills_missing=True)
        fields = to_data_schema(row.schema).fields
        unseen = [{field.name: _UNSEEN_CODE} for field in fields if field.kind == "category"]
        for (name,) in self._refused(row, unseen):
            seen = list(map(str, self.format.inputs[name].values))
            public = sorted(set(encoder.categories[name]).difference(seen, [""]))
            refused = self._refused(row, [{name: value} for value in public])
            accepted = [*seen, *(value for value in public if {name: value} not in refused)]
            self.format = self.format.updated([name], accepted=accepted)

    def _refused(self, row: TableRows, changes: Sequence[_Cells]) -> list[_Cells]:
        """Return the changes to a training row after which the estimator cannot predict it."""
        if not (changes and self.format):
            return []

        def can_predict(queries: Any) -> bool:
            with suppress(Exception), warnings.catch_warnings(action="ignore"):
                return bool(np.isfinite(self.inner.predict_proba(queries.copy())).all())
            return False

        arrays = {
            name: np.array([change.get(name, cells[0]) for change in changes], cells.dtype)
            for name, cells in row.arrays().items()
        }
        queries = self.format.convert(TableRows.from_arrays(arrays, row.data_schema))
        if can_predict(queries):
            return []
        return [change for i, change in enumerate(changes) if not can_predict(queries[i : i + 1])]

    def _features(self, rows: Any, encoder: TableEncoder | None) -> Any:
        if encoder is None:
            return list(rows)
        return self.format.convert(rows) if self.format else encoder.transform(rows)

    def predict_proba(self, rows: Any, encoder: TableEncoder | None) -> Float64Array:
        """Return the probabilities of ``classes_``, shape (num_samples, num_seen_classes)."""
        features = self._features(rows, encoder)
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Found unknown categories")
                return np.asarray(self.inner.predict_proba(features), np.float64)
        except Exception as error:  # It depends on the estimator's own code.
            hint = "It must accept all values in the columns' ranges, also those of other sites."
            raise self.error(f"$key $value cannot predict. {error}", hint) from error

    def to_bytes(self) -> bytes:
        """Serialize ``inner``, or raise :class:`ModelError` if skops cannot save and load it."""
        skops = import_module("skops.io")  # slow import
        try:
            data = skops.dumps(self.inner)
            skops.loads(data, trusted=skops.get_untrusted_types(data=data))
        except Exception as error:  # It depends on the estimator's own code.
            hint = "Replace lambdas and local classes with ones that can be imported, and "
            hint += "pandas objects in its attributes with lists."
            raise self.error(f"skops cannot save $key $value ({error}).", hint) from error
        return bytes(data)

    @property
    def record(self) -> dict[str, Any]:
        """The metadata that :meth:`load` needs besides the skops file of ``inner``."""
        rows = self.format.model_dump() if self.format else None
        return {"name": self.name, "classes": self.classes_.tolist(), "format": rows}

    @classmethod
    def load(
        cls, file: Path, record: dict[str, Any], encoder: TableEncoder | None, num_classes: int
    ) -> OwnEstimator:
        """Read a file with the types that skops trusts, or that a toy fit of the estimator has.

        The file thus cannot choose what is imported or fitted. Its arrays are not checked, so
        it must come from the installed release of scikit-learn, or from one that is converted.
        """
        check_saved_versions(file, allow_earlier=True)
        find_function(record["name"], _KEY)  # Its error says how to register the function.
        estimator = cls(record["name"])
        classes = np.intersect1d(record["classes"], np.arange(num_classes)).astype(np.int64)
        if classes.tolist() != record["classes"]:
            raise corrupt_model_error("estimator", file, "its classes are unknown")
        estimator.classes_ = classes
        try:
            if record.get("format"):
                estimator.format = RowFormat.model_validate(record["format"])
            features = estimator._made_up_features(encoder)
            trusted = estimator._fitted_types(features.copy())  # A step may work in place.
            estimator.inner = read_trusted_estimator(file, trusted, features)
        except Exception as error:  # An arbitrary state can make the libraries raise anything.
            check_saved_versions(file, allow_earlier=False)
            raise corrupt_model_error("estimator", file, str(error)[:200].rstrip(".")) from error
        return estimator

    def _made_up_features(self, encoder: TableEncoder | None) -> Any:
        """Return enough rows for a toy fit, in the format that the estimator was fitted on."""
        if encoder is None:
            shape = _TOY_SAMPLES_PER_CLASS * len(self.classes_), _TOY_WORDS_PER_TEXT
            words = np.random.default_rng(0).integers(shape[0] * 2, size=shape)
            return [" ".join(f"word{number}" for number in row) for row in words]
        count = _TOY_SAMPLES_PER_CLASS * len(self.classes_) + encoder.dim
        if self.format:
            return self.format.convert(self.format.made_up_rows(encoder.probe_rows(), count))
        return np.random.default_rng(0).random((count, encoder.dim), np.float32)

    def _fitted_types(self, features: Any) -> list[str]:
        """Fit made-up rows, and return the estimator's types that skops does not trust."""
        skops = import_module("skops.io")
        for part in _weighted_parts(self.inner):  # The made-up rows lack the user's labels.
            part.set_params(class_weight=None)
        # If it refuses such rows, the types of its unfitted parts often suffice.
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            self.inner.fit(features, np.arange(len(features)) % len(self.classes_))
        return list(skops.get_untrusted_types(data=skops.dumps(self.inner)))

    def error(self, message: str, hint: str | None = None, code: str | None = None) -> ModelError:
        """Return an error whose ``$key`` and ``$value`` name this estimator."""
        return ModelError(message, key=_KEY, value=short_name(self.name), hint=hint, code=code)


def _weighted_parts(estimator: Any) -> list[Any]:
    """Return the parts of an estimator that have a weight for each class."""
    return [p for p in parts(estimator) if isinstance(getattr(p, "class_weight", None), dict)]


def _adapt_parts(estimator: Any) -> None:
    """Change, in place, the arguments of a pipeline that could only make a federation fail."""
    for part in parts(estimator):
        if isinstance(part, OneHotEncoder) and part.handle_unknown == "error":
            part.handle_unknown = "ignore"  # Queries have the other sites' categories.
        elif isinstance(part, ColumnTransformer):  # skops cannot save `X.columns[...]`.
            part.transformers = [
                (name, step, list(used) if isinstance(used, pd.Index | pd.Series) else used)
                for name, step, used in part.transformers
            ]
