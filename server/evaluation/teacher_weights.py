"""Record how each round's teachers were weighted, for ``RunResults.teachers`` and the report.

The teachers' probabilities and the students' logits are already in the run directory, and can be
most of its size. A record therefore has only the weights and limits, and the paths of those files.
:mod:`fedkd.results.round_teachers` reads it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.files import write_arrays
from fedkd.aggregation.chunks import chunk_slices, compute_weights, read_teachers
from fedkd.aggregation.config import RobustRule
from fedkd.aggregation.weights import WeightingScheme
from fedkd.data.server_config import SERVER
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.methods import Method
from fedkd.methods.anchored_rule import RoundUpdate
from fedkd.methods.description import describe_anchored, describe_independent
from fedkd.models import parse_model
from fedkd.pipeline.settings import PipelineSettings
from fedkd.results.round_teachers import WEIGHTS_DIR
from fedkd.results.seed_result import SeedResult
from fedkd.students.server_site import teacher_key
from fedkd.students.student_trainer import ROUND_OUTPUTS_FILE

from ..context import RunContext
from ..round_aggregate import RoundOutcome

_Record = tuple[int, str, dict[str, Any]]  # a round's number, its rule in words, and its arrays


def add_teachers(
    result: SeedResult,
    context: RunContext,
    history: Sequence[RoundOutcome],
    settings: PipelineSettings,
) -> SeedResult:
    """Write the weights of all methods and rounds, and summarize them in ``result.teachers``."""
    last = history[-1]
    uses_loss = parse_model(context.plan.student, "student").uses_gradients
    teachers = {}
    for position, method in enumerate(settings.methods):
        rounds = []
        for number, rule, arrays in _records(context, history, method):
            # The position names the file, since a cached row can be restored under another name.
            file = f"{WEIGHTS_DIR}/round-{number}-method-{position}.npz"
            write_arrays(context.folder.root / file, {k: np.asarray(v) for k, v in arrays.items()})
            means = arrays["weights"].mean(axis=0, dtype=np.float64).round(6).tolist()
            weights = dict(zip(arrays["names"], means, strict=True))
            rounds.append({"round": number, "rule": rule, "weights": weights, "file": file})
        solver = method.describe_solver(
            settings.spaces[method.key],
            uses_loss=uses_loss,
            has_independent_teachers=last.uses_weights
            and (last.has_teachers or last.rounds is None),
            has_anchored_teachers=bool(last.rounds and last.rounds.updates),
        )
        further = list(_further_steps(context, last, method))
        teachers[method.key] = {"rounds": rounds, "further_steps": further, "solver": solver}
    return replace(result, teachers=teachers)


def _records(
    context: RunContext, history: Sequence[RoundOutcome], method: Method
) -> Iterator[_Record]:
    """Yield the rounds whose teachers the method has weighted, numbered as in the progress log."""
    for number, outcome in enumerate(history, 1):
        rounds = outcome.rounds
        if rounds is None or not rounds.history:
            if outcome.has_teachers and outcome.uses_weights:
                yield number, *_independent(context, outcome, method)
            continue
        offset = int(rounds.history[0].teachers != "none")
        for index, entry in enumerate(rounds.history):
            if index in rounds.updates:
                yield index + offset, *_anchored(context, outcome, index, rounds.updates[index])
            elif entry.teachers == "independent":
                yield index + offset, *_independent(context, outcome, method)


def _independent(
    context: RunContext, outcome: RoundOutcome, method: Method
) -> tuple[str, dict[str, Any]]:
    view = outcome.method_predictions[method.key]
    is_normalized = method.normalize_weights or view.robust == "median"
    chunks = [
        compute_weights(
            view, rows, read_teachers(view, rows), method.weights, normalize=is_normalized
        )
        * view.read_mask(rows)
        for rows in chunk_slices(view)
    ]
    weights = np.hstack(chunks).T
    num_queries = len(context.transfer.inputs)
    rows = context.plan.teacher_rounds.queries(outcome.folder.round or 0, num_queries)
    arrays = {
        "names": view.clients,
        "rows": (rows.start, rows.stop),
        "weights": weights if np.ptp(weights, axis=0).any() else weights[:1],
        **_stored_teachers(context, view),
    }
    return _describe_independent(context, view, method), arrays


def _describe_independent(context: RunContext, view: TeacherPredictions, method: Method) -> str:
    plan = context.plan
    has_open_set_weights = view.class_scales is not None
    strength = view.prior_strength
    if plan.secure_sum is not None:  # The clients have weighted and corrected their predictions.
        strength += plan.secure_sum.weighting.prior_strength
        is_allowed = plan.privacy.any_client_allows("instance_weights")
        has_open_set_weights = plan.instance_weights and is_allowed
    return describe_independent(
        _scheme(context, method),
        _robust_rule(view),
        is_normalized=method.normalize_weights,
        is_masked=AGGREGATE_NAME in view.clients and plan.privacy.secure_aggregation,
        has_open_set_weights=has_open_set_weights,
        corrects_priors=strength > 0,
        has_server_teacher=plan.server is not None and SERVER in view.clients,
    )


def _anchored(
    context: RunContext, outcome: RoundOutcome, index: int, update: RoundUpdate
) -> tuple[str, dict[str, Any]]:
    """Describe the round that led to the student with this ``index``."""
    assert outcome.rounds is not None
    folder = context.folder
    method = outcome.methods[0]
    view = outcome.method_predictions[method.key]
    is_masked = context.plan.privacy.secure_aggregation and bool(update.clients)
    # The algorithm names a secure sum after its first client.
    names = [AGGREGATE_NAME if is_masked and n in update.clients else n for n in update.shares]
    clipped = outcome.rounds.history[index].clipped
    students = [folder.at_round(index - back).round_dir / ROUND_OUTPUTS_FILE for back in (1, 2)]
    arrays = {
        "names": names,
        "rows": (update.rows.start, update.rows.stop),
        "weights": update.weights,
        **_stored_teachers(context, view),
        "replies": _relative(context, folder.step(update.step, index) / "predictions"),
        "students": [_relative(context, file) for file in students],
        "num_summed": len(update.clients) if is_masked else 0,
        "encoding": context.plan.release.encoding,
        "top_k": context.plan.release.top_k,
        "temperature": update.temperature,
        "shares": list(update.shares.values()),
        "server_share": update.server_share,
        "is_bounded": update.is_bounded,
        "clip_factors": [clipped.get(name, 1.0) for name in update.shares],
        "min_gain_share": update.min_gain_share,
        "step_size": update.step_size,
        "momentum": update.momentum,
        "detail_factor": update.detail_factor,
        **{f"pull/{name}": weights for name, weights in update.pulls.items()},
    }
    if update.server_share:
        arrays["server_reply"] = _relative(context, folder.once(teacher_key(index)))
    rule = describe_anchored(
        _scheme(context, method),
        _robust_rule(view),
        is_masked=is_masked,
        is_bounded=update.is_bounded,
        clips=update.clips,
        limits_gains=bool(update.min_gain_share),
        has_pulls=bool(update.pulls),
        has_server_teacher=bool(update.server_share),
    )
    if not update.clients:  # These pulls are all that the independent teachers have taught.
        rule = f"{_describe_independent(context, view, method)}; then {rule}"
    return rule, arrays


def _further_steps(context: RunContext, outcome: RoundOutcome, method: Method) -> Iterator[str]:
    """Name what has shaped a student besides the rules of its rounds and its calibration."""
    rounds = outcome.rounds
    if not outcome.has_teachers and outcome.method_predictions[method.key].prior_strength:
        yield "prior correction"
    if rounds is not None and not rounds.history:
        yield f"the soft labels of {context.plan.algorithm.name!r}"
    if rounds is not None and any(entry.scales for entry in rounds.history):
        yield "the round and blend that validation selected"
    if rounds is not None and rounds.unheard and rounds.history[rounds.best].scales:
        yield "mixed with the independent teachers of clients that do not validate"
    if context.folder.parent_student.is_dir():
        yield "combined with the earlier student"
    events = outcome.folder.records("events")
    if any(e.get("event") == "shrunk" and e["method"] == method.key for e in events):
        yield "shrinkage along the ground cost's minor axes"


def _stored_teachers(context: RunContext, view: TeacherPredictions) -> dict[str, Any]:
    """Say where the independent teachers are, and how their probabilities are corrected."""
    factors = view.prior_factors
    return {
        "independent": _relative(context, view.folder),
        "independent_names": view.clients,
        "class_factors": np.ones((1, view.num_classes)) if factors is None else factors,
    }


def _scheme(context: RunContext, method: Method) -> WeightingScheme:
    """Return a method's weighting. In a secure sum, the clients apply it, and not the server."""
    secure_sum = context.plan.secure_sum
    return method.weights if secure_sum is None else secure_sum.weighting.weights


def _robust_rule(view: TeacherPredictions) -> RobustRule:
    return view.robust if view.trust_weights is None else "agreement"


def _relative(context: RunContext, path: Path) -> str:
    return path.relative_to(context.folder.root).as_posix()
