"""Train the global student on the clients' sharpened mean prediction. See docs/extending.md."""

from typing import Literal

from pydantic import Field
from scipy.special import softmax

from fedkd.algorithms import Algorithm, Facts, Federation, Input, Predictions, Site, Step


class Sharpen(Algorithm):
    """Clients teach a student, learn from it, and teach it again."""

    student_source = "soft_labels"

    name: Literal["sharpen"] = "sharpen"
    epochs: int = Field(10, ge=1, le=100, description="Local epochs per round.")
    power: float = Field(2.0, ge=1, le=10, description="Exponent of the mean prediction.")

    def schedule(self, facts: Facts):
        """Ask for predictions twice. An input without shapes is the student."""
        for index, inputs in [(1, {}), (2, {"student": Input("student", 2)})]:
            yield Step(
                "label",
                index,
                self.label,
                Predictions(range(facts.num_queries)),
                reveals="the predictions of the client's model for the queries",
                inputs=inputs,
                keeps_state=True,
                trains=True,
            )

    def label(self, site: Site, student=None):
        """Client step: learn from any student and from the labels, and predict the queries."""
        if student:
            site.model.distill(site.queries, softmax(student.logits(site.queries), axis=1), 1)
        site.model.train(self.epochs)
        return {"probs": softmax(site.model.logits(site.queries), axis=1)}

    def run(self, federation: Federation):
        """Server: fit a student for the clients, and then distill the final one."""
        student = federation.students.fit(1, federation.sum("label", 1)["probs"] ** self.power)
        federation.send("student", 2, student)
        federation.students.distill(federation.sum("label", 2)["probs"] ** self.power)
