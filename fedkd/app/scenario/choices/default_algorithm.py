"""Choose the default algorithm: private votes, anchored rounds, consensus rounds or one round."""

from __future__ import annotations

from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.app.scenario.algorithm import UnnamedRounds, round_settings
from fedkd.app.scenario.choices.draft import Draft
from fedkd.app.scenario.choices.releases import can_vote_on_rows
from fedkd.app.scenario.compatibility import features, keys_ruling_out
from fedkd.app.scenario.compatibility.base import Settings
from fedkd.app.scenario.generators import sums_public_table, sums_text_embeddings
from fedkd.app.scenario.sections import ClassificationTables
from fedkd.federation.multi_round import BoundedRounds, count_rounds
from fedkd.federation.privacy.allow_list import UNVALIDATED_ROUNDS, skips_validation
from fedkd.federation.privacy.config import sends_only_statistics
from fedkd.methods import parse_methods
from fedkd.models import can_anchor
from fedkd.models.spec import TeacherSpec, teacher_tables

_CANNOT_ANCHOR = "pretrained, or an estimator without a regressor that takes sample weights"


def key_asking_for_rounds(tables: ClassificationTables) -> str:
    """Return the key with which a scenario rules out learning from the statistics alone, or ""."""
    if tables.privacy is not None and tables.privacy.statistics_only is False:
        return "privacy.statistics_only"
    for table in tables.algorithm:
        if table.name:
            return "algorithm.name"
        if table.settings.get("bounded"):
            return "algorithm.bounded"
        if table.settings.get("rounds", 1) != 1:
            return "algorithm.rounds"
    methods = enumerate(parse_methods(tables.method))
    return next((f"method.{i}.name" for i, m in methods if m.requirements.follow_ups), "")


def choose_private_rounds(draft: Draft[ClassificationTables]) -> None:
    """Let private votes share a DP budget, given a table, synthetic queries or a text encoder."""
    tables = draft.tables
    is_linear = sums_text_embeddings(tables)
    has_rows = sums_public_table(tables) and can_vote_on_rows(draft)
    can_vote = is_linear or has_rows or draft.privacy.has_noisy_generator
    if not can_vote or draft.privacy.statistics_only:
        return
    cause = key_asking_for_rounds(tables)
    is_one_round = count_rounds(draft.algorithm) == 1 and not cause
    if is_one_round or draft.algorithm_table.name:
        return
    ruling_out = [] if cause else keys_ruling_out(features.PRIVATE_ROUNDS, tables)
    if ruling_out:
        reason = f"`{ruling_out[0]}` rules out private votes"
        draft.explain("the whole budget", "goes to the statistics", reason)
        return
    reason = "votes can share the budget of the noisy statistics"
    if is_linear:
        reason = "records can vote on the embeddings of the frozen text encoder"
    if cause:
        reason = f"`{cause}` asks for rounds under DP"
    draft.choose("algorithm.name", "votes", reason, cause)


def choose_rounds(draft: Draft[ClassificationTables]) -> None:
    """Run anchored rounds if nothing rules them out, and else one round or those on a consensus."""
    if draft.algorithm_table.name:
        if draft.has_anchored_rounds:
            _choose_num_anchored(draft)
        return
    tables = draft.tables
    num_rounds = count_rounds(draft.algorithm)
    # A table without settings only lists the default beside other algorithms.
    asks_for_several = bool(round_settings(draft.algorithm_table)) and num_rounds > 1
    if sends_only_statistics(draft.privacy) and not asks_for_several:
        draft.set("algorithm.name", "one-shot")
        return
    obstacle = _obstacle_to_anchoring(draft)
    if tables.server and not (obstacle or _clients_can_teach(draft)):
        obstacle = "no client would teach in rounds, so `server` starts and calibrates the student"
    if asks_for_several and obstacle:
        draft.choose("algorithm.name", "consensus", obstacle, "algorithm.rounds")
        return
    if not (obstacle or tables.data.labeled):
        obstacle = "`data.labeled` is false"
    if obstacle and not asks_for_several:
        draft.set("algorithm.name", "one-shot")
        draft.explain("teachers", "predict once, without validation", obstacle)
        return
    num_rounds = _choose_num_anchored(draft)
    reason = f"up to {num_rounds} rounds can correct the student's errors"
    if skips_validation(draft.privacy.allow):
        reason = f"`privacy.allow` asks for {num_rounds} round(s) without validation"
    elif num_rounds == 1:
        reason = "the clients' held-out loss can calibrate the student of one round"
    draft.choose("algorithm.name", "anchored", reason, "algorithm.rounds")
    if num_rounds > 1 and (key := key_for_independent_teachers(tables)):
        reason = f"`{key}` needs them"
        draft.explain("independent teachers", "predict in the first round", reason)


def _choose_num_anchored(draft: Draft[ClassificationTables]) -> int:
    """Return the number of anchored rounds, which by default is 1 if no teacher can be anchored."""
    is_open = round_settings(draft.algorithm_table).keys() <= {"bounded"}
    if is_open and not any(_anchoring_by_table(draft.tables.teacher).values()):
        draft.choose("algorithm.rounds", 1, f"each teacher is {_CANNOT_ANCHOR}")
    return count_rounds(draft.algorithm)


def _clients_can_teach(draft: Draft[ClassificationTables]) -> bool:
    """Return whether the settings would let any client train an anchored teacher."""
    return (
        count_rounds(draft.algorithm) > 1
        and draft.privacy.any_client_allows(UNVALIDATED_ROUNDS)
        and any(_anchoring_by_table(draft.tables.teacher).values())
    )


def _obstacle_to_anchoring(draft: Draft[ClassificationTables]) -> str:
    """Return the reason that clients cannot or should not receive students, or ""."""
    ruling_out = keys_ruling_out(features.ANCHORED, draft.tables)
    if draft.tables.server:  # KNOT's own setting keeps its one round, and is not refused.
        settings = Settings(draft.tables, deployed=False)
        ruling_out += [use.key for use in settings.uses(features.MASKED_CONFIDENCE_WEIGHTS)]
    consensus_keys = UnnamedRounds.model_fields.keys() - AnchoredRounds.model_fields.keys()
    asked = round_settings(draft.algorithm_table)
    ruling_out += [f"algorithm.{k}" for k in asked if k in consensus_keys]
    return f"`{ruling_out[0]}` rules out anchored rounds" if ruling_out else ""


def key_for_independent_teachers(tables: ClassificationTables) -> str:
    """Return a setting that only independent teachers read, or ""."""
    method = parse_methods(tables.method)[0]
    # A default or a cap on the weights means the same in anchored rounds. A robust rule does not
    # start from the statistics, which one client can falsify.
    aggregation = tables.aggregation.for_method(method.aggregation)
    changed = aggregation.model_dump(exclude_defaults=True, exclude={"max_client_weight"})
    if aggregation.has_instance_weights:
        changed.pop("instance_weights", None)
    is_set = {
        **{f"aggregation.{key}": True for key in changed},
        "teacher.loss": tables.teacher.settings.get("loss") == "transport",
        "method.0.name": bool(method.requirements.follow_ups),
        "method.0.weights": method.weights == "bias",
        "method.0.normalize_weights": not method.normalize_weights,
    }
    return next(filter(is_set.get, is_set), "")


def _anchoring_by_table(teacher: TeacherSpec) -> dict[str, bool]:
    """Return whether the model of each of those tables can be anchored."""
    return {key: can_anchor(model, key) for key, model in teacher_tables(teacher).items()}


def explain_one_round_teachers(draft: Draft[ClassificationTables]) -> None:
    """Name the simulated teachers that cannot take part in a run's anchored rounds."""
    tables = draft.tables
    if not draft.has_anchored_rounds or tables.run.backend == "remote":
        return
    for key, anchors in _anchoring_by_table(tables.teacher).items():
        if not anchors:
            reason = f"the model in `{key}` is {_CANNOT_ANCHOR}"
            draft.explain("some teachers", "predict once", reason)


def choose_bound(draft: Draft[ClassificationTables]) -> None:
    """Bound rounds and validation if the user distrusts the clients. Jobs must choose."""
    tables = draft.tables
    algorithm = draft.algorithm
    if not (algorithm.validates_student and isinstance(algorithm, BoundedRounds)):
        return
    if algorithm.bounded is not None or draft.privacy.secure_aggregation:
        return
    if tables.aggregation.robust != "none":
        draft.choose(
            "algorithm.bounded", True, "one client could otherwise undo `aggregation.robust`"
        )
    elif draft.has_anchored_rounds:
        reason = "simulated clients are trusted; without the bound, one can plant a backdoor"
        draft.choose("algorithm.bounded", False, reason)


def explain_teacher_schedule(draft: Draft[ClassificationTables]) -> None:
    """Say if keys for independent teachers are set, since anchored ones do not read them."""
    keys = [key for key in ("epochs", "patience") if key in draft.tables.teacher.settings]
    if keys and draft.has_anchored_rounds:
        reason = f"`teacher.{keys[0]}` is for independent ones; `teacher.max_steps` changes both"
        draft.explain("anchored teachers", "take a fixed number of steps", reason)
