"""Anchored rounds without validation, clipping or fallbacks. See docs/extending.md."""

import numpy as np
from pydantic import Field

from fedkd.algorithms import (
    Facts,
    Federation,
    Input,
    MultiRound,
    Predictions,
    ReceivedStudent,
    Site,
    Step,
    softmax,
    teacher_steps,
)


class ShortAnchored(MultiRound):
    """Teachers start from the student, and the server adds up how they have changed it."""

    student_source = "teachers"

    name: str = "short-anchored"
    step_size: float = Field(0.5, gt=0, le=2, description="Factor of the summed changes.")
    temperature: float = Field(2.0, ge=1, le=8, description="Softens all probabilities.")

    def schedule(self, facts: Facts):
        """Independent teachers predict first, and anchored ones in each round."""
        yield from teacher_steps(facts)
        for index in range(1, self.rounds + 1):
            yield Step(
                "correct",
                index,
                self.correct,
                Predictions(range(facts.num_queries)),
                reveals="a teacher's probabilities, which can reveal as much as a model update",
                inputs={"student": Input("student", index)},
                weighted=True,
                trains=True,
            )

    def correct(self, site: Site, student: ReceivedStudent):
        """Client step: fit the private labels, but stay close to the student on the queries."""
        probs = site.data.teach(
            student.load(),
            student.settings,
            site.teacher,
            site.queries,
            share=site.share,
            temperature=self.temperature,
            seed=site.seed("teacher"),
            cache_dir=site.cache_dir,
        )
        return {"probs": probs}

    def run(self, federation: Federation):
        """Server: move the student's probabilities along the sum of the teachers' changes."""
        students = federation.students
        targets = students.aggregate(federation.teachers.predict()).soft_labels()
        for index in range(1, self.rounds + 1):
            student = students.fit(index, targets)
            federation.send("student", index, student)
            total = federation.sum("correct", index, self.sample_clients(federation, index))
            anchor = softmax(student.logits, self.temperature)
            change = total["probs"] - len(total.clients) * anchor
            # A sum of changes can be negative, so keep a fifth of each probability.
            moved = np.maximum(anchor + self.step_size * change, 0.2 * anchor)
            targets = moved**self.temperature  # back to temperature 1
        students.distill(targets)
