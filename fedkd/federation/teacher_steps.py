"""The steps in which the runtime trains and queries each client's teacher, for any algorithm.

A *teacher* is a client's private model. An algorithm that distills teachers yields
:func:`teacher_steps` from its schedule, and runs them through ``federation.teachers``, as
:mod:`fedkd.algorithms.one_shot` does. To train the teachers further between rounds, it adds a
:func:`codistillation_step`.

This module declares what the steps release. :mod:`.teacher_functions` has the code that they run.
"""

from collections.abc import Callable, Iterator
from functools import partial

from fedkd.errors import ScenarioError
from fedkd.federation import teacher_functions
from fedkd.federation.facts import Facts
from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.predictions import Bias, Probabilities
from fedkd.federation.releases.replies import (
    CodistillationMetrics,
    Evaluation,
    TrainingReceipt,
    check_scores,
)
from fedkd.federation.releases.steps import Outputs, Scalars, TeacherProbabilities
from fedkd.federation.step import Input, Step
from fedkd.federation.teacher_interface import Teacher
from fedkd.methods.subclass_query import describe_query

TRAIN = "train"
PREDICT = "predict_transfer"
PREDICT_TEST = "predict_test"
BIAS = "bias"
EVALUATE = "evaluate"


def teacher_steps(
    facts: Facts,
    index: int = 0,
    rows: range | None = None,
    *,
    predict: Callable[[Teacher], Arrays] | None = None,
) -> Iterator[Step]:
    """Yield the steps that ``federation.teachers`` takes in one round.

    Each client trains a teacher and predicts the queries. Further steps release what the job's
    methods need, such as KNOT's bias vectors or LELP's subclasses. No step sees private data except
    through the teacher, so DP-SGD or PATE covers them all.

    Args:
        facts: The job's public facts. If its clients train no teachers, there are no steps.
        index: The round, counted from 0.
        rows: The queries of the round. By default, all of them.
        predict: Returns "probs" for all queries, shape (num_queries, num_classes). Pass your own
            function to change them before they leave the client. A row of zeros abstains.

    Raises:
        ScenarioError: If you pass ``predict``, but the clients train no teachers.

    Example:
        >>> [(step.name, step.num_queries) for step in teacher_steps(Facts(3, 50))]
        [('train', 0), ('predict_transfer', 50)]
    """
    requests = facts.teachers
    if requests is None and predict is not None:
        raise ScenarioError(
            "The algorithm has its own function on the teachers, but under these $key settings "
            "the clients send statistics instead of training any.",
            key="privacy",
            code="conflict",
            hint="Set `privacy.mechanism.name = 'dp-sgd'`, without `privacy.statistics_only`.",
        )
    if requests is None:
        return
    rows = range(facts.num_queries) if rows is None else rows
    step = partial(Step, round=index, on_teacher=True)
    yield step(
        TRAIN,
        compute=teacher_functions.train,
        release=Scalars(TrainingReceipt),
        reveals=TrainingReceipt.reveals,
        trains=True,
        consent=("predictions",),
    )
    yield step(
        PREDICT,
        compute=predict or teacher_functions.predict_queries,
        release=TeacherProbabilities(rows),
        reveals=f"{Probabilities.reveals} and, without DP, which classes the teacher has, and "
        "which of them its `label_map` puts together",
        consent=("predictions", "bias") if requests.masks_bias else ("predictions",),
    )
    if count := requests.num_bias_inputs:
        processing = f"{requests.bias_estimator} over {count} random inputs"
        yield step(
            BIAS,
            compute=teacher_functions.estimate_bias,
            release=Outputs(Bias(num_classes=facts.num_classes), range(count), processing),
            reveals=Bias.reveals,
            individual=True,
            consent=("bias",),
        )
    if requests.predicts_test and facts.num_test:
        yield step(
            PREDICT_TEST,
            compute=teacher_functions.predict_test_set,
            release=TeacherProbabilities(range(facts.num_test), "test"),
            reveals="class probabilities for the test set",
            required=False,
            consent=("test_predictions",),
        )
    if requests.evaluates:
        yield step(
            EVALUATE,
            compute=teacher_functions.evaluate,
            release=Scalars(Evaluation, check_scores),
            reveals=Evaluation.reveals,
            individual=True,
            required=False,
            consent=("test_metrics",),
        )
    shapes = {"probs": (len(rows), facts.num_classes)}
    for name, (kind, split) in requests.follow_up_steps.items():
        sizes = {"num_classes": facts.num_classes, "num_subclasses": split.subclasses}
        declared = ARRAY_RELEASES[kind](**sizes)
        yield step(
            name,
            compute=partial(teacher_functions.follow_up, kind, split),
            release=Outputs(declared, rows, describe_query(kind, split, len(rows))),
            reveals=declared.reveals,
            inputs={"soft_labels": Input(name, index, shapes, dtype="float16")},
            individual=True,
            consent=("embeddings",),
        )


def codistillation_step(
    name: str, index: int, compute: Callable[..., dict[str, int]], **inputs: Input
) -> Step:
    """Return a step that trains the last round's teacher further, before it predicts again.

    A client may decline it and keep its teacher, except under secure aggregation.

    Args:
        name: The name of the step.
        index: Its round, from 1. A round has at most one such step.
        compute: Called as ``compute(teacher, **inputs)``. It calls ``teacher.learn``, and returns
            the number of queries that it has learned as "num_samples".
        inputs: The values from the server, such as soft labels.

    Example:
        >>> def learn(teacher, labels):
        ...     teacher.learn(teacher.queries, labels["probs"])
        ...     return {"num_samples": len(teacher.queries)}
        >>> labels = Input("labels", 1, {"probs": (50, 3)})
        >>> codistillation_step("learn", 1, learn, labels=labels).changes_teacher
        True
    """
    return Step(
        name,
        index,
        compute,
        Scalars(CodistillationMetrics),
        reveals=CodistillationMetrics.reveals,
        inputs=inputs,
        required=False,
        on_teacher=True,
        keeps_state=True,
        trains=True,
        consent=("codistillation",),
    )
