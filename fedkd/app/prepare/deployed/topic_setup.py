"""Prepare the server and client directories of a topic modeling deployment."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.files import write_rows
from fedkd.app.prepare.deployed.job_setup import ClientSetup, ServerSetup
from fedkd.app.prepare.topic_advice import MIN_DOCUMENTS, advise
from fedkd.app.prepare.topic_data import (
    DEFAULT_CLASS_NAME,
    baseline_warnings,
    check_lsa_corpus,
    corpus_class_names,
    corpus_to_dataset,
    read_corpus,
    split_corpus,
)
from fedkd.app.prepare.topic_limits import step_bytes
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.federated_data import PublicSets
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import SUFFIXES, ColumnNames
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.types.text import Texts
from fedkd.errors import DataError, Notice
from fedkd.federation.client_config import ClientConfig
from fedkd.federation.client_settings import ClientDataConfig, ClientSettings, PrivateFile
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import check_topic_policy
from fedkd.federation.protocol.job import PublicData
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.schedule import Step
from fedkd.federation.topics.topic_client_config import topic_client_config
from fedkd.models.determinism import single_thread
from fedkd.students.topics.topic_scores import REFERENCE_FILE
from fedkd.topics.config import TopicModelConfig
from fedkd.topics.data.corpus import (
    build_corpus,
    build_vectorizer,
    check_dropped_words,
    check_stop_words,
    is_pretokenized,
)
from fedkd.topics.data.documents import is_octis, read_octis
from fedkd.topics.model.factory import check_topic_packages, load_embeddings
from fedkd.topics.model.settings import (
    TopicModelSettings,
    check_num_topics,
    resolve_student,
    teacher_settings,
)
from fedkd.topics.model.text_encoder import check_encoder


def read_documents(
    file: PrivateFile, data: ClientDataConfig
) -> tuple[list[str], Sequence[int] | None, list[str]]:
    """Read a client's documents, without their labels.

    The test split of an OCTIS directory is used for evaluation and the rest for training.

    Returns:
        The documents, their row numbers and any warnings. An OCTIS directory has None for row
        numbers, and its documents are already tokenized.

    Raises:
        DataError: If the file is unreadable, or the client has a group column. Its rare words would
            not be protected.
    """
    if data.group_column:
        raise DataError(
            "$key is $value, but topic models count documents, not people.",
            key="data.group_column",
            value=data.group_column,
            hint="Join each person's texts into one document, and remove the key.",
        )
    if is_octis(file.path):
        corpus = build_corpus(*read_octis(file.path, file.raw_path))
        in_split = (corpus.splits == "test") == (file.key == "data.test")
        return list(compress(corpus.texts, in_split)), None, list(corpus.warnings)
    file.check_suffix(SUFFIXES)
    columns = ColumnNames(
        data.text_column, None, None, delimiter=data.delimiter, on_bad_rows=data.on_bad_rows
    )
    table, warnings = read_table(file.path, file.raw_path, columns)
    return list(table.inputs), table.row_numbers, list(warnings)


class TopicClientSetup(ClientSetup[TopicScenario]):
    """Setup of a deployed client with a topic model as its teacher."""

    def __init__(
        self, scenario: TopicScenario, settings: ClientSettings, public: PublicData
    ) -> None:
        super().__init__(scenario, settings, public)
        topics = scenario.topics
        self.config = topic_client_config(topics, settings.topics or TopicModelConfig())
        analyzer = build_vectorizer(topics.preprocessing).build_analyzer()
        self.tokenize = str.split if public.pretokenized else analyzer
        self._preprocessing = public.pretokenized or topics.preprocessing.model_dump()

    @property
    def num_queries(self) -> int:
        """Zero, since no privacy mechanism applies to topic predictions."""
        return 0

    @property
    def teacher_inputs(self) -> object:
        """The settings of the topic model and of tokenization."""
        queries = {"queries_words": self.scenario.topics.queries_words}
        return self.config.model_dump() | queries, self._preprocessing

    def read_private(self, file: PrivateFile) -> tuple[Samples, Sequence[str]]:
        """Read and tokenize a client's documents, and return them with any warnings.

        Documents without words are dropped.

        Raises:
            DataError: If :func:`read_documents` fails, or no document is left.
        """
        texts, row_numbers, notices = read_documents(file, self.settings.data)
        if row_numbers is not None and not self.public.pretokenized:
            settings = self.scenario.topics.preprocessing
            notices += check_stop_words(settings, {file.raw_path: texts})
            notices += check_dropped_words(settings, texts)
        if row_numbers is not None:
            documents = [" ".join(self.tokenize(text)) for text in texts]
            texts = [text for text in documents if text]
            numbered = zip(row_numbers, documents, strict=True)
            empty = [number for number, text in numbered if not text]
            if empty:
                notices.append(
                    Notice(
                        f"Dropped {len(empty)} documents with no words from {file.raw_path} "
                        f"(rows {format_truncated(empty)}).",
                        code="short_documents",
                        count=len(empty),
                    )
                )
        if not texts:
            raise DataError(
                "$key ($value) has no documents that contain words.",
                key=file.key,
                value=file.raw_path,
            )
        return Samples.of(Texts(texts), np.zeros(len(texts), np.int64)), notices

    def check(self, policy: PrivacyPolicy) -> None:
        """Refuse a policy with a privacy mechanism, or with statistics of classifiers."""
        check_topic_policy(policy)

    def check_packages(self, *, gets_students: bool) -> None:
        """Require the extras of the teacher."""
        check_topic_packages(teacher_settings(self.config.model, self.config.encoder))

    def step_sizes(self, policy: PrivacyPolicy, total_samples: int) -> Callable[[Step], int]:
        """Assume a full vocabulary. The client's words must not affect an approval."""
        num_topics = teacher_settings(self.config.model, self.config.encoder).num_topics
        topics = self.scenario.topics
        vocab_size = topics.effective_vocabulary.max_size or topics.preprocessing.max_features
        return partial(step_bytes, self.scenario, vocab_size, num_topics, ())

    def write(
        self, folder: Path, config: ClientConfig, private: Samples, test: Samples
    ) -> Sequence[str]:
        """Validate the topic model, embed the public documents and write its settings.

        The job chooses the encoder, so private documents are only embedded in the job's steps.
        """
        model = teacher_settings(self.config.model, self.config.encoder)
        public = self.public
        sets = {"transfer": tuple(public.transfer)}
        if model.inputs != "bow":
            check_lsa_corpus(model.encoder, sets["transfer"])
            sets["probe"] = ("a made-up document",)  # Try the encoder even without public ones.
        if not self.scenario.topics.queries_words:
            _check_topics(model, private.text, "private documents", "topics.num_topics")
            sets["test"] = tuple(public.test)
        _embed(model, (folder / config.teacher_dir).resolve(), sets)
        self.config.write(folder)
        if self.scenario.topics.queries_words and len(private) < MIN_DOCUMENTS:
            text = f"With fewer than {MIN_DOCUMENTS} documents, this client only adds word counts."
            return (Notice(text, code="small_topic_clients", shareable=True),)
        return ()


@dataclass(frozen=True)
class TopicServerSetup(ServerSetup[TopicScenario]):
    """Setup of a deployed topic modeling server.

    Attributes:
        pretokenized: Whether documents are only split on whitespace.
        reference: The documents on which coherence is computed. The server has no private ones.
    """

    pretokenized: bool
    reference: Sequence[str]

    def _task_data(self) -> Mapping[str, Any]:
        return {"pretokenized": self.pretokenized}

    def prepare(self, folder: RunDirectory) -> Sequence[str]:
        """Validate the student, precompute embeddings and write the evaluation data."""
        transfer = self.public.transfer
        test = self.public.test
        topics = self.scenario.topics
        student = resolve_student(topics)
        check_topic_packages(student)
        if not topics.queries_words:
            _check_topics(student, transfer.text, "public documents", "topics.student.num_topics")
        _embed(student, folder.public, {"transfer": transfer.text, "test": test.text})
        write_rows(folder.root / REFERENCE_FILE, {"text": self.reference})
        notes = [*baseline_warnings(topics), *advise(topics, {})]
        if student.inputs != "bow" and transfer.text:
            notes += (note for note in check_encoder(student.encoder, transfer.text) if note.code)
        return notes


def _embed(model: TopicModelSettings, folder: Path, sets: Mapping[str, Sequence[str]]) -> None:
    with single_thread():
        for name in filter(sets.get, sets):
            load_embeddings(model, folder, name, list(sets[name]), sets["transfer"])


def server_setup(scenario: TopicScenario, seed: int) -> TopicServerSetup:
    """Load the public corpus and sample the transfer and test documents."""
    if not scenario.data.has_source:
        empty = Samples.of(Texts(), np.zeros(0, np.int64))
        sets = PublicSets(
            (DEFAULT_CLASS_NAME,), None, None, transfer=empty, test=empty, warnings=()
        )
        return TopicServerSetup(scenario, sets, pretokenized=False, reference=())
    corpus = read_corpus(scenario, seed)
    split = split_corpus(scenario, corpus, seed)
    dataset = corpus_to_dataset(corpus)
    public = PublicSets(
        class_names=corpus_class_names(corpus),
        values=None,
        coordinates=None,
        transfer=dataset.select(split.public),
        test=dataset.select(split.test),
        warnings=(*corpus.warnings, *split.warnings),
    )
    reference: Sequence[str] = corpus.texts
    if scenario.plan.queries_transfer_set:
        reference = [*public.transfer.text, *public.test.text]
    return TopicServerSetup(scenario, public, is_pretokenized(scenario.data.source), reference)


def _check_topics(model: TopicModelSettings, texts: Sequence[str], noun: str, key: str) -> None:
    words = len({word for text in texts for word in text.split()})
    sizes = {noun: len(texts), f"distinct words in the {noun}": words}
    check_num_topics(model.num_topics, sizes, key)
