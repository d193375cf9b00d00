"""One-shot distillation: independent teachers predict the queries once.

Each client trains a *teacher* on its own data alone. The *queries*, or transfer set, are unlabeled
public or synthetic samples that all parties have. The server weights the teachers' predictions for
them, and trains one *student* for each distillation method in the scenario.

::

    teachers ─► probabilities ─► weights ─► [ subclasses or embeddings ] ─► students
    (clients)   (clients)                     (clients)

This is the protocol of KNOT (Bhardwaj et al., 2022) and, with the part in brackets, of LELP (Loo et
al., 2024). No step sees private data except through the teacher, so DP-SGD or PATE covers them all.
To write a variant, copy this file and change its ``name``.
"""

from collections.abc import Iterator

from fedkd.algorithms import Algorithm, Facts, Federation, Step, teacher_steps
from fedkd.callbacks import RoundMetrics


class OneShot(Algorithm):
    """Each client's teacher predicts the queries once, and the clients receive no model.

    Example:
        >>> OneShot().checked_schedule(Facts(num_classes=3, num_queries=50)).num_queries
        50
    """

    student_source = "teachers"
    depends_on_method = False  # The same replies serve all methods.

    name: str = "one-shot"

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Ask each client to train a teacher, and to predict all queries."""
        yield from teacher_steps(facts)

    def run(self, federation: Federation) -> None:
        """Distill one student per method. The comments follow the method KNOT."""
        # Each client k trains its teacher on its private data, and sends the class probabilities
        # p_k(x) of every query x. With `weights = "bias"`, it also sends b_k, its mean prediction
        # on random inputs. See fedkd/federation/teacher_functions.py.
        probabilities = federation.teachers.predict()

        # Each teacher gets a weight w_k(x). By default, that is its share of the private samples.
        # With `weights = "bias"`, it is the paper's confidence ‖p_k(x) − b_k‖: a teacher counts for
        # little where it only repeats its bias. The probabilities stay on disk, and are weighted
        # chunk by chunk as they are read. See `scheme_weights` in fedkd/aggregation/weights.py.
        teachers = federation.students.aggregate(probabilities)

        # The student s minimizes the cost OT of moving its probability mass to where the teachers
        # have theirs, so confusing similar classes costs less than confusing distant ones:
        #
        #     Σ_k w_k(x) OT(s(x), p_k(x))     with `objective = "sum"`, as in the paper
        #     OT(s(x), Σ_k w_k(x) p_k(x))     by default, which only needs a (masked) sum
        #
        # See `KNOT` in fedkd/methods/knot.py, and its loss in fedkd/losses/knot.py.
        federation.students.distill(teachers)
        federation.report(RoundMetrics(1, 1))
