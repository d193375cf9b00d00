"""Prepare the server and client directories of a topic modeling deployment."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from pathlib import Path

import numpy as np

from fedkd._utils.files import write_json, write_rows
from fedkd.data.federation import PublicSets
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import SUFFIXES, ColumnNames
from fedkd.data.samples import TextDataset, format_truncated
from fedkd.errors import DataError, Notice
from fedkd.models.determinism import single_thread
from fedkd.privacy.policy import restrict_requests
from fedkd.requests import RequestKind
from fedkd.run_directory import RunDirectory
from fedkd.scenario.client import ClientSettings, PrivateFile
from fedkd.scenario.config import Scenario
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.topics import TopicModelConfig, TopicsConfig
from fedkd.topics.data.corpus import TopicCorpus, build_corpus, get_tokenizer
from fedkd.topics.data.octis import is_octis, read_octis
from fedkd.topics.method import (
    TopicQuery,
    check_topic_policy,
    distinct_queries,
    parse_topic_methods,
)
from fedkd.topics.model.factory import load_embeddings
from fedkd.topics.model.settings import (
    TopicModelSettings,
    check_num_topics,
    student_settings,
    teacher_settings,
)
from fedkd.topics.prepare import (
    baseline_warnings,
    corpus_class_names,
    corpus_to_dataset,
    read_corpus,
    split_corpus,
    write_evaluation_data,
)
from fedkd.topics.protocol.client_config import ALLOWED_QUERIES_FILE, topic_client_config

_REQUESTS: tuple[RequestKind, ...] = (
    "describe",
    "send_public_data",
    "train",
    "predict_transfer",
    "evaluate",
)


@dataclass(frozen=True)
class TopicDeployment:
    """Implementation of :class:`fedkd.task.Deployment` for topic models.

    Attributes:
        topics: The scenario's ``[topics]`` table.
        public: Public transfer and test documents.
        corpus: Corpus that the public documents are sampled from. The remainder is unused.
        tokenize: Tokenizer of that corpus.
        delivered: Whether the server sends the public documents to the clients.
        queries: Soft labels to request from each teacher.
        uses_consensus: Whether teachers are initialized from the student's topics in later rounds.
    """

    topics: TopicsConfig
    public: PublicSets
    corpus: TopicCorpus
    tokenize: Callable[[str], list[str]]
    delivered: bool
    queries: tuple[TopicQuery, ...]
    uses_consensus: bool

    def can_read(self, file: Path) -> bool:
        """Return whether the path is a CSV, JSONL or Parquet file or an OCTIS directory."""
        return (file.is_file() and file.suffix in SUFFIXES) or is_octis(file)

    def read_private(
        self, file: PrivateFile, settings: ClientSettings
    ) -> tuple[TextDataset, Sequence[str]]:
        """Read and tokenize a client's documents, and return them with any warnings.

        The test split of an OCTIS directory is used for evaluation and the rest for training. Empty
        documents are dropped. Duplicates of public documents are reported but kept, as in
        simulation, since short texts often repeat. Labels are not read.
        """
        if is_octis(file.path):
            corpus = build_corpus(*read_octis(file.path, file.raw_path))
            in_split = (corpus.splits == "test") == (file.key == "data.test")
            texts, notices = list(compress(corpus.texts, in_split)), list(corpus.warnings)
        else:
            data = settings.data
            columns = ColumnNames(
                data.text_column, None, None, delimiter=data.delimiter, on_bad_rows=data.on_bad_rows
            )
            table, warnings = read_table(file.path, file.raw_path, columns)
            documents = [" ".join(self.tokenize(text)) for text in table.text]
            texts, notices = [text for text in documents if text], list(warnings)
            numbered = zip(table.row_numbers, documents, strict=True)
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
        if count := self._count_public_duplicates(texts):
            message = f"Kept {count} documents in {file.raw_path} that duplicate a public document."
            notices.append(Notice(message, code="public_duplicates", count=count))
        return TextDataset(
            tuple(texts), np.zeros(len(texts), np.int64), ("",) * len(texts)
        ), notices

    def resolve_policy(self, policy: PrivacyPolicy) -> PrivacyPolicy:
        """Validate a client's privacy policy and restrict it to the requests this run needs."""
        check_topic_policy(policy)
        return restrict_requests(
            policy, (*_REQUESTS, "codistill") if self.uses_consensus else _REQUESTS
        )

    def write_client(
        self,
        staging_dir: Path,
        home: Path,
        settings: ClientSettings,
        private: TextDataset,
        test: TextDataset,
    ) -> Sequence[str]:
        """Validate a client's topic model, save its documents and precompute their embeddings."""
        config = topic_client_config(self.topics, settings.topics or TopicModelConfig())
        model = teacher_settings(config.model, config.encoder)
        _check_topics(model, private.text, "private documents", "topics.num_topics")
        self._embed(model, home, {"private": private, "own-test": test})
        if not self.delivered:
            public = {"transfer": self.public.transfer, "test": self.public.test}
            self._embed(model, home / "texts", public)
        config.write(staging_dir)
        queries = [query.model_dump() for query in self.queries]
        write_json(home / ALLOWED_QUERIES_FILE, {"queries": queries})
        for name, dataset in (("private", private), ("test", test)):
            write_rows(staging_dir / f"{name}.jsonl", {"text": dataset.text})
        return ()

    def prepare_server(self, folder: RunDirectory) -> Sequence[str]:
        """Validate the student, precompute embeddings and write the evaluation data.

        Coherence is computed on the transfer and test documents, since the server has no others.
        """
        transfer, test = self.public.transfer, self.public.test
        student = student_settings(self.topics.student, self.topics.encoder)
        _check_topics(student, transfer.text, "public documents", "topics.student.num_topics")
        self._embed(student, folder.public, {"transfer": transfer, "test": test})
        documents = [*transfer.text, *test.text]
        write_evaluation_data(folder, documents, self.corpus.vocabulary, self.corpus.topics)
        return baseline_warnings(self.topics)

    def _count_public_duplicates(self, texts: Sequence[str]) -> int:
        # Public documents are filtered to the corpus vocabulary, so filter these the same way.
        vocabulary, public = frozenset(self.corpus.vocabulary), frozenset(self.public.transfer.text)
        return sum(" ".join(w for w in t.split() if w in vocabulary) in public for t in texts)

    def _embed(
        self, model: TopicModelSettings, folder: Path, sets: Mapping[str, TextDataset]
    ) -> None:
        with single_thread():
            for name, dataset in sets.items():
                if len(dataset):
                    load_embeddings(
                        model, folder, name, list(dataset.text), self.public.transfer.text
                    )


def open_deployment(scenario: Scenario, seed: int) -> TopicDeployment:
    """Load the public corpus and sample the transfer and test documents."""
    topics = scenario.topics or TopicsConfig()
    corpus = read_corpus(scenario, seed)
    split, dataset = split_corpus(scenario, corpus, seed), corpus_to_dataset(corpus)
    public = PublicSets(
        class_names=corpus_class_names(corpus),
        values=None,
        coordinates=None,
        transfer=dataset.select(split.public),
        test=dataset.select(split.test),
        warnings=(*corpus.warnings, *split.warnings),
    )
    return TopicDeployment(
        topics=topics,
        public=public,
        corpus=corpus,
        tokenize=get_tokenizer(str(scenario.data.source), topics.preprocessing),
        delivered=scenario.data.transfer.delivery == "server",
        queries=distinct_queries(parse_topic_methods(scenario.method)),
        uses_consensus=scenario.rounds is not None and scenario.rounds.count > 1,
    )


def _check_topics(model: TopicModelSettings, texts: Sequence[str], noun: str, key: str) -> None:
    words = len({word for text in texts for word in text.split()})
    sizes = {noun: len(texts), f"distinct words in the {noun}": words}
    check_num_topics(model.num_topics, sizes, key)
