"""Refuse data that cannot fit in this machine's memory, before it is read, drawn or trained on.

The sizes are lower bounds or rough estimates, so a job that passes can still run out of memory.
"""

from collections.abc import Iterator
from contextlib import suppress

from fedkd._utils.resource_limits import MEMORY_VARIABLE, memory_limit
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.readers.tables import NPZ_SUFFIX, SUFFIXES
from fedkd.data.split.federated_data import FederatedData
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import FedkdError, ScenarioError
from fedkd.models import parse_model
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.shallow import MAX_LBFGS_PARAMETERS
from fedkd.results.formatting import format_bytes

MIN_SAMPLE_BYTES = 128  # for a sample's hash, label, indices and soft labels, without its content
# Fitted to the peaks of the large tables in benchmarks/speed/large_fit.py.
LIBRARY_BYTES = 600_000_000
CELL_BYTES = 44  # with the copies that exist at the same time
FEATURE_BYTES = 4
# Fitted to the peak of a bag of words with 1,000 classes.
OUTPUT_BYTES = 32  # per sample and class
WEIGHT_BYTES = 16  # with its gradient and Adam's state
LBFGS_WEIGHT_BYTES = 128  # with the history and the line search
_LOADED_SUFFIXES = frozenset(SUFFIXES) - {NPZ_SUFFIX}


def check_data_size(scenario: AnyScenario) -> None:
    """Raise :class:`ScenarioError` if the data files or the generated samples exceed the memory."""
    data = scenario.plan.data
    if scenario.data.has_source and data.input_type != "image":
        num_bytes = sum(_file_sizes(scenario))
        _check_fits(num_bytes, "data.source", data.source, "Use fewer rows or columns.")
    if isinstance(scenario, Scenario):
        sampling = scenario.plan.sampling
        counts = {
            "data.transfer.max_samples": sampling.num_samples if sampling else 0,
            "data.transfer.num_augmented": data.transfer.num_augmented or 0,
        }
        for key, count in counts.items():
            _check_fits(MIN_SAMPLE_BYTES * count, key, count, "Lower it.")


def check_run_size(scenario: Scenario, federation: FederatedData) -> None:
    """Raise :class:`ScenarioError` if the loaded data's columns or classes exceed the memory."""
    sampling = scenario.plan.sampling
    num_queries = sampling.num_samples if sampling else len(federation.transfer)
    num_bytes = _check_table(federation, num_queries)
    num_classes = len(federation.class_names)
    # Each class has a probability for every query and test sample, and a cost to every other class.
    num_scored = num_queries + sum(len(client.test) for client in federation.clients)
    num_bytes += OUTPUT_BYTES * num_classes * (num_scored + num_classes)
    num_bytes += _student_bytes(scenario, federation, memory_limit() - num_bytes)
    need = f"With {num_classes:,} classes and {num_queries:,} queries, a run needs about"
    remedy = "Merge classes with `labels.rename`, or list fewer in `labels.keep`."
    _check_fits(num_bytes, "labels.keep", num_classes, remedy, need)


def _student_bytes(scenario: Scenario, federation: FederatedData, available: int) -> int:
    """Return the memory to train a linear bag of words, which has a weight per n-gram and class.

    Counting the n-grams takes a pass over the texts, so 0 means that any number of them fits.
    """
    student = parse_model(scenario.student, "student") if scenario.plan.has_student else None
    if not isinstance(student, BagOfWords) or student.hidden_size:
        return 0

    def training_bytes(num_weights: int) -> int:
        uses_lbfgs = student.solver != "sgd" and num_weights <= MAX_LBFGS_PARAMETERS
        return num_weights * (LBFGS_WEIGHT_BYTES if uses_lbfgs else WEIGHT_BYTES)

    num_classes = len(federation.class_names)
    most = 2 * student.num_features * num_classes  # for words, and for characters
    if max(map(training_bytes, (most, min(most, MAX_LBFGS_PARAMETERS)))) <= available:
        return 0
    texts = federation.transfer.inputs
    if scenario.plan.sampling:  # They will be drawn from the clients' words.
        texts = max((client.train.inputs for client in federation.clients), key=len, default=texts)
    return training_bytes(len(TfIdf.fit(texts, student.num_features).buckets) * num_classes)


def _check_table(federation: FederatedData, num_queries: int) -> int:
    """Return the memory of the libraries, and of any table's rows and queries, if that fits.

    A small file can be too wide, since each query has a cell for every column and word, and a
    feature for every category.
    """
    transfer = federation.transfer.inputs
    if not isinstance(transfer, TableRows):
        return LIBRARY_BYTES
    columns = to_data_schema(transfer.schema).fields
    num_words = sum(len(column.vocabulary or ()) for column in columns)
    num_features = len(columns) + num_words + sum(len(column.levels or ()) for column in columns)
    num_rows = sum(len(client.train) + len(client.test) for client in federation.clients)
    row_bytes = num_rows * CELL_BYTES * len(columns)
    query_bytes = num_queries * (
        CELL_BYTES * (len(columns) + num_words) + FEATURE_BYTES * num_features
    )
    num_bytes = LIBRARY_BYTES + row_bytes + query_bytes
    need = (
        f"The table in $key has {num_rows:,} rows and {len(columns):,} columns. With "
        f"{num_queries:,} queries, a run needs about"
    )
    fewer = "data.max_samples" if row_bytes > query_bytes else "data.transfer.max_samples"
    remedy = f"Lower `{fewer}`, or list fewer columns in `data.input_columns`."
    _check_fits(num_bytes, "data.source", num_bytes, remedy, need)
    return num_bytes


def _check_fits(
    num_bytes: int,
    key: str,
    value: object,
    remedy: str,
    need: str = "$key is $value, which needs at least",
) -> None:
    """Refuse a size beyond the memory. ``need`` starts the message, and the size follows it."""
    limit = memory_limit()
    if num_bytes > limit:
        raise ScenarioError(
            f"{need} {format_bytes(num_bytes)} of memory, but this machine allows "
            f"{format_bytes(limit)}.",
            key=key,
            value=value,
            code="insufficient_memory",
            hint=f"{remedy} To try anyway, set {MEMORY_VARIABLE} to more.",
        )


def _file_sizes(scenario: AnyScenario) -> Iterator[int]:
    with suppress(FedkdError, OSError):  # The reader explains these.
        for source in resolve_sources(scenario.data.source):
            for file in source.input_files(("train", "test")).values():
                if file.suffix.lower() in _LOADED_SUFFIXES:
                    yield file.stat().st_size
