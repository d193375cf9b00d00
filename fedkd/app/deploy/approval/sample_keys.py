"""The keys by which a privacy budget recognizes a client's samples, read without any job.

A job that an earlier version stored may no longer be valid, which must not block a new budget.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_json_or_none
from fedkd.app.deploy.approval.schema import drop_bad_rows
from fedkd.app.deploy.settings import STATE_DIR
from fedkd.app.tasks.classification.deployment import read_labeled_file
from fedkd.errors import DataError
from fedkd.federation.client_settings import ClientSettings, PrivateFile
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.topics.config import PreprocessingConfig


def read_sample_keys(folder: Path, settings: ClientSettings) -> tuple[list[str], list[str]]:
    """Return the content keys of a client's training and test samples, and their people's IDs.

    They cover every sample that a job could use.

    Raises:
        DataError: If a data file cannot be read as ``client.toml`` describes it.
    """
    data = settings.data
    paths = {"data.path": data.path, "data.test": data.test} if data.path else {}
    files = [PrivateFile.find(folder, key, path) for key, path in paths.items() if path]
    keys: list[str] = []
    groups: list[str] = []
    for file in files:
        if settings.topics is not None:
            keys += _document_keys(folder, file, settings)
            continue
        may_serve_topics = "teacher" not in settings.model_fields_set
        documents: list[str] = []
        if may_serve_topics and any(_stored_preprocessing(folder)):
            with suppress(DataError):
                documents = _document_keys(folder, file, settings)
        keys += documents
        try:
            table, _ = read_labeled_file(file, drop_bad_rows(settings).data)
        except DataError:
            if not documents:  # These need no labels.
                raise
        else:
            keys += table.inputs.content_keys()
            groups += table.group
    return keys, groups


def _document_keys(folder: Path, file: PrivateFile, settings: ClientSettings) -> list[str]:
    """Return the documents as they are, and as each job that the client knows tokenizes them."""
    # These import the topic models, which other clients do not need.
    from fedkd.app.tasks.topics.deployment import read_documents  # noqa: PLC0415
    from fedkd.topics.data.corpus import build_vectorizer  # noqa: PLC0415

    documents, _, _ = read_documents(file, settings.data)
    keys = list(documents)
    for config in {PreprocessingConfig(), *_stored_preprocessing(folder)}:
        tokenize = build_vectorizer(config).build_analyzer()
        for words in map(tokenize, documents):
            keys.append(" ".join(words))
            # Budgets that were spent with fedkd 0.4 know a document without these words.
            keys.append(" ".join(word for word in words if not re.search(r"[\d_]", word)))
    return [key for key in keys if key]


def _stored_preprocessing(folder: Path) -> Iterator[PreprocessingConfig]:
    """Yield the tokenization of each stored topic job, as far as this version understands it."""
    for file in (folder / STATE_DIR).glob(f"*/{JOB_FILE}"):
        job: Any = read_json_or_none(file)
        with suppress(AttributeError, KeyError, TypeError, ValueError):
            values = job["scenario"]["topics"].get("preprocessing", {})
            known = values.keys() & PreprocessingConfig.model_fields.keys()
            yield PreprocessingConfig(**{key: values[key] for key in known})
