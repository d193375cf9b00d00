"""Add the students of a scenario's other experiments to the result of its first one."""

from __future__ import annotations

import os
from dataclasses import replace

from fedkd.federation.plan import Plan
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods import parse_methods
from fedkd.results.seed_result import SeedResult, read_result


def link_students(folder: RunDirectory) -> dict[str, SeedResult]:
    """Link the other experiments' students into ``folder``; return each one's result by its key."""
    results = map(read_result, folder.other_experiments())
    by_key = {key: result for result in results for key in result.hashes.get("student", ())}
    for key, result in by_key.items():
        link = folder.student(key)
        if not link.exists():
            link.symlink_to(os.path.relpath(result.folder.student(key), link.parent))
    return by_key


def add_rows(result: SeedResult, others: dict[str, SeedResult], plan: Plan) -> SeedResult:
    """Complete a result with those of :func:`link_students`, in the scenario's order.

    Scores that ``result`` has for their students prevail, since they are paired with the others.
    """
    methods = dict(result.methods)
    hashes = dict(result.hashes["student"])
    calibration = dict(result.calibration)
    for key, other in others.items():
        methods[key] = {**other.methods[key], **methods.get(key, {})}
        hashes[key] = other.hashes["student"][key]
        calibration[key] = other.calibration[key]
    keys = [method.key for method in parse_methods(plan.listed_methods)]
    return replace(
        result,
        methods={key: methods[key] for key in keys} | methods,
        hashes={**result.hashes, "student": {key: hashes[key] for key in keys}},
        calibration=calibration,
        unread_steps=plan.unread_steps,
    )
