"""An algorithm on the runtime's teachers, which works with any method. See docs/extending.md."""

from pydantic import Field

from fedkd.algorithms import Algorithm, Facts, Federation, Teacher, teacher_steps


class Confident(Algorithm):
    """Teachers answer only the queries on which they are confident."""

    student_source = "teachers"

    name: str = "confident"
    threshold: float = Field(0.5, ge=0, lt=1, description="Smallest probability of the top class.")

    def schedule(self, facts: Facts):
        """The runtime trains each teacher, and this class decides what it answers."""
        yield from teacher_steps(facts, predict=self.predict)

    def predict(self, teacher: Teacher):
        """Client step: abstain, with a row of zeros, wherever the teacher is unsure."""
        probs = teacher.probabilities()
        return {"probs": probs * (probs.max(axis=1, keepdims=True) >= self.threshold)}

    def run(self, federation: Federation):
        """Server: collect the probabilities, weight them, and train the student."""
        probabilities = federation.teachers.predict()
        teachers = federation.students.aggregate(probabilities)
        federation.students.distill(teachers)
