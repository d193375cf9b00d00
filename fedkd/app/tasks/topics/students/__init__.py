"""Train and evaluate the student topic models, from the releases that a run has stored."""

from __future__ import annotations

from fedkd.app.tasks.topics.students.documents import DocumentStudents
from fedkd.app.tasks.topics.students.words import WordStudents
from fedkd.federation.plan import TopicPlan
from fedkd.federation.run_directory import RunDirectory


def create_students(
    plan: TopicPlan, seed: int, folder: RunDirectory
) -> DocumentStudents | WordStudents:
    """Return the students that learn from the releases of a plan's algorithm."""
    kind = WordStudents if plan.topics.queries_words else DocumentStudents
    return kind(plan, seed, folder)
