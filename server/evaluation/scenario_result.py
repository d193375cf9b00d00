"""Complete an experiment's result with what depends on the rest of its scenario.

A scenario whose rows need separate runs has several *experiments*. Each first writes a result of
its own, which is the same in any scenario, so that a simulation can cache it. The first experiment
then takes in the rows of the others. That needs only their files.
"""

import os
from dataclasses import replace

from fedkd._utils.files import replace_link
from fedkd.cache.stages import read_stamps
from fedkd.errors import Notice
from fedkd.federation.plan import Plan, TopicPlan
from fedkd.federation.privacy.budget_split import BudgetSplit
from fedkd.methods import parse_methods
from fedkd.results.seed_result import SeedResult, read_result
from fedkd.results.seed_warnings import warning_code, with_codes

from .classifier_scores import compare_students


def complete_result(result: SeedResult, plan: Plan | TopicPlan) -> SeedResult:
    """Add the other experiments' rows, the plan's choices and all warnings to a result."""
    folder = result.folder
    others = [read_result(other) for other in folder.other_experiments()]
    if isinstance(plan, TopicPlan):
        result = _add_rows(result, others, plan.listed_rows)
    elif plan.has_student:
        methods = parse_methods(plan.listed_methods)
        result = _add_rows(result, others, tuple(method.key for method in methods))
        result = replace(result, unread_steps=plan.unread_steps)
        if plan.data.has_test_set and len(methods) > 1:
            result = compare_students(result, methods)
    manifest = folder.read_manifest()
    own = with_codes(result.warnings, result.warning_codes)
    known = {*manifest.warnings, *folder.warnings(), *own}
    warnings = [*own, *_further_warnings(others, known), *folder.warnings()]
    split = BudgetSplit.read(folder.budget_split)
    choices = [*plan.choices, *([split.describe()] if split.reason else [])]
    # This searches the other experiments' directories too, so they must have finished.
    used = sorted({(s["stage"], d) for s in read_stamps(folder.root) for d in s.get("devices", ())})
    return replace(
        result,
        devices={stage: ", ".join(d for s, d in used if s == stage) for stage, _ in used},
        scenario=plan.name,
        choices=[str(choice) for choice in choices],
        warnings=[*manifest.warnings, *warnings],
        warning_codes={**manifest.warning_codes, **{w: warning_code(w) for w in warnings}},
    )


def _add_rows(result: SeedResult, others: list[SeedResult], keys: tuple[str, ...]) -> SeedResult:
    """Link the other experiments' students into a result, and list all in the order of ``keys``."""
    owners = {key: run for run in (*others, result) for key in run.hashes.get("student", ())}
    for key in keys:
        link = result.folder.student(key)
        if owners[key] is not result:
            student = owners[key].folder.student(key).resolve()
            replace_link(link, os.path.relpath(student, link.parent.resolve()))
    return replace(
        result,
        methods={key: owners[key].methods[key] for key in keys},
        hashes={**result.hashes, "student": {k: owners[k].hashes["student"][k] for k in keys}},
        calibration={k: owners[k].calibration[k] for k in keys if k in owners[k].calibration},
    )


def _further_warnings(others: list[SeedResult], known: set[str]) -> list[Notice]:
    """Return the other experiments' warnings that are not ``known``, each naming its rows."""
    warnings = []
    for other in others:
        names = other.row_names
        for text in (text for text in other.warnings if text not in known):
            prefix = "" if any(name in text for name in names) else f"{', '.join(names)}: "
            warnings.append(Notice(prefix + text, other.warning_codes.get(text, "")))
    return list(dict.fromkeys(warnings))
