"""The students that learn from the teachers' predictions on public documents."""

from __future__ import annotations

from dataclasses import dataclass, field

from fedkd.app.report.results import SeedResult
from fedkd.app.tasks.topics.students.distill import PublicDocuments, TopicStudentTrainer
from fedkd.app.tasks.topics.students.result import TopicRound, evaluate_topic_models
from fedkd.app.tasks.topics.students.store import TopicTeacherPredictions
from fedkd.federation.plan import TopicPlan
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.topics.algorithm import DistilledTopics, TopicReplies
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import distinct_queries, parse_topic_methods
from fedkd.topics.model.settings import student_settings


@dataclass(frozen=True)
class DocumentStudents:
    """The students of all rounds of one seed, whose run directory is ``folder``."""

    plan: TopicPlan
    seed: int
    folder: RunDirectory
    _history: list[TopicRound] = field(default_factory=list)

    def has_releases(self, replies: TopicReplies) -> bool:
        """Return whether the soft labels of every method are stored."""
        return all(map(self._predictions(replies).files, parse_topic_methods(self.plan.method)))

    def distill(self, folder: RunDirectory, replies: TopicReplies) -> DistilledTopics:
        """Train one student per method, in the directory of the next round."""
        plan = self.plan
        methods = parse_topic_methods(plan.method)
        store = self._predictions(replies)
        documents = self._documents(store.vocabulary)
        max_weight = plan.aggregation.max_client_weight
        trainer = TopicStudentTrainer(folder, self.seed, store, documents, max_weight)
        students = trainer.distill_all(methods)
        self._history.append(TopicRound(folder, methods, trainer, replies.teachers, students))
        return DistilledTopics(store.vocabulary, students[methods[0].key].topics)

    def evaluate(self) -> SeedResult:
        """Evaluate the topics of students and teachers."""
        return evaluate_topic_models(self.seed, self._history)

    def _predictions(self, replies: TopicReplies) -> TopicTeacherPredictions:
        return TopicTeacherPredictions(
            self.folder.transfer_predictions,
            range(0, self.folder.read_manifest().num_transfer, self.plan.requests.chunk_size),
            Vocabulary(tuple(replies.vocabulary)),
            len(self._history),
            replies.clients,
            distinct_queries(parse_topic_methods(self.plan.method)),
        )

    def _documents(self, vocabulary: Vocabulary) -> PublicDocuments:
        if self._history:
            return self._history[0].trainer.documents
        model = student_settings(self.plan.topics.student, self.plan.topics.encoder)
        texts = self.folder.public_inputs("transfer")
        test = self.folder.public_inputs("test") if self.plan.data.has_test_set else ()
        return PublicDocuments(self.folder.public, model, vocabulary, texts, test)
