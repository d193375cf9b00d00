"""Prepare the server and client directories of a topic modeling deployment."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from fedkd._utils.imports import require
from fedkd.app.prepare.deployed.job_setup import ClientSetup, ServerSetup
from fedkd.app.prepare.topic_data import (
    CorpusSplit,
    check_encoders,
    check_teacher,
    split_corpus,
    step_bytes,
    topic_algorithm,
    write_reference,
)
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import SUFFIXES
from fedkd.data.samples import Samples
from fedkd.data.split.federated_data import PublicSets
from fedkd.errors import PolicyError
from fedkd.federation.client_settings import ClientDataConfig, PrivateFile
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import check_topic_policy
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.step import Step
from fedkd.topics.config import TopicModelConfig
from fedkd.topics.data.corpus import blame_columns, document_columns
from fedkd.topics.data.documents import is_octis, read_octis
from fedkd.topics.data.words import Documents, check_boilerplate, check_stop_words

_PROBE = ("a made-up document",)  # tries an encoder without showing it a private text


def read_documents(
    file: PrivateFile, data: ClientDataConfig, words_column: str | None = None
) -> tuple[Samples, list[str]]:
    """Read a client's documents, all with the label 0, and return them with any warnings.

    The test split of an OCTIS directory is left out of the training data.

    Raises:
        DataError: If the file is unreadable.
    """
    return read_numbered_documents(file, data, words_column)[:2]


def read_numbered_documents(
    file: PrivateFile, data: ClientDataConfig, words_column: str | None = None
) -> tuple[Samples, list[str], Sequence[int]]:
    """Like :func:`read_documents`, but also return each document's row in the file, from 1."""
    if is_octis(file.path):
        corpus = read_octis(file.path, file.raw_path)
        rows = np.flatnonzero(corpus.is_test == (file.key == "data.test"))
        samples = Samples.of(corpus.samples.inputs[rows], np.zeros(len(rows), np.int64))
        return samples, list(corpus.warnings), (rows + 1).tolist()
    file.check_suffix(SUFFIXES)
    columns = replace(document_columns(data, words_column), finds_splits=file.key == "data.path")
    with blame_columns(words_column):
        table, warnings = read_table(file.path, file.raw_path, columns)
    labels = np.zeros(len(table.inputs), np.int64)
    return table.samples.with_columns(label=labels), list(warnings), table.row_numbers


class TopicClientSetup(ClientSetup[TopicScenario]):
    """Setup of a deployed client for a topic model."""

    @property
    def num_queries(self) -> int:
        """Zero, since no privacy mechanism applies to topic models."""
        return 0

    @property
    def teacher_inputs(self) -> object:
        """Nothing, since no topic model outlives its job."""
        return None

    def read_private(self, file: PrivateFile) -> tuple[Samples, Sequence[str], Sequence[int]]:
        """Read a client's documents, and return them with any warnings and no row numbers."""
        topics = self.scenario.topics
        # Otherwise, a job could have the client list the values of any column in its file.
        if topics.words_column and topics.words_column not in self.settings.data.input_columns:
            raise PolicyError(
                "The job's $key is $value, but this client has not offered that column.",
                key="topics.words_column",
                value=topics.words_column,
                hint="If it holds the documents' words, list it in `data.input_columns` in "
                "client.toml.",
            )
        samples, warnings = read_documents(file, self.settings.data, topics.words_column)
        warnings += check_stop_words(topics.preprocessing, {file.raw_path: samples.inputs})
        documents = Documents.read(samples.inputs, topics.preprocessing, samples.group)
        warnings += check_boilerplate(file.raw_path, samples.inputs, documents)
        return samples, warnings, ()

    def check(self, policy: PrivacyPolicy) -> None:
        """Refuse a policy with a privacy mechanism, and a teacher that does not fit the job."""
        check_topic_policy(policy)
        if topic_algorithm(self.scenario).trains_networks:
            check_teacher(self.scenario, self.settings.topics or TopicModelConfig())

    def check_packages(self, *, gets_students: bool) -> None:
        """Require the extra for sentence encoders, if this client runs one."""
        if self._encoders:
            require("sentence_transformers")

    def step_sizes(self, policy: PrivacyPolicy, total_samples: int) -> Callable[[Step], int]:
        """The sizes follow from the schedule, so the client's words cannot affect an approval."""
        return partial(step_bytes, self.scenario)

    def check_teacher(self) -> Sequence[str]:
        """Check that the encoders load. No private document may affect an approval."""
        return [notice for notice in check_encoders(self._encoders, _PROBE) if notice.code]

    @property
    def _encoders(self) -> list[str]:
        has_teacher = topic_algorithm(self.scenario).trains_networks and self.settings.topics
        own = self.settings.topics.encoder if self.settings.topics and has_teacher else None
        return [name for name in (self.scenario.topics.encoder, own) if name]


@dataclass(frozen=True)
class TopicServerSetup(ServerSetup[TopicScenario]):
    """Setup of a deployed topic modeling server, which scores topics on its own documents."""

    split: CorpusSplit

    def _task_data(self) -> Mapping[str, Any]:
        return {}

    def prepare(self, folder: RunDirectory) -> Sequence[str]:
        """Check that the server's encoders read its documents, and write the evaluation data."""
        topics = self.scenario.topics
        write_reference(folder, topics, self.split.public, [Samples.of(self.split.test.inputs)])
        names = [name for name in (topics.encoder, topics.student.encoder) if name]
        documents = [*self.split.public.inputs, *self.split.test.inputs]
        notices = check_encoders(list(dict.fromkeys(names)), documents or _PROBE)
        return [notice for notice in notices if notice.code]


def server_setup(scenario: TopicScenario, seed: int) -> TopicServerSetup:
    """Load the server's documents. Only the public ones are sent to the clients."""
    split = split_corpus(scenario, seed)
    public = PublicSets(split.class_names, None, None, split.public, split.test, split.warnings)
    return TopicServerSetup(scenario, public, split)
