"""Find the run that a path stands for. Every command that reads results uses this module.

Results are in ``runs/NAME/CONFIGURATION/SEED``. The short form ``runs/NAME`` means the run that the
user last ran, which a small file there records. If that run cannot be used, no other one takes its
place, since the other one may have a weaker privacy guarantee.
"""

from collections.abc import Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fedkd._utils.file_access import is_foreign, suggest_path
from fedkd._utils.files import display_path, read_json_or_none, write_json, write_text
from fedkd._utils.locks import file_lock
from fedkd.errors import DataError
from fedkd.federation.run_directory import RunDirectory, lock_file

if TYPE_CHECKING:
    from fedkd.federation.privacy.guarantee import Guarantee

# ruff: noqa: PLC0415  # Guarantees import every release, which loading a student does not need.

LAST_RUN_FILE = "last-run.json"
REPORT_FILE = "report.html"
_REPORT_SIGNATURE = '<p class="kicker">fedkd report'


class LastRun(NamedTuple):
    """The directory of the configuration that the user last ran, and the seeds they asked for."""

    folder: Path
    seeds: list[RunDirectory]


def lock_configuration(folder: Path) -> AbstractContextManager[None]:
    """Wait for exclusive access to what a configuration's seeds share, such as their report."""
    return file_lock(lock_file(folder.resolve()))


def record_last_run(folder: Path, seeds: Iterable[int]) -> None:
    """Make ``runs/NAME`` stand for these seeds of the configuration in ``folder``.

    Call this before training. Otherwise, a run that fails would leave an earlier one in its place.
    """
    file = folder.with_name(LAST_RUN_FILE)
    record = {"run": folder.name, "seeds": list(seeds)}
    with file_lock(lock_file(file)):
        is_finished = all(RunDirectory(folder / str(seed)).done for seed in record["seeds"])
        if is_finished and read_json_or_none(file) == record:
            return
        if not is_foreign(folder.with_name(REPORT_FILE), _REPORT_SIGNATURE):
            folder.with_name(REPORT_FILE).unlink(missing_ok=True)
        write_json(file, record)


def write_report_copy(folder: Path, page: str) -> None:
    """Write the report of ``folder`` to its parent, unless the parent stands for another run.

    The parent may be any directory, so a ``report.html`` of the user's is kept too.
    """
    file = folder.parent / LAST_RUN_FILE
    copy = folder.parent / REPORT_FILE
    with file_lock(lock_file(file)):
        record = read_json_or_none(file)
        is_other_run = isinstance(record, dict) and record.get("run") != folder.name
        if not (is_other_run or is_foreign(copy, _REPORT_SIGNATURE)):
            write_text(copy, page)


def read_last_run(folder: Path) -> LastRun | None:
    """Return the run that a scenario's directory stands for, or None if it has no record.

    Raises:
        DataError: If the record is damaged, or the run has been deleted.
    """
    if not (folder / LAST_RUN_FILE).is_file():
        return None
    match read_json_or_none(folder / LAST_RUN_FILE):
        case {"run": str(name), "seeds": [_, *_] as seeds} if name == Path(name).name:
            run = folder / name
        case _:
            raise _choice_error(folder, f"its {LAST_RUN_FILE} is damaged")
    if not run.is_dir():
        raise _choice_error(folder, f"the last one, {name}, is gone")
    return LastRun(run, [RunDirectory(run / str(seed)) for seed in seeds])


def started_seeds(folder: Path) -> list[RunDirectory]:
    """Return the run directories at or below ``folder``, finished or not, in any format."""
    if (folder / "scenario.toml").is_file() and folder.resolve().name.isdecimal():
        return [RunDirectory(folder)]
    patterns = ("*/" * depth + "[0-9]*/scenario.toml" for depth in range(5))
    roots = {file.parent for pattern in patterns for file in folder.glob(pattern)}
    seeds = {root for root in roots if root.name.isdecimal()}
    # Further experiments belong to the seed that contains them.
    return [RunDirectory(root) for root in sorted(seeds) if seeds.isdisjoint(root.parents)]


def finished_seeds(folder: Path) -> list[RunDirectory]:
    """Return the finished seeds of a configuration, if any, sorted by seed."""
    seeds = [RunDirectory(path) for path in folder.glob("[0-9]*") if path.name.isdecimal()]
    return sorted(filter(_is_finished, seeds), key=lambda seed: int(seed.root.name))


def _is_finished(seed: RunDirectory) -> bool:
    if seed.done and seed.folds.is_dir():  # It may still be waiting for the scores of its folds.
        return bool((read_json_or_none(seed.result) or {}).get("num_folds"))
    return seed.done


def completed_seeds(run: Path) -> tuple[RunDirectory, ...]:
    """Return the completed seeds of the run that a path stands for.

    Args:
        run: Directory of a seed, a configuration or a scenario. A scenario stands for the
            configuration that the user last ran, whose requested seeds then come first. Without a
            record of that, it stands for its only finished configuration.

    Raises:
        DataError: If there is no such run, or it is unfinished or has an incompatible format.
    """
    seeds = [RunDirectory(run)] if RunDirectory(run).done else finished_seeds(run)
    seeds = seeds or _seeds_of_scenario(run)
    for seed in seeds or started_seeds(run):
        seed.check_format()
    if not seeds:
        raise DataError(
            "No completed run was found in $value.",
            value=str(run),
            code="no_completed_run",
            suggestion=None if run.exists() else suggest_path(run),
            hint="Pass a directory written by `fedkd run`, such as runs/NAME.",
        )
    return tuple(seeds)


def _seeds_of_scenario(folder: Path) -> list[RunDirectory]:
    last = read_last_run(folder)
    if last is None:
        candidates = _finished_runs(folder)
        if len(candidates) > 1:
            raise _choice_error(folder, "it has several, and no record of which one you ran last")
        return candidates[0] if candidates else []
    finished = finished_seeds(last.folder)
    if missing := [seed.root.name for seed in last.seeds if seed not in finished]:
        problem = f"the last one, {last.folder.name}, has not finished seed {', '.join(missing)}"
        raise _choice_error(folder, problem)
    return list(dict.fromkeys([*last.seeds, *finished]))


def _finished_runs(folder: Path) -> list[list[RunDirectory]]:
    """Return the finished seeds of each configuration of a scenario that has any."""
    return [seeds for seeds in map(finished_seeds, sorted(folder.glob("*/"))) if seeds]


def _choice_error(folder: Path, problem: str) -> DataError:
    """Return an error that lists a scenario's finished runs, so that the user can choose one."""
    from fedkd.federation.privacy.guarantee import weakest_guarantee

    lines = []
    for seeds in _finished_runs(folder):
        guarantee = weakest_guarantee(map(seed_guarantee, seeds))
        privacy = "no privacy guarantee"
        if guarantee.unit:
            privacy = f"ε = {guarantee.epsilon:.3g}, δ = {guarantee.delta:g} per {guarantee.unit}"
        if any(map(has_seeded_noise, seeds)):
            privacy = f"no privacy guarantee (seeded noise for {privacy})"
        numbers = ", ".join(seed.root.name for seed in seeds)
        lines.append(f"\n  {display_path(seeds[0].root.parent)} (seed {numbers}): {privacy}")
    choices = f", or pass one of these finished runs:{''.join(lines)}" if lines else "."
    return DataError(
        f"Cannot choose a run in $value: {problem}.",
        value=str(folder),
        code="ambiguous_run" if lines else "no_completed_run",
        hint=f"Run the scenario again{choices}",
    )


def seed_guarantee(folder: RunDirectory) -> Guarantee:
    """Return the DP guarantee that holds for every client of a seed, with that of its ancestors."""
    from fedkd.federation.ancestors import lineage_guarantee, read_lineage

    return lineage_guarantee(read_lineage(folder))


def has_seeded_noise(folder: RunDirectory) -> bool:
    """Return whether a seed or an ancestor states an ε for noise that follows from a seed."""
    from fedkd.federation.ancestors import read_ancestors

    if any(ancestor.has_seeded_noise for ancestor in read_ancestors(folder)):
        return True
    return not folder.has_secret_noise and any(
        entry.get("epsilon_spent") for entry in folder.records("ledger")
    )


def find_ledger_dirs(run: Path) -> list[Path]:
    """Return ``run`` if it contains a ledger, or else the seed directories under it that do.

    A scenario's directory stands for its last run, which may have spent budget without finishing.
    """
    if last := read_last_run(run):
        run = last.folder
    for seed in started_seeds(run):
        seed.check_format()
    if (run / "ledger.jsonl").is_file():
        return [run, *(other.root for other in RunDirectory(run).other_experiments())]
    depths = (f"{'*/' * depth}ledger.jsonl" for depth in range(1, 6))
    folders = {file.parent for pattern in depths for file in run.glob(pattern)}
    own = (folder for folder in folders if not RunDirectory(folder).is_fold)
    return sorted(folder for folder in own if folder.parent.name != "clients") or [run]


def is_nominal_ledger(folder: Path) -> bool:
    """Return whether ``folder`` is a simulated run with seeded noise, or one of its clients."""
    is_client = folder.resolve().parent.name == "clients"
    run = RunDirectory(folder.resolve().parents[1] if is_client else folder)
    return run.manifest.is_file() and has_seeded_noise(run)
