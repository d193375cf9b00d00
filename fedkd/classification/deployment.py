"""Prepare the server's and the clients' files for a deployed classification run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.files import write_json, write_rows
from fedkd._utils.seeds import teacher_seed
from fedkd.classification.label_sets import resolve_label_sets
from fedkd.classification.label_spaces import build_label_spaces
from fedkd.classification.policies import count_queries, restrict_policy
from fedkd.classification.prepare import check_pretrained_teacher
from fedkd.classification.rounds import check_samples_per_round
from fedkd.classification.server_model import check_server_model
from fedkd.classification.transfer import augment_transfer_set
from fedkd.data.corpus import Corpus, load_corpus
from fedkd.data.federation import PublicSets
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import SUFFIXES, ColumnNames
from fedkd.data.samples import TextDataset
from fedkd.data.server_data import split_server_data
from fedkd.data.transfer import TransferSplit, exclude_texts, normalized_texts, split_transfer_set
from fedkd.errors import DataError, Notice, ScenarioError
from fedkd.methods import parse_methods
from fedkd.models import check_keys, parse_model, parse_teacher
from fedkd.privacy.policy import calibrate_policy
from fedkd.run_directory import RunDirectory
from fedkd.scenario.client import ClientSettings, PrivateFile
from fedkd.scenario.config import Scenario
from fedkd.scenario.label_sets import LabelSet
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.subclass.query import ALLOWED_QUERIES_FILE
from fedkd.teachers.base import PretrainedTeacher


@dataclass(frozen=True)
class ClassifierDeployment:
    """Implementation of :class:`fedkd.task.Deployment` for one seed of a classification run."""

    scenario: Scenario
    public: PublicSets
    corpus: Corpus
    transfer_split: TransferSplit
    seed: int

    def can_read(self, file: Path) -> bool:
        """Return whether ``file`` is a CSV, JSON Lines or Parquet file."""
        return file.is_file() and file.suffix in SUFFIXES

    def _label_set(self, client: str) -> LabelSet | None:
        return resolve_label_sets(self.scenario.labels, self.public, [client]).get(client)

    def read_private(
        self, file: PrivateFile, settings: ClientSettings
    ) -> tuple[TextDataset, Sequence[str]]:
        """Read a client's labeled data, dropping texts that also occur in the transfer set."""
        data = settings.data
        columns = ColumnNames(
            data.text_column,
            data.label_column,
            None,
            delimiter=data.delimiter,
            on_bad_rows=data.on_bad_rows,
            context=self.scenario.data.context_turns,
            dialogue=data.dialogue_column,
            turn=data.turn_column,
        )
        own = self._label_set(settings.name)
        classes = own.classes if own else {c: i for i, c in enumerate(self.public.class_names)}
        table, warnings = read_table(file.path, file.raw_path, columns, tuple(classes))
        label = np.array([classes[name] for name in table.label or ()], np.int64)
        dataset = TextDataset(table.text, label, table.domain)
        private = exclude_texts(dataset, normalized_texts(self.transfer_split.transfer))
        if not private:
            raise DataError(
                "Every text in $value is in the public transfer set. Point $key to private data.",
                key=file.key,
                value=file.raw_path,
            )
        if dropped := len(table.text) - len(private):
            note = f"Dropped {dropped} samples of {file.raw_path} that are in the transfer set."
            warnings = (*warnings, Notice(note, code="transfer_overlap", count=dropped))
        return private, warnings

    def resolve_policy(self, policy: PrivacyPolicy) -> PrivacyPolicy:
        """Calibrate a client's DP noise for all seeds, and allow only necessary server requests."""
        queries = len(self.scenario.seeds) * count_queries(self.scenario, len(self.public.transfer))
        policy = calibrate_policy(policy, queries, len(self.public.class_names))
        return restrict_policy(policy, self.scenario)

    def write_client(
        self,
        staging_dir: Path,
        home: Path,
        settings: ClientSettings,
        private: TextDataset,
        test: TextDataset,
    ) -> Sequence[str]:
        """Validate the teacher and write the client's datasets; return any teacher warnings."""
        table = settings.teacher
        try:
            teacher = parse_teacher(table, "teacher")
            check_keys(table.settings, "teacher", {table.model})
        except ScenarioError as error:
            for leaf in error.flatten():
                leaf.file = "client.toml"
            raise
        teacher.check_files()
        notes: Sequence[str] = ()
        if isinstance(teacher, PretrainedTeacher):
            notes = check_pretrained_teacher(
                teacher,
                self.public.transfer.text,
                self.public.class_names,
                private,
                label_set=self._label_set(settings.name),
                seed=teacher_seed(self.seed, settings.name),
                timeout=self.scenario.run.timeout,
            )
        for name, dataset in (("private", private), ("test", test)):
            columns = {"text": dataset.text, "label": dataset.label.tolist()}
            write_rows(staging_dir / f"{name}.jsonl", columns)
        planned = [
            q for m in parse_methods(self.scenario.method) for q in m.requirements.follow_ups
        ]
        write_json(
            home / ALLOWED_QUERIES_FILE,
            [{"kind": kind, **split.to_fields()} for kind, split in planned],
        )
        return notes

    def prepare_server(self, folder: RunDirectory) -> Sequence[str]:
        """Validate the student, cache the label spaces and write the server's labeled data."""
        student = parse_model(self.scenario.student, "student")
        student.check_files()
        methods = parse_methods(self.scenario.method)
        build_label_spaces(self.scenario.labels, methods, self.public, folder.cache.root)
        resolve_label_sets(self.scenario.labels, self.public, ())
        server, scenario = self.scenario.server, self.scenario
        if server is None:
            return ()
        evaluate = scenario.clients.evaluate_student
        check_server_model(server, student, self.public.class_names, (), client_evaluation=evaluate)
        split = split_server_data(
            self.corpus, self.transfer_split, scenario.data, scenario.labels, server, seed=self.seed
        )
        split.dataset.write(folder.server)
        return split.warnings


def open_deployment(scenario: Scenario, seed: int) -> ClassifierDeployment:
    """Load the transfer and test sets. The rest of the training split is not given to clients."""
    server = scenario.server
    server_split = "train" if server is None else server.from_
    corpus = load_corpus(scenario.data, scenario.labels, seed, server_split)
    split = split_transfer_set(corpus, scenario.data, seed)
    check_samples_per_round(scenario.rounds, len(split.transfer))
    public = PublicSets(
        class_names=corpus.class_names,
        values=corpus.values,
        coordinates=corpus.coordinates,
        transfer=split.transfer,
        test=corpus.splits["test"],
        warnings=(*corpus.warnings, *split.warnings),
    )
    public = augment_transfer_set(public, public.test.text, scenario, seed)
    return ClassifierDeployment(scenario, public, corpus, split, seed)
