"""The server side of a run that distills topic models, with a checkpoint for each round.

This is the counterpart of :mod:`server.classifier_server`. The algorithm queries the clients' topic
models, and :mod:`fedkd.students.topics` trains and scores the students.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, fields, replace

from fedkd._utils.files import read_json, write_json
from fedkd.errors import Notice
from fedkd.federation.plan import TopicPlan
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.topics.topic_interface import DistilledTopics, TopicReplies
from fedkd.results.seed_result import SeedResult
from fedkd.students.topics.from_documents import DocumentStudents
from fedkd.students.topics.from_words import WordStudents

from .context import TopicContext
from .evaluation.result_file import student_hash
from .release_store import drop_excluded_clients, not_stored_error
from .runtime import GridFederation


class TopicServer:
    """Runs a topic algorithm, which sees this object as ``federation.topic_students``.

    :class:`fedkd.federation.topics.topic_interface.TopicStudents` documents that interface.
    """

    def __init__(self, context: TopicContext) -> None:
        self.public_documents = context.transfer.inputs
        self._context = context
        self._students = create_students(context.plan, context.seed, context.folder)
        self._federation = GridFederation(context, context.plan.algorithm, {}, topic_students=self)

    def run(self) -> SeedResult:
        """Run the algorithm, and evaluate its last students."""
        self._context.progress.start()
        self._context.plan.algorithm.run(self._federation)
        result = self._students.evaluate()
        hashes = {key: student_hash(result.folder, key) for key in result.methods}
        return replace(result, hashes={**result.hashes, "student": hashes})

    def distill(self, ask: Callable[[], TopicReplies]) -> DistilledTopics:
        """Ask the clients unless the round has a checkpoint, and train its students."""
        folder = self._federation.folder
        file = folder.topics_checkpoint(folder.round or 0)
        with folder.stage("clients"):
            if not file.is_file():
                write_json(file, asdict(ask()))
        # Checkpoints of earlier fedkd versions have other fields, so keep only the known ones.
        stored = read_json(file)
        replies = TopicReplies(**{f.name: stored.get(f.name, {}) for f in fields(TopicReplies)})
        if folder.origin.is_file() and replies.clients:
            replies = self._without_excluded(replies)
            write_json(file, asdict(replies))
        if not self._students.has_releases(replies):
            raise not_stored_error("word distributions of another type or temperature")
        return self._students.distill(folder, replies)

    def _without_excluded(self, replies: TopicReplies) -> TopicReplies:
        """Drop the releases of the clients that ``fedkd redistill`` excludes."""
        context = self._context
        kept = drop_excluded_clients(context.folder, replies.clients)
        if len(kept) < len(replies.clients) and context.plan.topics.vocabulary.strategy != "public":
            message = "The vocabulary still reflects the word counts of the excluded clients."
            context.folder.warn(Notice(message, code="excluded_vocabulary"))
        teachers = {c: metrics for c, metrics in replies.teachers.items() if c in kept}
        return replace(replies, clients={c: replies.clients[c] for c in kept}, teachers=teachers)


def create_students(
    plan: TopicPlan, seed: int, folder: RunDirectory
) -> DocumentStudents | WordStudents:
    """Return the students that learn from the releases of a plan's algorithm."""
    kind = WordStudents if plan.topics.queries_words else DocumentStudents
    return kind(plan, seed, folder)
