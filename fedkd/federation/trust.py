"""Decide which entries of a client's ``allow`` list an algorithm's steps need.

A client's operator consents to releases by listing entries such as "validation" in its policy. The
operator has fedkd's own code in mind, but a plugin could declare the same entry for a step that
sends something else. The general entries therefore cover only code that ships with fedkd. Any other
step also needs an entry of its own, "ALGORITHM.STEP".

fedkd's code is recognized by object identity, so a plugin gains nothing from reusing a name,
subclassing a built-in algorithm or declaring a step's ``consent``. This guards against inheriting
trust by accident. It is no sandbox: an installed plugin runs in the client's process.
"""

import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from fedkd.federation.facts import Facts
from fedkd.federation.schedule import Schedule
from fedkd.federation.step import Step
from fedkd.federation.teacher_functions import is_teacher_function
from fedkd.federation.teacher_rounds import TeacherRounds
from fedkd.federation.teacher_steps import PREDICT, codistillation_step, teacher_steps


def ships_with_fedkd(kind: type) -> bool:
    """Return whether a class is one of fedkd's own algorithms, and not a copy or a subclass."""
    module = sys.modules.get(kind.__module__)
    is_in_package = kind.__module__.startswith("fedkd.algorithms.")
    return is_in_package and getattr(module, kind.__name__, None) is kind


def with_consent(step: Step, algorithm: str, *, is_shipped: bool) -> Step:
    """Return a step whose ``consent`` has all entries that a policy must allow.

    The declared entries suffice if the algorithm is built in, or if the step runs one of fedkd's
    teacher functions without changing the teacher. Any other step, and any that declares no entry,
    gets an entry of its own, such as "fd.class_means".

    Args:
        step: The step as declared. Only its function is recognized here, so the caller must check
            the other fields of a step on the teacher with :func:`teacher_problems`.
        algorithm: The name of its algorithm.
        is_shipped: Whether that algorithm :func:`ships_with_fedkd`.
    """
    is_runtimes = step.on_teacher and is_teacher_function(step.function)
    if step.consent and (is_shipped or (is_runtimes and not step.changes_teacher)):
        return step
    return replace(step, consent=(f"{algorithm}.{step.name}", *step.consent))


def teacher_problems(schedule: Schedule, facts: Facts, rounds: TeacherRounds) -> Iterator[str]:
    """Yield how the steps on the teachers differ from those that the privacy accounting assumes.

    Each round must have the unchanged ``teacher_steps``, except that an algorithm may replace the
    function that predicts. Each round after the first may also have one ``codistillation_step``.
    The yielded phrases complete the sentence "The algorithm ...".

    Args:
        schedule: The algorithm's steps as declared.
        facts: The job's public facts.
        rounds: The algorithm's ``teacher_rounds``.
    """
    declared = {(step.name, step.round): step for step in schedule if step.on_teacher}
    for index in range(rounds.count if facts.teachers else 0):
        for expected in teacher_steps(facts, index, rounds.queries(index, facts.num_queries)):
            step = declared.pop((expected.name, index), None)
            if step is None or not _is_equivalent(step, expected):
                yield f"lacks the step {expected.name!r} of `teacher_steps` in round {index}"
    changed: set[int] = set()
    for step in declared.values():
        expected = codistillation_step(step.name, step.round, dict, **step.inputs)
        is_codistillation = replace(step, compute=dict) == expected
        if not is_codistillation or not 0 < step.round < rounds.count or step.round in changed:
            yield (
                f"has the step {step.name!r} on the teachers of round {step.round}, which is "
                "neither one of `teacher_steps` nor the one `codistillation_step` of a later round"
            )
        changed.add(step.round)


def _is_equivalent(step: Step, expected: Step) -> bool:
    """Return whether a step is the expected one, apart from a custom function that predicts."""
    predicts_differently = step.name == PREDICT and not is_teacher_function(step.function)
    has_same_call = _call(step) == _call(expected)
    return (has_same_call or predicts_differently) and (
        replace(step, compute=expected.compute) == expected
    )


def _call(step: Step) -> object:
    """Return a step's function with any bound arguments, since partials never compare equal."""
    compute = step.compute
    bound = (compute.args, compute.keywords) if type(compute) is partial else None
    return id(step.function), bound
