"""Train and evaluate the student topic models, from the releases that a run has stored."""

from __future__ import annotations

from fedkd.federation.plan import TopicPlan
from fedkd.federation.run_directory import RunDirectory
from fedkd.students.topics.from_documents import DocumentStudents
from fedkd.students.topics.from_words import WordStudents


def create_students(
    plan: TopicPlan, seed: int, folder: RunDirectory
) -> DocumentStudents | WordStudents:
    """Return the students that learn from the releases of a plan's algorithm."""
    kind = WordStudents if plan.topics.queries_words else DocumentStudents
    return kind(plan, seed, folder)
