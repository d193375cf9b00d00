"""One seed of a scenario with classifiers on real machines: what each side lays out for itself."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd.classification.global_model import check_global_model
from fedkd.classification.label_spaces import label_spaces
from fedkd.classification.policies import narrow_policy, queries_of
from fedkd.classification.prepare import check_finished, share_embeddings
from fedkd.classification.rounds import check_round_rows
from fedkd.data.corpus import Corpus, load_corpus
from fedkd.data.federation import PublicSets
from fedkd.data.rows import Rows, normal_form
from fedkd.data.server_rows import choose_server_rows
from fedkd.data.sources import read_rows
from fedkd.data.tables import SUFFIXES, ColumnNames
from fedkd.data.transfer import TransferChoice, choose_transfer
from fedkd.errors import DataError, expected
from fedkd.files import write_json, write_rows
from fedkd.methods import parse_methods
from fedkd.models import check_keys, parse_model, parse_teacher
from fedkd.models.encoder import Encoder
from fedkd.models.finished import FinishedTeacher
from fedkd.privacy.policy import calibrate_policy
from fedkd.run_folder import RunFolder
from fedkd.scenario.party import PartySettings, PrivateFile
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.tables import Scenario
from fedkd.seeds import teacher_seed
from fedkd.subclass.question import AGREED


@dataclass(frozen=True)
class ClassifierDeployment:
    """Implements :class:`fedkd.task.Deployment` for parties with classifiers.

    ``corpus`` and ``choice`` are what the public sets were chosen from, with this ``seed``.
    """

    scenario: Scenario
    public: PublicSets
    corpus: Corpus
    choice: TransferChoice
    seed: int

    def reads(self, file: Path) -> bool:
        """Whether this is a csv, jsonl or parquet file."""
        return file.is_file() and file.suffix in SUFFIXES

    def read_private(
        self, file: PrivateFile, settings: PartySettings
    ) -> tuple[Rows, Sequence[str]]:
        """Read a party's rows under the common label list; texts of the transfer set leave."""
        data = settings.data
        columns = ColumnNames(
            data.text,
            data.label,
            None,
            delimiter=data.delimiter,
            on_bad_rows=data.on_bad_rows,
            context=self.scenario.data.context,
            dialogue=data.dialogue,
            turn=data.turn,
        )
        labels = self.public.labels
        table, warnings = read_rows(file.path, file.written, columns, labels)
        label = np.array([labels.index(name) for name in table.label or ()], np.int64)
        rows = Rows(table.text, label, table.domain)
        transfer = {normal_form(text) for text in self.public.transfer.text}
        private = [row for row, text in enumerate(table.text) if normal_form(text) not in transfer]
        if not private:
            relation = "hold rows that are not public"
            raise DataError(expected(file.key, file.written, relation, "the private rows"))
        dropped = len(table.text) - len(private)
        if dropped:
            note = f"{dropped} rows of {file.written} have the text of a transfer row (dropped)"
            warnings = (*warnings, note)
        return rows.take(private), warnings

    def settle_policy(self, policy: PrivacyPolicy) -> PrivacyPolicy:
        """Calibrate the noise to what all seeds will ask for, and allow that alone."""
        queries = len(self.scenario.seeds) * queries_of(self.scenario, len(self.public.transfer))
        policy = calibrate_policy(policy, queries, len(self.public.labels))
        return narrow_policy(policy, self.scenario)

    def write_party(
        self, draft: Path, home: Path, settings: PartySettings, private: Rows, test: Rows
    ) -> Sequence[str]:
        """Check the teacher's model and write the labelled rows; return notes about the teacher."""
        table, path = settings.teacher, "party.toml: teacher"
        teacher = parse_teacher(table, path)
        check_keys(table.settings, path, {table.model})
        teacher.check_files()
        notes: Sequence[str] = ()
        if isinstance(teacher, FinishedTeacher):
            notes = check_finished(
                teacher,
                self.public.transfer.text,
                self.public.labels,
                private,
                seed=teacher_seed(self.seed, settings.name),
                deadline=self.scenario.run.deadline,
            )
        for name, rows in (("private", private), ("test", test)):
            columns = {"text": rows.text, "label": rows.label.tolist()}
            write_rows(draft / f"{name}.jsonl", columns)
        planned = [q for m in parse_methods(self.scenario.method) for q in m.planned_follow_ups]
        write_json(home / AGREED, [{"kind": kind, **split.fields()} for kind, split in planned])
        return notes

    def prepare_server(self, folder: RunFolder) -> Sequence[str]:
        """Check the student's model, compute the label spaces ahead, and write the server's rows.

        Its own labelled rows are read here alone: no party needs their file.
        """
        student = parse_model(self.scenario.student, "student")
        student.check_files()
        if isinstance(student, Encoder):
            public = (*self.public.transfer.text, *self.public.test.text)
            share_embeddings(public, folder, [folder.root])
        methods = parse_methods(self.scenario.method)
        label_spaces(self.scenario.labels, methods, self.public, folder.root / "cache")
        server, scenario = self.scenario.server, self.scenario
        if server is None:
            return ()
        measured = scenario.parties.measure_student
        check_global_model(server, student, self.public.labels, (), measured=measured)
        own = choose_server_rows(
            self.corpus, self.choice, scenario.data, scenario.labels, server, seed=self.seed
        )
        own.rows.write(folder.server)
        return own.warnings


def open_deployment(scenario: Scenario, seed: int) -> ClassifierDeployment:
    """Read the public sets; the training rows left over are nobody's and are dropped."""
    server = scenario.server
    beside = "train" if server is None else server.from_
    corpus = load_corpus(scenario.data, scenario.labels, seed, beside)
    choice = choose_transfer(corpus, scenario.data, seed)
    check_round_rows(scenario.rounds, len(choice.transfer))
    public = PublicSets(
        labels=corpus.labels,
        values=corpus.values,
        coordinates=corpus.coordinates,
        transfer=choice.transfer,
        test=corpus.splits["test"],
        warnings=(*corpus.warnings, *choice.warnings),
    )
    return ClassifierDeployment(scenario, public, corpus, choice, seed)
