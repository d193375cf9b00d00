"""Check before training that a user's own estimator will get the columns that it selects."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from sklearn.compose import ColumnTransformer

from fedkd.app.binding.column_layouts import (
    read_layouts,
)
from fedkd.app.scenario.config import Scenario
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.split.federated_data import FederatedData
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.errors import ModelError, Notice, rescope_error_key
from fedkd.models import ModelConfig
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.tabular.own_estimator import OwnEstimator
from fedkd.models.tabular.selectors import column_readers, is_positional, selected_names, selectors
from fedkd.models.training.trainer import predict_proba

_TRIAL_SAMPLES_PER_CLASS = 100


def check_own_estimators(
    scenario: Scenario, federation: FederatedData, teachers: Sequence[ModelConfig]
) -> Iterator[Notice]:
    """Try each of the user's estimators on its largest simulated client, and yield any warnings.

    Raises:
        ModelError: If one cannot get its columns, or cannot be fitted, saved and loaded.
    """
    by_size = sorted(zip(teachers, federation.clients, strict=True), key=lambda p: len(p[1].train))
    trials = {
        teacher.estimator: (teacher, client.train)
        for teacher, client in by_size
        if isinstance(teacher, SklearnModel) and teacher.is_registered and len(client.train)
    }
    headers = list(map(list, read_layouts(scenario).values())) if trials else []
    for teacher, data in trials.values():
        yield from check_selection(teacher, data.inputs, headers, scenario.data.label_column)
        classes = (np.flatnonzero(data.label == label) for label in np.unique(data.label))
        sample = np.concatenate([rows[:_TRIAL_SAMPLES_PER_CLASS] for rows in classes])
        if len(sample) < len(data):
            with suppress(ModelError):  # It may only need more rows.
                _try_estimator(teacher, data.select(np.sort(sample)), federation.class_names)
                continue
        _try_estimator(teacher, data, federation.class_names)


def _try_estimator(teacher: SklearnModel, data: Samples, class_names: Sequence[str]) -> None:
    with rescope_error_key("model", "teacher"), TemporaryDirectory() as folder:
        fitted = teacher.fit(
            data.inputs,
            data.label,
            len(class_names),
            public=data.inputs,
            seed=0,
            class_names=class_names,
        )
        fitted.save(Path(folder), class_names)
        predict_proba(teacher.load(Path(folder)), data.inputs)


def check_selection(
    teacher: ModelConfig, rows: Inputs, headers: Sequence[Sequence[str]], label: str
) -> list[Notice]:
    """Compare the columns that an estimator selects with the inputs, and return any warnings.

    No cell affects the outcome, so a deployed client reveals nothing about its rows.

    Args:
        teacher: Any teacher. Only the user's own estimators are checked.
        rows: Samples with the input columns.
        headers: All column names of each of the user's tables.
        label: The name of their label column.

    Raises:
        ModelError: If it would get other columns than it selects.
    """
    if not (isinstance(teacher, SklearnModel) and teacher.is_registered):
        return []
    if not isinstance(rows, TableRows):
        return []
    with rescope_error_key("model", "teacher"):
        own = OwnEstimator(teacher.estimator)
        for reader in column_readers(own.inner):
            if isinstance(reader, ColumnTransformer):
                _check_transformer(own, reader, rows[:0])
        named = [list(h) for h in headers if not set(h).isdisjoint(rows.columns)]
        return _check_positions(own, rows[:0], named, label)


def _check_transformer(own: OwnEstimator, transformer: ColumnTransformer, rows: TableRows) -> None:
    """Refuse a selection of columns that are not inputs, or of dtypes that are not known."""
    given = own.describe_rows(rows)
    frame = given.to_frame(rows).rename(columns=given.headings)
    own_names = {heading: name for name, heading in given.headings.items()}
    selections = []
    for _, step, selector in transformer.transformers:
        try:
            names = selected_names(selector(frame) if callable(selector) else selector, [*frame])
            names = [own_names.get(name, name) for name in names]
            unavailable = [name for name in names if name not in rows.columns]
            is_available = not unavailable or callable(selector) or step == "drop"
        except LookupError:
            unavailable = selector
            is_available = False
        if not is_available:
            message = f"$key is $value, which selects {unavailable!r}, but the input columns are "
            hint = "Select only those, or list all that it needs in `data.input_columns`."
            raise own.error(f"{message}{format_truncated(rows.columns)}.", hint, "missing_columns")
        selections.append(names)
    lost = [name for name in rows.columns if not any(name in names for names in selections)]
    if transformer.remainder != "drop":  # It is usually meant for the numbers.
        lost = [name for name in lost if name in rows.categorical]
    pairs = zip(selectors(transformer), selections, strict=True)
    finds_nothing = any(callable(selector) and not names for selector, names in pairs)
    if finds_nothing and not all(name in own.layout and own.layout[name].dtype for name in lost):
        message = "$key is $value, in which a column selector finds nothing, and none finds "
        hint = "The dtypes of a file are not known. Select the columns by name."
        raise own.error(f"{message}{format_truncated(lost)}.", hint, "unknown_dtypes")


def _check_positions(
    own: OwnEstimator, rows: TableRows, headers: Sequence[list[str]], label: str
) -> list[Notice]:
    """Refuse positions that would shift, and explain those that could be counted in two ways."""
    by_reader = list(map(selectors, column_readers(own.inner)))
    has_positions = any(is_positional(selector) for found in by_reader for selector in found)
    selects_in_code = not all(by_reader)
    inputs = list(rows.columns)
    is_shifted = any([name for name in header if name != label] != inputs for header in headers)
    if has_positions and is_shifted and not own.layout:
        message = "$key is $value, which selects columns by position, but the file's columns "
        message += f"differ from the inputs {format_truncated(inputs)}."
        raise own.error(message, "Select the columns by name.", "column_positions")
    is_plain = all(header == [*inputs, label] for header in headers)
    if is_plain or not (has_positions or selects_in_code):
        return []
    names = [name for name, _ in own.describe_rows(rows).columns]
    numbered = [f"{index} is {name!r}" for index, name in enumerate(names)]
    text = f"If the teacher selects columns by position, {format_truncated(numbered)}."
    if unused := [name for name in names if name not in inputs]:
        text += f" It gets zeros for {format_truncated(unused)}, which `data.input_columns` omits."
    return [Notice(text, code="column_positions", columns=names)]
