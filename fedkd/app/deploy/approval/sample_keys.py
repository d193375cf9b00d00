"""Read the keys by which a privacy budget recognizes a client's samples.

Reading them needs no valid job, since one that an earlier version stored may be invalid.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unicodedata import east_asian_width

from fedkd._utils.file_access import is_file
from fedkd._utils.files import read_json_or_none
from fedkd.app.deploy.approval.schema import drop_bad_rows, job_schema
from fedkd.app.prepare.deployed.classifier_setup import read_labeled_file
from fedkd.data.readers.tables import Table, respell_columns
from fedkd.data.split.given import divide_table
from fedkd.data.types.base import Inputs
from fedkd.data.types.image import Images
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError, DeployError
from fedkd.federation.client_settings import ClientSettings, PrivateFile
from fedkd.federation.deployment_settings import STATE_DIR
from fedkd.federation.privacy.cohorts import earlier_datasets, hash_samples
from fedkd.federation.privacy.keystream import KEY_FILE
from fedkd.federation.protocol.job import JOB_FILE, Job
from fedkd.text import find_words


@dataclass
class SampleKeys:
    """Every sample that a job could use: its content key, any person's ID, and its place."""

    keys: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    places: list[str] = field(default_factory=list)
    num_train: int = 0


def read_samples(folder: Path, settings: ClientSettings) -> SampleKeys:
    """Read a client's training and test files, or raise :class:`DataError`."""
    data = settings.data
    paths = {"data.path": data.path, "data.test": data.test} if data.path else {}
    files = [PrivateFile.find(folder, key, path) for key, path in paths.items() if path]
    samples = SampleKeys()
    documents: dict[str, str] = {}
    for file in files:
        if settings.topics is not None:
            documents = _document_keys(folder, file, settings) | documents
            continue
        may_serve_topics = "teacher" not in settings.model_fields_set
        is_read = False
        if may_serve_topics and list(_stored_topic_tables(folder)):
            with suppress(DataError):
                documents = _document_keys(folder, file, settings) | documents
                is_read = True
        try:
            table, _ = read_labeled_file(file, drop_bad_rows(settings).data)
        except DataError:
            if not is_read:  # Documents need no labels.
                raise
            continue
        splits, _ = divide_table(table)
        if file is files[0]:
            samples.num_train = len(splits["train"].inputs)
        for part in (splits.pop("train"), *splits.values()):
            samples.keys += _known_keys(folder / STATE_DIR, part.inputs)
            samples.groups += part.group
            samples.places += _places(file, part)
    samples.keys += documents
    samples.places += documents.values()
    return samples


def earlier_keys(state: Path, rows: TableRows) -> list[Sequence[str]]:
    """Return the keys that a table's rows had in each stored job with fewer of its columns."""
    earlier = set()
    for file in state.glob(f"*/{JOB_FILE}"):
        with suppress(DeployError):  # It may never have been valid.
            if schema := job_schema(Job.from_bytes(file.read_bytes())):
                earlier.add(frozenset(schema.names))
    forms = []
    for names in earlier:
        cells = respell_columns(rows, names).cells()
        if names < cells.keys():
            kept = {name: column for name, column in cells.items() if name in names}
            forms.append(TableRows.from_arrays(kept).content_keys())
    return forms


def _known_keys(state: Path, inputs: Inputs) -> list[str]:
    """Return each sample's key, or the one by which a budget knew it before it gained columns."""
    keys = list(inputs.content_keys())
    forms = earlier_keys(state, inputs) if isinstance(inputs, TableRows) and inputs else []
    used = set[str]().union(*earlier_datasets(state)) if forms else set()
    if used and is_file(state / KEY_FILE):  # Without the key, no cohort counts as new.
        for form in forms:
            for index, known in enumerate(hash_samples(state, form)):
                if known in used:
                    keys[index] = form[index]
    return keys


def _places(file: PrivateFile, table: Table) -> list[str]:
    """Name each sample by its own file if it is an image file, and else by its row."""
    rows = [f"{file.path.name} row {number}" for number in table.row_numbers]
    if not isinstance(table.inputs, Images):
        return rows
    return [path or row for path, row in zip(table.inputs.paths, rows, strict=True)]


def _document_keys(folder: Path, file: PrivateFile, settings: ClientSettings) -> dict[str, str]:
    """Return the place of each document, as it is and as each known topic job has stored it."""
    # These import the topic models, which other clients do not need.
    from fedkd.app.prepare.deployed.topic_setup import read_numbered_documents  # noqa: PLC0415
    from fedkd.topics.data.words import raw_texts  # noqa: PLC0415

    documents, _, numbers = read_numbered_documents(file, settings.data)
    texts = raw_texts(documents.inputs)
    forms = [(documents.inputs.content_keys(), numbers), (texts, numbers)]
    tables: list[dict[str, Any]] = [{}, *_stored_topic_tables(folder)]
    for table in tables:
        with suppress(AttributeError, DataError, TypeError):  # The job may never have been valid.
            if column := table.get("words_column"):
                words, _, rows = read_numbered_documents(file, settings.data, column)
                forms.append((words.inputs.content_keys(), rows))
            tokenized = list(_tokenized_keys(texts, table.get("preprocessing", {})))
            forms += [(tokenized[0::2], numbers), (tokenized[1::2], numbers)]
    pairs = (pair for keys, rows in forms for pair in zip(keys, rows, strict=True))
    return {key: f"{file.path.name} row {number}" for key, number in pairs if key}


def _tokenized_keys(texts: Sequence[str], settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield two forms of each text's words, by which budgets up to fedkd 0.6.0 know it."""
    from sklearn.feature_extraction.text import ENGLISH_STOP_WORDS  # noqa: PLC0415  # slow import

    listed = settings.get("stop_words", True)
    stop_words = set(find_words(" ".join(ENGLISH_STOP_WORDS if listed is True else listed or ())))
    min_length = settings.get("min_word_length", 3)

    def is_kept(word: str) -> bool:
        width = 2 if east_asian_width(word[0]) == "W" else 1
        is_word = width * len(word) >= min_length and any(map(str.isalpha, word))
        return is_word and word not in stop_words

    for text in texts:
        words = list(filter(is_kept, find_words(text)))
        yield " ".join(words)
        # Budgets that were spent with fedkd 0.4 know a document without these words.
        yield " ".join(word for word in words if not re.search(r"[\d_]", word))


def _stored_topic_tables(folder: Path) -> Iterator[Any]:
    """Yield the unvalidated ``[topics]`` table of each stored topic job."""
    for file in (folder / STATE_DIR).glob(f"*/{JOB_FILE}"):
        job: Any = read_json_or_none(file)
        with suppress(KeyError, TypeError):
            yield job["scenario"]["topics"]
