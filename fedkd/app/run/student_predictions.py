"""Predictions of a saved student for data files and literal values, as text or as a table."""

import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, groupby, repeat
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.logs import collect_warnings
from fedkd.app.run.prediction_files import check_output, write_output
from fedkd.app.run.predictors import load_predictor
from fedkd.app.run.saved_students import find_student_dir
from fedkd.columns.dataframes import from_columns
from fedkd.columns.names import column_name
from fedkd.data.boilerplate import Boilerplate
from fedkd.data.readers.conforming import lenient_columns
from fedkd.data.readers.images import find_images
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import SUFFIXES, AllColumns, ColumnNames
from fedkd.data.types import concat_inputs, get_input_type
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.text import Texts
from fedkd.errors import DataError, Notice, abridge, closest, rescope_error_key

_MAX_PRINTED_WIDTH = 1000  # of the text beside a prediction
_ARGUMENTS = "the arguments"


@dataclass(frozen=True)
class InputPart:
    """The samples of one data file, or of consecutive literal values.

    Attributes:
        origin: The file as the user named it, or a description of the literal values.
        inputs: The valid samples.
        columns: The columns that they were read from.
        is_valid: Whether each row has a valid sample, shape (num_rows,).
        warnings: Warnings about the other rows, which get no prediction, and unreadable cells.
    """

    origin: str
    inputs: Inputs
    columns: Sequence[str]
    is_valid: Sequence[bool]
    warnings: Sequence[Notice] = ()


def predict_arguments(
    run: Path,
    arguments: Sequence[str],
    method: str | None = None,
    text: str | None = None,
    *,
    header: bool = False,
    boilerplate_from: Path | None = None,
    abstain_below: float | None = None,
) -> list[str]:
    """Format a student's predictions for data files, or for one value per input column.

    Args:
        run: A run directory or a saved student.
        arguments: Paths of data files and literal values, in any order.
        method: Name of the method whose student predicts, or None for the first method.
        text: Name of the files' text column, if it differs from the student's.
        header: Whether a classifier's lines start with the column titles.
        boilerplate_from: A data file of the site's texts, whose shared passages are removed first.
        abstain_below: Predict no class unless one reaches this probability.

    Returns:
        The lines to print, followed by the coverage check's warnings as ``Notice`` objects.

    Raises:
        DataError: If a file is invalid, or the values do not fill the student's input columns.
    """
    student = find_student_dir(run, method)
    parts = _read_arguments(student, arguments, text)
    inputs = concat_inputs(part.inputs for part in parts)
    inputs = _without_boilerplate(inputs, student, boilerplate_from, text)
    predictor = load_predictor(student, abstain_below)
    names = [abridge(n, _MAX_PRINTED_WIDTH) for n in _display_names(inputs, _valid_rows(parts))]
    return [
        *predictor.format(inputs, names, header=header),
        *predictor.check(inputs, _by_origin(parts)),
        *(notice for part in parts for notice in part.warnings),
    ]


def write_predictions(
    run: Path,
    arguments: Sequence[str],
    output: Path,
    *,
    method: str | None = None,
    text: str | None = None,
    boilerplate_from: Path | None = None,
    abstain_below: float | None = None,
) -> list[str]:
    """Write one row per sample, in input order, with its IDs, prediction and all probabilities.

    Every column of a file that the student does not read is copied, so that IDs are kept without
    naming them. ``row`` numbers the samples from 1, within each ``file`` if there are several.
    A blank or invalid row keeps its place, with empty predictions and a warning. A sample on which
    the student abstains has probabilities, but no prediction.

    Args:
        run: A run directory or a saved student.
        arguments: Paths of data files and literal values, in any order.
        output: The CSV or Parquet file to write.
        method: Name of the method whose student predicts, or None for the first method.
        text: Name of the files' text column, if it differs from the student's.
        boilerplate_from: A data file of the site's texts, whose shared passages are removed first.
        abstain_below: Predict no class unless one reaches this probability.

    Returns:
        A line to print, followed by the coverage check's warnings as ``Notice`` objects.

    Raises:
        DataError: If an input is invalid, or ``output`` has another format, holds anything but
            predictions or cannot be written.
    """
    import pandas as pd  # noqa: PLC0415  # slow import

    files = map(Path, filter(_is_data_file, arguments))
    check_output(output, chain(files, filter(None, [boilerplate_from])))
    student = find_student_dir(run, method)
    parts = _read_arguments(student, arguments, text)
    inputs = concat_inputs(part.inputs for part in parts)
    inputs = _without_boilerplate(inputs, student, boilerplate_from, text)
    predictor = load_predictor(student, abstain_below)
    predicted = predictor.tabulate(inputs)
    copies = []
    for part in parts:
        num_rows = len(part.is_valid)
        position: dict[str, Any] = {"file": [part.origin] * num_rows} if len(parts) > 1 else {}
        position["row"] = range(1, num_rows + 1)
        copies.append(defaultdict(partial(repeat, None, num_rows), position | _other_columns(part)))
    names = dict.fromkeys(chain.from_iterable(copies))
    table = from_columns({name: [cell for own in copies for cell in own[name]] for name in names})
    for name in predicted.keys() & set(table.columns):  # as when the input is an earlier output
        table = table.rename(columns={name: f"input_{name}"})
    # As objects, integer labels do not become floats beside a missing one.
    answers = pd.DataFrame(predicted, index=_valid_rows(parts)).astype({"prediction": object})
    write_output(table.join(answers), output)
    num_unsure = answers.prediction.isna().sum()
    unsure = (
        f" {num_unsure:,} of them are empty, since the student is unsure." if num_unsure else ""
    )
    return [
        f"Wrote {len(inputs):,} predictions to {output}.{unsure}",
        *predictor.check(inputs, _by_origin(parts)),
        *(notice for part in parts for notice in part.warnings),
    ]


def _without_boilerplate(
    inputs: Inputs, student: Path, file: Path | None, text: str | None
) -> Inputs:
    """Remove the passages that the texts of a site's ``file`` share, if there is such a file."""
    if file is None:
        return inputs
    if not isinstance(inputs, Texts):
        message = "$key only applies to texts, but the student has $value inputs."
        raise DataError(message, key="--boilerplate-from", value=inputs.name, hint="Omit it.")
    if file.suffix.lower() not in SUFFIXES or not file.is_file():
        message = f"$key must be a data file that ends in {', '.join(SUFFIXES)}, but it is $value."
        raise DataError(message, key="--boilerplate-from", value=str(file))
    (known,) = _read_arguments(student, [str(file)], text)
    return Texts(Boilerplate.find(known.inputs).remove(inputs))


def _valid_rows(parts: Sequence[InputPart]) -> list[int]:
    """Return the index of each sample among all rows, of which some may be blank or invalid."""
    return [int(row) for row in np.flatnonzero(np.concatenate([p.is_valid for p in parts]))]


def _display_names(inputs: Inputs, rows: Sequence[int]) -> list[str]:
    """Name the samples. One that is only known by its number gets that of its row."""
    return [
        f"sample {rows[index] + 1}" if name == f"sample {index + 1}" else name
        for index, name in enumerate(inputs.display_names())
    ]


def _other_columns(part: InputPart) -> dict[str, Any]:
    """Return the columns of a file that are not inputs, or else what identifies each sample."""
    from fedkd.data.readers.files import read_files  # noqa: PLC0415  # imports pyarrow

    if part.origin == _ARGUMENTS:
        return {"input": list(part.inputs.display_names())}
    if part.origin.lower().endswith(".npz"):
        return {}
    columns = AllColumns(counts_blank_rows=True, spellings=part.columns)
    values = read_files([Path(part.origin)], part.origin, columns).values
    inputs = set(map(column_name, part.columns))
    others = {name: cells for name, cells in values.items() if name not in inputs}
    if not others and part.inputs.name != "table":
        names = iter(_display_names(part.inputs, _valid_rows([part])))
        return {"input": [next(names) if is_valid else None for is_valid in part.is_valid]}
    return others


def _read_arguments(student: Path, arguments: Sequence[str], text: str | None) -> list[InputPart]:
    spec = InputSpec.load(student)
    kind = get_input_type(spec.input_type)
    names = spec.columns or kind.default_columns(["x"])
    inputs = () if kind is Texts else spec.columns
    columns = ColumnNames(text or names[0], input_type=kind.name, inputs=inputs)
    columns = lenient_columns(
        replace(
            columns,
            infer_types=False,  # The student knows them, and no row may affect another.
            infer_images=False,
            on_bad_rows="drop",
            counts_blank_rows=True,
            keeps_half_pairs=True,
            literal=spec.literal,
        )
    )
    if kind.name == "image":
        arguments = [file for argument in arguments for file in _list_images(argument)]
    parts = []
    for is_file, consecutive in groupby(arguments, _is_data_file):
        group = list(consecutive)
        if is_file:
            for file in group:
                with rescope_error_key("data.text_column", "--text"):
                    table, warnings = read_table(Path(file), file, columns, finds_text=not text)
                found = [w for w in warnings if isinstance(w, Notice)]
                notices = [w for w in found if w.code in ("bad_rows", "other_text_column")]
                num_rows = len(table.inputs) + sum(w.details.get("count", 0) for w in notices)
                headings = [w.details["column"] for w in notices if "column" in w.details]
                with collect_warnings(notices), _suggest_heading(set(table.columns) - set(names)):
                    samples = spec.conform(table.inputs, file)
                parts.append(
                    InputPart(
                        file,
                        samples,
                        inputs or headings or [columns.text],
                        np.isin(np.arange(num_rows) + 1, table.row_numbers).tolist(),
                        notices,
                    )
                )
            continue
        if kind.name in ("text", "pair", "table"):
            _refuse_file_names(group)
        if len(group) % len(names):
            message = "$key must be a data file, or one value for each of the columns $value."
            raise DataError(message, key="INPUTS", value=list(names))
        cells = {name: group[i :: len(names)] for i, name in enumerate(names)}
        unreadable: list[Notice] = []
        with collect_warnings(unreadable):
            samples = replace(spec, columns=names).read(cells, "INPUTS")
        parts.append(InputPart(_ARGUMENTS, samples, names, [True] * len(samples), unreadable))
    return parts


@contextmanager
def _suggest_heading(unused: Collection[str]) -> Iterator[None]:
    """If an input column is missing, point to a similar heading, which may be that column."""
    try:
        yield
    except DataError as error:
        if error.key == "data.input_columns" and isinstance(error.value, str):
            error.suggestion = error.suggestion or closest(error.value, sorted(unused))
        raise


def _list_images(argument: str) -> list[str]:
    """Return the images below a directory, or else the argument itself."""
    return [str(Path(argument, name)) for name in find_images(Path(argument))] or [argument]


def _refuse_file_names(texts: Sequence[str]) -> None:
    """Refuse a file of an unsupported format, whose name would otherwise be read as a text."""
    for text in texts:
        # `Path.is_file` raises for a long text.
        if Path(text).suffix and os.path.isfile(text):  # noqa: PTH113
            message = f"The file $value in $key must end in {', '.join(SUFFIXES)}."
            hint = "Save it as CSV, with a header row."
            raise DataError(message, key="INPUTS", value=text, hint=hint)


def _by_origin(parts: Sequence[InputPart]) -> dict[str, Inputs]:
    origins = dict.fromkeys(part.origin for part in parts)
    return {name: concat_inputs(p.inputs for p in parts if p.origin == name) for name in origins}


def _is_data_file(argument: str) -> bool:
    is_path = " " not in argument or os.path.lexists(argument)
    return is_path and argument.lower().endswith(SUFFIXES)
