"""Export a finished simulation as a job: its settings, schema and public samples, but no paths."""

import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import tomli_w

from fedkd._utils.file_access import can_write
from fedkd._utils.files import read_json, write_text
from fedkd._utils.session import SESSION_MODULE
from fedkd.app.prepare.public_values import check_public_values
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.bound import (
    TRADE_OFF,
    lacks_clipping,
    needs_bound_choice,
    obstacle_to_bound,
)
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.scenario.load import apply_override, load_run_scenario, parse_scenario, set_value
from fedkd.app.scenario.paths import (
    SNAPSHOT_DIR,
    Table,
    is_dataset_name,
    model_names,
    resolve_paths,
    strip_directories,
)
from fedkd.app.scenario.unused import check_settings_are_used
from fedkd.data.schema import DataSchema
from fedkd.errors import ArgumentError, Notice, ScenarioError
from fedkd.federation.multi_round import BoundedRounds, count_rounds
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.privacy.description import describe_limit
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import is_pretrained
from fedkd.models.hf.hub import download_advice
from fedkd.text import sanitize

SETTINGS_FILE = "job.toml"
SCHEMA_FILE = "schema.json"
REVIEW_FILE = "REVIEW.txt"
PUBLIC_DIR = "public"  # for public samples that were passed in memory
_PRINTED = (
    "guarantee",
    "needed_file",
    "needed_checkpoint",
    "needed_plugins",
)  # other codes are filed
_HEADER = "# A job for `fedkd deploy`. Every site receives these settings.\n"
# How a simulation finds, splits and scores its data.
_SIMULATION_KEYS = (
    "data.source",
    "data.test_size",
    "data.domain_column",
    "clients.partition",
    "clients.names",
    "baseline",
    "metrics",
    "sweep",
)
# These shaped the simulation's student, so their removal is reported.
_SIMULATED_CONDITIONS = (
    "data.cv",
    "data.max_samples",
    "clients.label_shifts",
    "adversary",
    "faults",
)
# The other keys of [run] describe this machine.
_RUN_KEYS = ("chunk_size", "deterministic", "max_retries", "timeout")


def export_job(
    run: RunDirectory, folder: Path, *, bounded: bool | None = None, overrides: Sequence[str] = ()
) -> list[Notice]:
    """Write ``job.toml``, any schema and public samples, and return what the user must know.

    :func:`describe_export` shows a few of those notices, and ``REVIEW.txt`` has the others.

    Args:
        run: One seed of a finished simulation. The job has only that seed.
        folder: The directory to create. Nothing is left behind on failure.
        bounded: The job's ``algorithm.bounded``, which unmasked anchored rounds require.
        overrides: Changes to the job, in the format of ``--set``.

    Raises:
        FedkdError: If the directory exists, or the simulated settings cannot be deployed.
    """
    if folder.exists() or not can_write(folder, is_dir=True):
        message = "$value already exists or cannot be created."
        raise ArgumentError(message, key="folder", value=str(folder), hint="Name a new directory.")
    simulated = load_run_scenario(run.scenario).experiments[0]
    values = simulated.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude_none=True)
    notices = _remove_simulation(values, simulated, run)
    own_teachers = list(_leave_teachers_to_sites(values.get("teacher", {})))
    notices += own_teachers
    _keep_public_data(values, simulated)
    if isinstance(simulated, Scenario) and not simulated.plan.tops_up and own_teachers:
        # The job no longer tells that a teacher is a function, which may charge for each query.
        values["data"]["transfer"].setdefault("num_augmented", 0)
    schema = None
    with TemporaryDirectory() as temporary:
        schema_file = Path(temporary, SCHEMA_FILE)
        if isinstance(simulated, Scenario):
            _declare_classes(values, simulated, run)
            schema = _declare_inputs(values, simulated, run, schema_file)
            _keep_choices(values, simulated)
        for override in overrides:
            apply_override(values, override)
            notices.append(_differs(f"it has `{override}`", override.partition("=")[0]))
        notices += _choose_bound(values, simulated, bounded)
        job = parse_scenario(deepcopy(resolve_paths(values)), SETTINGS_FILE)
        if isinstance(job, Scenario) and isinstance(simulated, Scenario):
            if job.data.schema_ and Path(job.data.schema_) != schema_file:  # from an override
                schema = DataSchema.read(job.data.schema_)
                schema.write(schema_file)
                values["data"]["schema"] = str(schema_file)
            check_public_values(job)
        get_task(job).check(job, deployed=True)
        check_settings_are_used(job)
        get_task(job).server_setup(job, job.seeds[0])
        values["run"].pop("input_dir", None)
        checkpoints = model_names(values)
        public = _name_public_files(values)
        files = [file for file in strip_directories(values) if not file.startswith(temporary)]
        notices = [*_describe_derived(values, schema), *notices]
        notices += _describe_guarantees(job, list(run.read_manifest().clients))
        write_text(Path(temporary, SETTINGS_FILE), _HEADER + tomli_w.dumps(_without_empty(values)))
        write_text(Path(temporary, REVIEW_FILE), "".join(f"{notice}\n" for notice in notices))
        _copy_files({file.name: file for file in Path(temporary).iterdir()} | public, folder)
    if public:
        notices.append(
            Notice("It has the public samples.", code="public_files", names=list(public))
        )
    for file in files:
        text = f"The job needs {file}, which is not exported. Copy it into {folder}."
        notices.append(Notice(text, code="needed_file", file=file))
    for name in checkpoints:
        advice = download_advice(name)
        if name.startswith(("/", "~")):
            advice = f"Copy it to ./{Path(name).name} in the directory where the site runs `join`."
        text = f"A site needs the checkpoint {Path(name)} before it joins. {advice}"
        notices.append(Notice(text, code="needed_checkpoint", name=name))
    return notices


def describe_export(folder: Path, notices: Sequence[Notice]) -> str:
    """Say in a few lines what :func:`export_job` has written, and what the job still needs."""
    codes = {notice.code for notice in notices}
    content = ", with its public samples" if "public_files" in codes else ""
    topic = "what every site will see" if "derived_values" in codes else "what to check"
    lines = [f"Wrote {folder / SETTINGS_FILE}{content}. Read {folder / REVIEW_FILE} for {topic}."]
    lines += (notice for notice in notices if notice.code in _PRINTED)
    return "\n".join(map(sanitize, lines))


def _name_public_files(values: Table) -> dict[str, Path]:
    """Point the job at its own copies of the public samples, and return the originals by name."""
    originals: dict[str, Path] = {}

    def rename(source: Any) -> Any:
        if isinstance(source, dict):
            return {split: rename(path) for split, path in source.items()}
        if isinstance(source, list):
            return list(map(rename, source))
        path = Path(source).expanduser()
        if not (path.is_absolute() and path.exists()):
            return source  # a dataset that has a public name
        name = PUBLIC_DIR + path.suffix if SNAPSHOT_DIR.match(source) else path.name
        while name in (*originals, SETTINGS_FILE, SCHEMA_FILE, REVIEW_FILE):
            name = f"{PUBLIC_DIR}-{name}"
        originals[name] = path
        return f"./{name}" if is_dataset_name("dataset", name) else name

    data = values["data"]  # With labels, its source would be the server's own.
    for table in (data if data.get("labeled") is False else {}, data.get("transfer", {})):
        if table.get("source"):
            table["source"] = rename(table["source"])
    return originals


def _copy_files(originals: Mapping[str, Path], folder: Path) -> None:
    """Create ``folder`` with copies of files and directories, without their private modes."""
    files: dict[Path, Path] = {}
    for name, original in originals.items():  # These may come to contain the folder.
        found = original.rglob("[!.]*", recurse_symlinks=True) if original.is_dir() else [original]
        files |= {folder / name / f.relative_to(original): f for f in found if f.is_file()}
    folder.mkdir(parents=True)
    try:
        for target, file in files.items():
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, target)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


def _describe_guarantees(job: AnyScenario, clients: Sequence[str]) -> Iterator[Notice]:
    """State the differential privacy that the job asks of each client, or that there is none."""
    groups: dict[tuple[str, float | None], list[str]] = {}
    for index, name in enumerate(clients):
        policy = job.plan.privacy.for_client(index, name)
        claim = "no differential privacy guarantee"
        if policy.protected_unit:
            claim = f"differential privacy with {describe_limit(policy)}"
        groups.setdefault((claim, policy.epsilon), []).append(name)
    for (claim, epsilon), names in groups.items():
        subject = "The job" if len(groups) == 1 else f"For {', '.join(names)}, the job"
        yield Notice(f"{subject} has {claim}.", code="guarantee", clients=names, epsilon=epsilon)


def _remove_simulation(values: Table, simulated: AnyScenario, run: RunDirectory) -> list[Notice]:
    """Remove what only a simulation has, and refer to clients by name."""
    notices = []
    for key in (*_SIMULATION_KEYS, *_SIMULATED_CONDITIONS):
        table, _, name = key.rpartition(".")
        removed = (values.get(table, {}) if table else values).pop(name, None)
        if removed and key in _SIMULATED_CONDITIONS:
            notices.append(_differs(f"it has no `{key}`", key))
    if values.pop("plugins", None):
        text = "A job carries no code. Install its `plugins` as a package on every machine."
        notices.append(Notice(text, code="needed_plugins"))
    kept = {key: value for key, value in values.get("run", {}).items() if key in _RUN_KEYS}
    values["run"] = {"backend": "remote", **kept}
    values["seeds"] = [int(run.root.name)]  # Several would share the budget that each had alone.
    values["clients"]["count"] = simulated.clients.count
    names = list(run.read_manifest().clients)
    tables = [values.get(key, {}) for key in ("teacher", "privacy")]
    for table in (*tables, values.get("topics", {}).get("teacher", {})):
        for override in table.get("override", ()):
            clients = override["clients"]
            named = (names[c] if isinstance(c, int) else c for c in clients)
            override["clients"] = [name for name in named if name in names]
        if "override" in table:  # An update inherits those of sites that it lacks.
            table["override"] = [override for override in table["override"] if override["clients"]]
    return notices


def _leave_teachers_to_sites(teacher: Table) -> Iterator[Notice]:
    """Remove the functions and paths of trained teachers, which exist only on this machine."""
    for table in (teacher, *teacher.get("override", ())):
        is_frozen = table.get("model", teacher.get("model")) == "frozen"
        is_local = is_frozen and Path(table.get("name", "")).expanduser().exists()
        if is_local or str(table.get("function")).startswith(f"{SESSION_MODULE}:"):
            sites = ", ".join(table.get("clients", ())) or "each site"
            for key in table.keys() - {"clients", "override"}:
                del table[key]
            table["model"] = "frozen"
            text = (
                f"The job does not name the trained teacher of {sites}. The site does that when it "
                "joins, with `--set teacher.name=PATH` and any other keys of that teacher."
            )
            yield Notice(text, code="own_teacher")


def _keep_public_data(values: Table, simulated: AnyScenario) -> None:
    """Name the transfer set, or raise ``ScenarioError`` if it came from the sites' own files."""
    data = simulated.plan.data
    transfer = values["data"].setdefault("transfer", {})
    if data.transfer.is_sampled:
        transfer["from"] = data.transfer.from_
    elif not isinstance(simulated, Scenario) and (data.transfer.source or not data.transfer.from_):
        values["data"]["source"] = []
    elif isinstance(simulated, Scenario) and (data.transfer.source or not simulated.data.labeled):
        values["data"] |= {"source": transfer.pop("source", data.source), "labeled": False}
    elif simulated.plan.queries_transfer_set or not isinstance(simulated, Scenario):
        raise ScenarioError(
            "$key is $value, so the simulation took its transfer set from the sites' data.",
            key="data.transfer.from",
            value=data.transfer.from_,
            hint="An exported job has no rows. Simulate it with a public file in "
            "`data.transfer.source` or, for a classifier, with 'synthetic'.",
        )
    else:
        values["data"]["source"] = []


def _declare_classes(values: Table, simulated: Scenario, run: RunDirectory) -> None:
    """State the classes and their positions, which the simulation may have read from its data."""
    if simulated.labels.rename:
        message = "Deployed sites do not apply $key to their files."
        hint = "Rename the classes in the files, and simulate again without it."
        raise ScenarioError(message, key="labels.rename", value=simulated.labels.rename, hint=hint)
    if simulated.labels.bins:
        return
    manifest = read_json(run.manifest)
    labels = values.setdefault("labels", {})
    labels["keep"] = manifest["class_names"]
    for key in ("values", "coordinates"):
        if manifest[key]:
            labels.setdefault(key, manifest[key])


def _declare_inputs(
    values: Table, simulated: Scenario, run: RunDirectory, file: Path
) -> DataSchema | None:
    """State the input type, and write the schema of the columns that were used, if it has one."""
    data = simulated.data
    schema = DataSchema.read(data.schema_) if data.schema_ else None
    if simulated.plan.sampling:
        template = Template.read(run.public)
    else:
        template = Template.of(run.public_inputs("transfer"))
    values["data"]["input_type"] = template.inputs.name
    if template.schema:
        declared = schema.fields if schema else ()
        label = [column for column in declared if column.name == data.label_column]
        schema = template.schema.model_copy(update={"fields": (*template.schema.fields, *label)})
    if schema:
        schema.write(file)
        values["data"]["schema"] = str(file)
    return schema


def _keep_choices(values: Table, simulated: Scenario) -> None:
    """State the automatic choices that would come out differently without the simulation's data."""
    if simulated.plan.algorithm.name == "anchored" and values["data"].get("labeled") is False:
        # The job's default is a single round, which would refuse the settings of the rounds.
        set_value(values, "algorithm.name", "anchored")
    for key, value in _choices(simulated).items():
        if key == "teacher.model" and is_pretrained(value):
            continue
        if _choices(parse_scenario(deepcopy(values), SETTINGS_FILE))[key] != value:
            set_value(values, key, value)


def _choices(scenario: AnyScenario) -> dict[str, Any]:
    assert isinstance(scenario, Scenario)
    plan = scenario.plan
    return {
        "teacher.model": plan.teacher.model,
        "student.model": plan.student.model,
        "data.transfer.generator": plan.data.transfer.generator,
        "privacy.mechanism.name": get_mechanism(plan.privacy).name,
        "algorithm.name": plan.algorithm.name,
        "algorithm.rounds": count_rounds(plan.algorithm),
    }


def _choose_bound(values: Table, simulated: AnyScenario, bounded: bool | None) -> list[Notice]:
    """Enter the user's choice, even if the simulation stated one: its clients were all trusted."""
    job = parse_scenario(deepcopy(values), SETTINGS_FILE)
    is_needed = needs_bound_choice(job)
    plans = (experiment.plan for experiment in simulated.experiments)
    algorithms = (plan.algorithm for plan in plans if not plan.privacy.secure_aggregation)
    was_bounded = any(isinstance(a, BoundedRounds) and a.is_bounded for a in algorithms)
    before = "bounded" if was_bounded else "unbounded"
    if bounded is None and is_needed:
        if obstacle := obstacle_to_bound(job):
            message = f"Confirm that the rounds are not $key. {obstacle}"
            hint = "Pass `bounded=False`."
            raise ArgumentError(message, key="bounded", code="conflict", hint=hint)
        raise ArgumentError(
            f"Choose whether the rounds are $key. The simulation's were {before}. {TRADE_OFF}",
            key="bounded",
            value=True if lacks_clipping(job) else None,  # the advice, if there is any
            code="missing_key",
            hint=f"Pass `bounded=True`{'' if lacks_clipping(job) else ' or `bounded=False`'}.",
        )
    if bounded is None or (bounded == was_bounded and not is_needed):
        return []
    set_value(values, "algorithm.bounded", bounded)
    if not is_needed and isinstance(simulated, Scenario):  # `bounded = true` asks for rounds.
        _keep_choices(values, simulated)
    setting = f"`algorithm.bounded = {json.dumps(bounded)}`"
    notices = [Notice(f"The job has {setting}. {TRADE_OFF}", code="bound", bounded=bounded)]
    if bounded != was_bounded:
        notices.append(_differs(f"the simulated rounds were {before}", "algorithm.bounded"))
    return notices


def _differs(how: str, key: str) -> Notice:
    return Notice(f"The job differs from the simulation: {how}.", code="differs", key=key)


def _describe_derived(values: Table, schema: DataSchema | None) -> Iterator[Notice]:
    """List in full what the job may have taken from the sites' data."""
    labels = values.get("labels", {})
    titles = {"keep": "classes", "bins": "bin edges", "values": "class values"}
    derived = [(title, labels[key]) for key, title in titles.items() if labels.get(key)]
    if schema and schema.origin != "declared":
        descriptor = schema.to_dict()
        derived += [(f"column {f.pop('name')!r}", f) for f in descriptor["fields"]]
        derived += [("image format", descriptor["image"])] if schema.image else []
    if derived:
        text = (
            "These values came from your data, unless you declared them. Every invited site will "
            "see them, and ε does not cover them. Review them before you send the job:"
        )
        yield Notice(text, code="derived_values")
    for title, value in derived:
        text = f"  {title}: {json.dumps(value, ensure_ascii=False)}"
        yield Notice(text, code="derived_value", title=title)


def _without_empty(values: Table) -> Table:
    """Drop the empty subtables of [data] and [labels]. Elsewhere, one can switch a feature on."""
    for name in {"data", "labels"} & set(values):
        values[name] = {key: value for key, value in values[name].items() if value != {}}
    return values
