"""The last lines of a run's summary: where its student and its report are, and how to use them."""

import json
import shlex
from contextlib import suppress
from pathlib import Path

from fedkd._utils.files import display_path, read_text_or_none
from fedkd.app.report.summary import METRICS_FILE
from fedkd.errors import DataError
from fedkd.federation.run_lookup import read_last_run
from fedkd.results.seed_result import SeedResult
from fedkd.results.stored_settings import read_scenario_values
from fedkd.text import sanitize


def format_outputs(result: SeedResult, report: Path) -> str:
    """List a run's outputs, given its first seed. Nothing is wrapped, so that it can be copied."""
    short = _short_form(result)
    lines = []
    if student := _find_student(result):
        is_main = student == result.folder.main_student
        run = str(display_path(short if short and is_main else student))
        # A saved module holds only the name of its factory.
        has_code = read_scenario_values(result.folder.scenario).get("student", {}).get("factory")
        option, argument = (" --plugin FILE.py", ', plugins=["FILE.py"]') if has_code else ("", "")
        lines += [
            ("Student", str(display_path(student))),
            ("Use", f"fedkd predict {shlex.quote(run)} FILE{option}"),
            ("", f"fedkd.load_student({json.dumps(run, ensure_ascii=False)}{argument})"),
        ]
    if len(result.row_names) > 1:
        lines.append(("Table", str(display_path(report.with_name(METRICS_FILE)))))
    page = read_text_or_none(report)
    if short and page and read_text_or_none(short / report.name) == page:
        report = short / report.name
    lines.append(("Report", str(display_path(report))))
    return "\n".join(f"{title:9}{sanitize(text)}" for title, text in lines)


def _find_student(result: SeedResult) -> Path | None:
    """Return the directory of the first row's student that exists, if any."""
    students = (result.experiment(name).folder.main_student for name in result.row_names)
    return next(filter(Path.is_dir, students), None)


def _short_form(result: SeedResult) -> Path | None:
    """Return ``runs/NAME`` if it stands for this seed, and not for a later run."""
    scenario = result.folder.root.parent.parent
    with suppress(DataError):
        last = read_last_run(scenario)
        if last and last.seeds[0].root == result.folder.root:
            return scenario
    return None
