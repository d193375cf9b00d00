"""One seed of a scenario with classifiers on real machines: what each side lays out for itself."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.files import write_json, write_rows
from fedkd._utils.seeds import teacher_seed
from fedkd.classification.label_spaces import build_label_spaces
from fedkd.classification.policies import count_queries, restrict_policy
from fedkd.classification.prepare import check_pretrained_teacher, share_embeddings
from fedkd.classification.rounds import check_samples_per_round
from fedkd.classification.server_model import check_server_model
from fedkd.data.corpus import Corpus, load_corpus
from fedkd.data.federation import PublicSets
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import SUFFIXES, ColumnNames
from fedkd.data.samples import TextDataset, normalize_text
from fedkd.data.server_data import split_server_data
from fedkd.data.transfer import TransferSplit, split_transfer_set
from fedkd.errors import DataError, ScenarioError, expected
from fedkd.methods import parse_methods
from fedkd.models import check_keys, parse_model, parse_teacher
from fedkd.models.hf.encoder import EncoderModel
from fedkd.privacy.policy import calibrate_policy
from fedkd.run_directory import RunDirectory
from fedkd.scenario.client import ClientSettings, PrivateFile
from fedkd.scenario.config import Scenario
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.subclass.query import ALLOWED_QUERIES_FILE
from fedkd.teachers.base import PretrainedTeacher


@dataclass(frozen=True)
class ClassifierDeployment:
    """Implements :class:`fedkd.task.Deployment` for clients with classifiers.

    ``corpus`` and ``transfer_split`` are what the public sets were chosen from, with this ``seed``.
    """

    scenario: Scenario
    public: PublicSets
    corpus: Corpus
    transfer_split: TransferSplit
    seed: int

    def can_read(self, file: Path) -> bool:
        """Whether this is a csv, jsonl or parquet file."""
        return file.is_file() and file.suffix in SUFFIXES

    def read_private(
        self, file: PrivateFile, settings: ClientSettings
    ) -> tuple[TextDataset, Sequence[str]]:
        """Read a client's rows under the common label list; texts of the transfer set leave."""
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
        labels = self.public.class_names
        table, warnings = read_table(file.path, file.raw_path, columns, labels)
        label = np.array([labels.index(name) for name in table.label or ()], np.int64)
        rows = TextDataset(table.text, label, table.domain)
        transfer = {normalize_text(text) for text in self.public.transfer.text}
        private = [
            row for row, text in enumerate(table.text) if normalize_text(text) not in transfer
        ]
        if not private:
            relation = "hold rows that are not public"
            raise DataError(expected(file.key, file.raw_path, relation, "the private rows"))
        dropped = len(table.text) - len(private)
        if dropped:
            note = f"{dropped} rows of {file.raw_path} have the text of a transfer row (dropped)"
            warnings = (*warnings, note)
        return rows.select(private), warnings

    def resolve_policy(self, policy: PrivacyPolicy) -> PrivacyPolicy:
        """Calibrate the noise to what all seeds will ask for, and allow that alone."""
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
        """Check the teacher's model and write the labeled rows; return notes about the teacher."""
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
                seed=teacher_seed(self.seed, settings.name),
                timeout=self.scenario.run.timeout,
            )
        for name, rows in (("private", private), ("test", test)):
            columns = {"text": rows.text, "label": rows.label.tolist()}
            write_rows(staging_dir / f"{name}.jsonl", columns)
        planned = [q for m in parse_methods(self.scenario.method) for q in m.planned_follow_ups]
        write_json(
            home / ALLOWED_QUERIES_FILE,
            [{"kind": kind, **split.to_fields()} for kind, split in planned],
        )
        return notes

    def prepare_server(self, folder: RunDirectory) -> Sequence[str]:
        """Check the student's model, compute the label spaces ahead, and write the server's rows.

        Its own labeled rows are read here alone: no client needs their file.
        """
        student = parse_model(self.scenario.student, "student")
        student.check_files()
        if isinstance(student, EncoderModel):
            public = (*self.public.transfer.text, *self.public.test.text)
            share_embeddings(public, folder, [folder.root])
        methods = parse_methods(self.scenario.method)
        build_label_spaces(self.scenario.labels, methods, self.public, folder.root / "cache")
        server, scenario = self.scenario.server, self.scenario
        if server is None:
            return ()
        measured = scenario.clients.evaluate_student
        check_server_model(server, student, self.public.class_names, (), client_evaluation=measured)
        own = split_server_data(
            self.corpus, self.transfer_split, scenario.data, scenario.labels, server, seed=self.seed
        )
        own.dataset.write(folder.server)
        return own.warnings


def open_deployment(scenario: Scenario, seed: int) -> ClassifierDeployment:
    """Read the public sets; the training rows left over are nobody's and are dropped."""
    server = scenario.server
    beside = "train" if server is None else server.from_
    corpus = load_corpus(scenario.data, scenario.labels, seed, beside)
    choice = split_transfer_set(corpus, scenario.data, seed)
    check_samples_per_round(scenario.rounds, len(choice.transfer))
    public = PublicSets(
        class_names=corpus.class_names,
        values=corpus.values,
        coordinates=corpus.coordinates,
        transfer=choice.transfer,
        test=corpus.splits["test"],
        warnings=(*corpus.warnings, *choice.warnings),
    )
    return ClassifierDeployment(scenario, public, corpus, choice, seed)
