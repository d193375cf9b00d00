"""Start a privacy budget for a new cohort of people, once the client's operator has confirmed it.

The samples are read without any job, since one that an earlier version stored may be invalid.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unicodedata import east_asian_width

from fedkd._utils.files import read_json_or_none, write_text
from fedkd.app.deploy.approval.client_check import public_size
from fedkd.app.deploy.approval.data_version import has_changed, load_settings, refresh_data
from fedkd.app.deploy.approval.schema import drop_bad_rows
from fedkd.app.prepare.deployed.classifier_setup import read_labeled_file
from fedkd.errors import DataError, Notice
from fedkd.federation.client_settings import ClientSettings, PrivateFile
from fedkd.federation.decision_entries import operator_identity
from fedkd.federation.deployment_settings import STATE_DIR
from fedkd.federation.privacy import budget
from fedkd.federation.privacy.cohorts import Cohort, compare_cohort, other_group_columns
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.text import find_words

_MAX_SHOWN = 50
_CARRIES_OVER = "If you go on, the spending of all earlier budgets counts toward the current one."


@dataclass
class SampleKeys:
    """Every sample that a job could use: its content key, any person's ID, and its place."""

    keys: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    places: list[str] = field(default_factory=list)
    num_train: int = 0


def start_new_budget(
    folder: Path, reason: str, confirm: Callable[[Sequence[str]], object], by: str = ""
) -> Notice:
    """Switch to the client's current data under a new privacy budget, and describe the outcome.

    Args:
        folder: The client's directory.
        reason: The operator's comment, for the ledger.
        confirm: Shows the operator what will happen, and raises unless they agree.
        by: The operator's name, which the ledger records with the operating system's user.

    Raises:
        DataError: If the client's data cannot be read.
    """
    state = folder / STATE_DIR
    settings = load_settings(folder)
    samples = read_samples(folder, settings)
    column = settings.data.group_column
    cohort = compare_cohort(state, samples.keys, samples.groups, column)
    sizes = _cohort_sizes(settings, samples, cohort) if cohort.is_new else {}
    if others := other_group_columns(state, column):
        text = (
            f"Earlier budgets were spent with `data.group_column` {' and '.join(others)}, so their "
            "people cannot be recognized in this data. A new budget needs the same column as all "
            "earlier jobs. If you have just changed it, stop here and restore it."
        )
        confirm([Notice(text, code="other_group_column"), _CARRIES_OVER])
    else:
        confirm(list(_describe(samples, cohort, sizes, is_lost=budget.is_ledger_lost(state))))

    name, user = operator_identity(by)
    claim = "a cohort of other people" if cohort.is_new else "that the spending carries over"
    record = f"{name} (user {user}) confirmed {claim}. {reason}".strip()
    code = "ledger_lost" if budget.is_ledger_lost(state) else "budget_started"
    if not budget.start_new_budget(
        state, settings.name, record, samples.keys, samples.groups, column=column
    ):
        if has_changed(folder):  # Otherwise it keeps the teachers and open jobs that it paid for.
            refresh_data(folder)
        return Notice("All earlier spending still counts.", code="budget_carried_over")
    file = folder / "client.toml"
    for key, size in sizes.items():  # in place, to keep the operator's comments
        text = file.read_text(encoding="utf-8")
        write_text(file, re.sub(rf"\b({key}\s*=\s*)[\d_]+", rf"\g<1>{size}", text))
    refresh_data(folder)
    return Notice("Started a new privacy budget with nothing spent.", code=code)


def _cohort_sizes(settings: ClientSettings, samples: SampleKeys, cohort: Cohort) -> dict[str, int]:
    """Return new values for the sizes that the client declares, rounded since they are public."""
    rows = set(range(samples.num_train)).difference(cohort.known)
    people = {samples.groups[row] for row in rows} if samples.groups else rows
    counts = {"num_samples": len(rows), "num_people": len(people)}
    declared = settings.data.model_dump()
    return {key: public_size(n) for key, n in counts.items() if n and declared[key]}


def _describe(
    samples: SampleKeys, cohort: Cohort, sizes: dict[str, int], *, is_lost: bool
) -> Iterator[str]:
    """Say what the operator is about to confirm."""
    if cohort.equal and samples.places:
        places = list(dict.fromkeys(samples.places[index] for index in cohort.equal))
        text = f"{len(places):,} samples equal earlier ones: {', '.join(places[:_MAX_SHOWN])}"
        text += ", ..." if len(places) > _MAX_SHOWN else "."
        yield Notice(text, code="equal_samples", places=places)
    if not cohort.is_new:
        yield (
            "This data cannot be told apart from an earlier cohort's, so it gets no new budget. To "
            "get one, stop here and keep only other people in the training and test files. To use "
            "the same people again, raise `epsilon` in policy.toml."
        )
        yield _CARRIES_OVER
        return
    if cohort.known:
        text = f"{len(cohort.known):,} samples have known IDs. Jobs will leave them out."
        yield Notice(text, code="known_people", count=len(cohort.known))
    for key, size in sizes.items():
        yield f"client.toml will declare `{key} = {size}`, which the coordinator sees."
    if is_lost:
        yield (
            "The ledger is missing, so earlier releases are not counted. If they used these "
            "samples, subtract their cost from `epsilon` in policy.toml."
        )
    yield (
        f"You confirm that {len(samples.keys) - len(cohort.known):,} samples are of people whom no "
        "earlier budget covered. Anyone who was would spend their budget twice."
    )


def read_samples(folder: Path, settings: ClientSettings) -> SampleKeys:
    """Read a client's training and test files, or raise :class:`DataError`."""
    data = settings.data
    paths = {"data.path": data.path, "data.test": data.test} if data.path else {}
    files = [PrivateFile.find(folder, key, path) for key, path in paths.items() if path]
    samples = SampleKeys()
    documents: list[str] = []
    for file in files:
        if settings.topics is not None:
            documents += _document_keys(folder, file, settings)
            continue
        may_serve_topics = "teacher" not in settings.model_fields_set
        num_before = len(documents)
        if may_serve_topics and list(_stored_topic_tables(folder)):
            with suppress(DataError):
                documents += _document_keys(folder, file, settings)
        try:
            table, _ = read_labeled_file(file, drop_bad_rows(settings).data)
        except DataError:
            if len(documents) == num_before:  # These need no labels.
                raise
            continue
        samples.keys += table.inputs.content_keys()
        samples.groups += table.group
        samples.places += (f"{file.path.name} #{n + 1}" for n in range(len(table.inputs)))
        if file is files[0]:
            samples.num_train = len(table.inputs)
    distinct = list(dict.fromkeys(documents))  # Most tokenizations agree.
    samples.keys += distinct
    samples.places += (repr(text[:30]) for text in distinct)
    return samples


def _document_keys(folder: Path, file: PrivateFile, settings: ClientSettings) -> list[str]:
    """Return the documents as they are, and as each topic job that the client knows stored them."""
    # These import the topic models, which other clients do not need.
    from fedkd.app.prepare.deployed.topic_setup import read_documents  # noqa: PLC0415
    from fedkd.topics.data.words import raw_texts  # noqa: PLC0415

    inputs = read_documents(file, settings.data)[0].inputs
    texts = raw_texts(inputs)
    keys = [*inputs.content_keys(), *texts]
    for table in [{}, *_stored_topic_tables(folder)]:
        with suppress(AttributeError, DataError, TypeError):  # The job may never have been valid.
            if column := table.get("words_column"):
                keys += read_documents(file, settings.data, column)[0].inputs.content_keys()
            keys += _tokenized_keys(texts, table.get("preprocessing", {}))
    return [key for key in keys if key]


def _tokenized_keys(texts: Sequence[str], settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield the words of each text, which is how budgets up to fedkd 0.6.0 know a document."""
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
