"""Decide whether a small public set is topped up with augmented samples.

A student learns only what the teachers say about the queries, and a few hundred are too few to
carry what they know. The plan does not know how many public samples there are, so it only decides
whether to top them up. :mod:`fedkd.app.prepare.transfer_set` turns that into a number.
"""

from fedkd._utils.session import LOCAL_PREFIX, SESSION_MODULE
from fedkd.app.scenario.choices.draft import Draft
from fedkd.app.scenario.generators import input_type, sums_public_table
from fedkd.app.scenario.sections import ClassificationTables
from fedkd.data.config import TOP_UP_SIZE
from fedkd.federation.plan import Choice
from fedkd.federation.privacy.allow_list import UNVALIDATED_ROUNDS
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.models import is_fine_tuned, is_pretrained
from fedkd.models.spec import ModelSpec, teacher_tables

NUM_AUGMENTED = "data.transfer.num_augmented"
SAME_QUERIES = Choice(
    NUM_AUGMENTED,
    0,
    "all rows of a comparison get the same queries, and not all have anchored rounds or votes; "
    "on their own, those rounds would top up a small public set",
)


def choose_top_up(draft: Draft[ClassificationTables]) -> None:
    """Leave ``num_augmented`` unset if the public samples are topped up, and else set it to 0."""
    transfer = draft.tables.data.transfer
    if transfer.num_augmented is not None:
        return
    # Unlike a teacher's noisy predictions, votes cost the same for any number of queries.
    has_votes = draft.algorithm.student_source == "statistics" and sums_public_table(draft.tables)
    # Pretrained teachers cannot be anchored, so the default algorithm gives them a single round.
    is_merged = draft.algorithm.validates_student and bool(_pretrained(draft.tables))
    if transfer.is_sampled or not (has_votes or draft.has_anchored_rounds or is_merged):
        draft.set(NUM_AUGMENTED, 0)
    elif not has_votes and (obstacle := obstacle_to_top_up(draft.tables)):
        draft.choose(NUM_AUGMENTED, 0, obstacle)
    else:
        effect = f"is topped up to {TOP_UP_SIZE:,} queries, where possible"
        reason = f"a student learns little from few; `{NUM_AUGMENTED} = 0` turns this off"
        draft.explain("a small public set", effect, reason)


def obstacle_to_top_up(tables: ClassificationTables) -> str:
    """Return why further queries would not be worth their cost in anchored rounds, or ""."""
    models = [tables.student, *teacher_tables(tables.teacher).values()]
    if not PrivacyConfig.from_base(tables.privacy).any_client_allows(UNVALIDATED_ROUNDS):
        return "`privacy.allow` lacks anchored rounds"
    if not all(map(_is_local, _pretrained(tables))):
        return f"a teacher's function may charge for each query; set `{NUM_AUGMENTED}` to add some"
    if _pretrained(tables) and input_type(tables.data, tables.student) != "text":
        return "a pretrained teacher may not accept made-up samples other than texts"
    if any(map(is_fine_tuned, models)):
        return "each query is expensive with fine-tuning"
    if input_type(tables.data, tables.student) == "image":
        return "blended images are large, and teach little"
    return ""


def _pretrained(tables: ClassificationTables) -> list[ModelSpec]:
    return [m for m in teacher_tables(tables.teacher).values() if is_pretrained(m.model)]


def _is_local(teacher: ModelSpec) -> bool:
    """Return whether a teacher is a saved model or a local object, by its settings alone.

    Every party derives the plan, and only one of them has the teacher.
    """
    function = str(teacher.settings.get("function"))
    return teacher.model == "frozen" or function.startswith(f"{SESSION_MODULE}:{LOCAL_PREFIX}")
