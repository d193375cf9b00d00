"""Choose the protocol: private votes, anchored rounds, consensus rounds or one round."""

from __future__ import annotations

from fedkd.app.scenario.choices.draft import Draft
from fedkd.app.scenario.compatibility import features, keys_ruling_out
from fedkd.app.scenario.published import PAPERS, PLAIN_AVERAGE
from fedkd.app.scenario.rounds import RoundsTable
from fedkd.app.scenario.tables import ClassificationTables
from fedkd.federation.privacy.config import sends_only_statistics
from fedkd.methods import parse_methods
from fedkd.models import can_anchor, is_trainable
from fedkd.models.spec import ModelSpec, TeacherSpec

_CANNOT_ANCHOR = "pretrained, or an estimator without a regressor that takes sample weights"


def key_asking_for_rounds(tables: ClassificationTables) -> str:
    """Return the key with which a scenario rules out learning from the statistics alone, or ""."""
    rounds = tables.rounds
    if tables.privacy is not None and tables.privacy.statistics_only is False:
        return "privacy.statistics_only"
    if rounds is not None and rounds.protocol == "votes":
        return "rounds.protocol"
    if rounds is not None and rounds.bounded:
        return "rounds.bounded"
    if rounds is not None and rounds.count > 1 and "count" in rounds.model_fields_set:
        return "rounds.count"
    methods = enumerate(parse_methods(tables.method))
    return next((f"method.{i}.name" for i, m in methods if m.requirements.follow_ups), "")


def choose_private_rounds(draft: Draft[ClassificationTables]) -> None:
    """Under DP and without public data, let private votes share the budget of the statistics."""
    tables = draft.tables
    rounds = tables.rounds or RoundsTable()
    if not draft.privacy.has_noisy_generator or draft.privacy.statistics_only:
        return
    cause = key_asking_for_rounds(tables)
    is_one_round = rounds.count == 1 and not cause
    if is_one_round or rounds.protocol:
        return
    ruling_out = [] if cause else keys_ruling_out(features.PRIVATE_ROUNDS, tables)
    if ruling_out:
        reason = f"`{ruling_out[0]}` rules out private votes"
        draft.explain("the whole budget", "goes to the statistics", reason)
        return
    draft.set("rounds", rounds)
    reason = "votes can share the budget, if it is large enough for the clients' declared sizes"
    if cause:
        reason = f"`{cause}` asks for rounds under DP"
    draft.choose("rounds.protocol", "votes", reason, cause)


def choose_published_protocol(draft: Draft[ClassificationTables]) -> None:
    """Give a method that is named after a paper its plain average and, if possible, its rounds."""
    tables = draft.tables
    paper = PAPERS.get(tables.method[0].name)
    if paper is None or sends_only_statistics(draft.privacy):
        return
    written = set(tables.aggregation.model_fields_set)
    if "prior_strength" in written:
        written.add("prior_correction")
    for key, value in PLAIN_AVERAGE.items():
        if key not in written:
            draft.choose(f"aggregation.{key}", value, f"{paper} take a plain average")
    if tables.rounds is not None:
        return
    can_learn = any(is_trainable(model.model) for model in teacher_tables(tables.teacher).values())
    # DP teachers can only share their budget with a generator's statistics in one round.
    shares_budget = draft.privacy.uses_dp and draft.privacy.generator_statistic
    rounds = RoundsTable(protocol="consensus")
    proposed = tables.model_copy(update={"rounds": rounds})
    ruling_out = keys_ruling_out(features.ROUNDS, proposed)
    if draft.privacy.secure_aggregation:
        ruling_out += keys_ruling_out(features.SECURE_ROUNDS, proposed)
    if can_learn and tables.data.labeled and not (shares_budget or ruling_out):
        draft.set("rounds", rounds)
        draft.choose("rounds.protocol", "consensus", f"{paper} run several rounds")


def choose_rounds(draft: Draft[ClassificationTables]) -> None:
    """Run anchored rounds if nothing rules them out, and else one round or those on a consensus."""
    tables = draft.tables
    rounds = tables.rounds or RoundsTable()
    asks_for_several = tables.rounds is not None and rounds.count > 1
    if rounds.protocol or (sends_only_statistics(draft.privacy) and not asks_for_several):
        return
    obstacle = _obstacle_to_anchoring(tables)
    if asks_for_several and obstacle:
        draft.choose("rounds.protocol", "consensus", obstacle, "rounds.count")
        return
    if not (obstacle or tables.data.labeled):
        obstacle = "`data.labeled` is false"
    if obstacle and not asks_for_several:
        draft.explain("teachers", "predict once, without validation", obstacle)
        return
    if tables.rounds is None and not any(_anchoring_by_table(tables.teacher).values()):
        reason = f"each teacher is {_CANNOT_ANCHOR}"
        rounds = RoundsTable(count=1)
        draft.explain("rounds.count", 1, reason)
    draft.set("rounds", rounds)
    reason = f"up to {rounds.count} rounds can correct the student's errors"
    if rounds.count == 1:
        reason = "the clients' held-out loss can calibrate the student of one round"
    draft.choose("rounds.protocol", "anchored", reason, "rounds.count")
    if rounds.count > 1 and (key := key_for_independent_teachers(tables)):
        reason = f"`{key}` needs them"
        draft.explain("independent teachers", "predict in the first round", reason)


def _obstacle_to_anchoring(tables: ClassificationTables) -> str:
    """Return the reason that clients cannot or should not receive students, or ""."""
    method = tables.method[0].name
    if method in PAPERS:
        return f"{method!r} is published with independent teachers"
    ruling_out = keys_ruling_out(features.ANCHORED, tables)
    return f"`{ruling_out[0]}` rules out anchored rounds" if ruling_out else ""


def key_for_independent_teachers(tables: ClassificationTables) -> str:
    """Return a setting that only independent teachers read, or ""."""
    method = parse_methods(tables.method)[0]
    # A default or a cap on the weights means the same in anchored rounds. A robust rule does not
    # start from the statistics, which one client can falsify.
    aggregation = tables.aggregation.for_method(method.aggregation)
    changed = aggregation.model_dump(exclude_defaults=True, exclude={"max_client_weight"})
    is_set = {
        **{f"aggregation.{key}": True for key in changed},
        **{f"teacher.{key}": key in tables.teacher.settings for key in ("loss", "num_subclasses")},
        "method.0.name": bool(method.requirements.follow_ups),
        "method.0.weights": method.weights == "bias",
        "method.0.normalize_weights": not method.normalize_weights,
    }
    return next(filter(is_set.get, is_set), "")


def teacher_tables(teacher: TeacherSpec) -> dict[str, ModelSpec]:
    """Return the model of ``[teacher]``, and of each override, by its key."""
    tables = {"teacher": teacher.settings}
    for index, override in enumerate(teacher.override):
        tables[f"teacher.override.{index}"] = teacher.settings | override.settings
    return {key: ModelSpec(**settings) for key, settings in tables.items()}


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
    rounds = tables.rounds
    if rounds is None or not draft.is_anchored:
        return
    if rounds.bounded is not None or draft.privacy.secure_aggregation:
        return
    if tables.aggregation.robust != "none":
        draft.choose("rounds.bounded", True, "one client could otherwise undo `aggregation.robust`")
    elif draft.has_anchored_rounds:
        reason = "simulated clients are trusted; without the bound, one can plant a backdoor"
        draft.choose("rounds.bounded", False, reason)


def explain_teacher_schedule(draft: Draft[ClassificationTables]) -> None:
    """Say if keys for independent teachers are set, since anchored ones do not read them."""
    keys = [key for key in ("epochs", "patience") if key in draft.tables.teacher.settings]
    if keys and draft.has_anchored_rounds:
        reason = f"`teacher.{keys[0]}` is for independent ones; `teacher.max_steps` changes both"
        draft.explain("anchored teachers", "take a fixed number of steps", reason)
