"""One seed of a scenario with topic models on real machines: what each side lays out for itself."""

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
from fedkd.errors import DataError, expected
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
from fedkd.topics.model.settings import TopicModelSettings, student_settings, teacher_settings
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
    """Implements :class:`fedkd.task.Deployment` for clients with topic models.

    Attributes:
        topics: the scenario's ``[topics]``.
        public: public documents, and held-out ones that measure the student.
        corpus: the public source, whose other documents are nobody's.
        tokenize: turns a text into words as the public source does.
        delivered: whether the server sends the public documents.
        queries: what the students need to know of every teacher.
        uses_consensus: whether teachers start later rounds from the student's topics.
    """

    topics: TopicsConfig
    public: PublicSets
    corpus: TopicCorpus
    tokenize: Callable[[str], list[str]]
    delivered: bool
    queries: tuple[TopicQuery, ...]
    uses_consensus: bool

    def can_read(self, file: Path) -> bool:
        """Whether this is a csv, jsonl or parquet file, or an OCTIS folder."""
        return (file.is_file() and file.suffix in SUFFIXES) or is_octis(file)

    def read_private(
        self, file: PrivateFile, settings: ClientSettings
    ) -> tuple[TextDataset, Sequence[str]]:
        """Read a client's documents as words with blanks between them.

        Of an OCTIS folder the test documents measure the client's model and the others train it.
        Documents without a word are dropped and counted; those whose words in the source's
        vocabulary are the text of a public document are counted, and stay as in a simulation: short
        titles repeat. Classes are not read: nothing that a client does needs them.
        """
        if is_octis(file.path):
            corpus = build_corpus(*read_octis(file.path, file.raw_path))
            measures = (corpus.splits == "test") == (file.key == "data.test")
            texts, notes = list(compress(corpus.texts, measures)), list(corpus.warnings)
        else:
            data = settings.data
            columns = ColumnNames(
                data.text_column, None, None, delimiter=data.delimiter, on_bad_rows=data.on_bad_rows
            )
            table, warnings = read_table(file.path, file.raw_path, columns)
            documents = [" ".join(self.tokenize(text)) for text in table.text]
            texts, notes = [text for text in documents if text], list(warnings)
            numbered = zip(table.row_numbers, documents, strict=True)
            empty = [number for number, text in numbered if not text]
            if empty:
                rows = f"{len(empty)} rows of {file.raw_path} have no word"
                notes.append(f"{rows}: rows {format_truncated(empty)} (dropped)")
        if not texts:
            relation = "hold documents with words"
            raise DataError(expected(file.key, file.raw_path, relation, "the private ones"))
        repeats = self._count_repeats(texts)
        if repeats:
            documents_ = f"{repeats} documents of {file.raw_path}"
            notes.append(f"{documents_} have the words of a public one (kept)")
        return TextDataset(tuple(texts), np.zeros(len(texts), np.int64), ("",) * len(texts)), notes

    def resolve_policy(self, policy: PrivacyPolicy) -> PrivacyPolicy:
        """Allow what will be asked; refuse a mechanism, which changes label probabilities."""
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
        """Check the topic model against the documents, write them, and embed them ahead."""
        config = topic_client_config(self.topics, settings.topics or TopicModelConfig())
        model = teacher_settings(config.model, config.encoder)
        _check_topics(model, private.text, "private documents", "topics.num_topics of client.toml")
        self._embed(model, home, {"private": private, "own-test": test})
        if not self.delivered:
            public = {"transfer": self.public.transfer, "test": self.public.test}
            self._embed(model, home / "texts", public)
        config.write(staging_dir)
        queries = [query.model_dump() for query in self.queries]
        write_json(home / ALLOWED_QUERIES_FILE, {"queries": queries})
        for name, rows in (("private", private), ("test", test)):
            write_rows(staging_dir / f"{name}.jsonl", {"text": rows.text})
        return ()

    def prepare_server(self, folder: RunDirectory) -> Sequence[str]:
        """Check the student, embed the documents ahead, and write what topics are measured by.

        Coherence is counted on the public and the held-out documents: the server holds no others.
        """
        transfer, test = self.public.transfer, self.public.test
        student = student_settings(self.topics.student, self.topics.encoder)
        _check_topics(student, transfer.text, "public documents", "topics.student.num_topics")
        self._embed(student, folder.public, {"transfer": transfer, "test": test})
        documents = [*transfer.text, *test.text]
        write_evaluation_data(folder, documents, self.corpus.vocabulary, self.corpus.topics)
        return baseline_warnings(self.topics)

    def _count_repeats(self, texts: Sequence[str]) -> int:
        # Public documents hold words of the source's vocabulary alone, so only those can be alike.
        vocabulary, public = frozenset(self.corpus.vocabulary), frozenset(self.public.transfer.text)
        return sum(" ".join(w for w in t.split() if w in vocabulary) in public for t in texts)

    def _embed(
        self, model: TopicModelSettings, folder: Path, sets: Mapping[str, TextDataset]
    ) -> None:
        with single_thread():
            for name, rows in sets.items():
                if len(rows):
                    load_embeddings(model, folder, name, list(rows.text), self.public.transfer.text)


def open_deployment(scenario: Scenario, seed: int) -> TopicDeployment:
    """Read the public source and draw the public documents."""
    topics = scenario.topics or TopicsConfig()
    corpus = read_corpus(scenario, seed)
    split, rows = split_corpus(scenario, corpus, seed), corpus_to_dataset(corpus)
    public = PublicSets(
        class_names=corpus_class_names(corpus),
        values=None,
        coordinates=None,
        transfer=rows.select(split.public),
        test=rows.select(split.test),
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


def _check_topics(
    model: TopicModelSettings, texts: Sequence[str], documents: str, key: str
) -> None:
    """Raise :class:`DataError` for more topics than documents, or than different words in them."""
    words = len({word for text in texts for word in text.split()})
    for count, kind in ((len(texts), documents), (words, f"different words in {documents}")):
        if model.num_topics > count:
            raise DataError(
                expected(
                    key,
                    model.num_topics,
                    f"be at most the number of {kind}, {count}",
                    f"num_topics = {max(2, count // 10)}",
                )
            )
