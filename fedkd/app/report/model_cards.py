"""Add data, training, evaluation and privacy sections to the students' model cards."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import tomli_w
from pydantic import BaseModel, Field, ValidationError

from fedkd._utils.files import read_json_or_none
from fedkd.app.report.federated_scores import federated_headline
from fedkd.app.report.metrics import MetricStats
from fedkd.app.report.parts import render_template
from fedkd.app.report.replay_samples import write_replay_samples
from fedkd.app.report.sites_text import describe_folds
from fedkd.app.report.summary import Summary
from fedkd.app.report.summary_text import run_verdict
from fedkd.app.report.verdict import BOUND_CAPTION
from fedkd.app.scenario.parent_settings import (
    HAS_REAL_QUERIES,
    write_parent_settings,
)
from fedkd.app.scenario.sharing import PathMask
from fedkd.data.types.spec import SPEC_FILE, InputSpec
from fedkd.errors import LedgerError, ReleaseError
from fedkd.federation.ancestors import (
    Ancestor,
    RunPrivacy,
    epsilon_under_collusion,
    lineage_guarantee,
    read_ancestors,
    unprotected_clients,
)
from fedkd.federation.privacy.description import (
    DRAFTED_SCHEMA,
    SEEDED_NOISE,
    describe_collusion,
    describe_disclosure,
)
from fedkd.federation.privacy.guarantee import PRIVACY_UNITS, UNPROTECTED, Guarantee
from fedkd.federation.privacy.ledger import LedgerEntry, release_identity
from fedkd.federation.privacy.ledger_comparison import LedgerComparison, compare_ledgers
from fedkd.federation.releases.statistic import STATISTIC_ROWS
from fedkd.generators import load_generator
from fedkd.models.serialization import (
    METADATA_FILE,
    README_FILE,
    checkpoint_dir,
    read_card,
    update_readme,
)
from fedkd.results.seed_result import SeedResult, read_result

_DESCRIPTIONS = {
    "schema": "Its JSON files list ranges, categories and words from private tables.",
    "image_format": f"{SPEC_FILE} lists a size, channels or pixel range from private images.",
    "words": "It was trained on words from private texts, including rare ones. A tokenizer may "
    "list them, and a bag of words has their hashes, against which any word can be tested.",
    "vocabulary": "Its vocabulary lists words from the sites' documents.",
    "path": f"{METADATA_FILE} has the local path of its pretrained encoder.",
}
HUB_PREFIX = "hub:"
HUB_METRIC_TYPES = {"Accuracy": "accuracy", "Macro-F1": "f1"}  # Hugging Face Hub metric IDs.
PRIVACY_KEY = "differential_privacy"  # In the card's front matter.
SEEDED_NOISE_KEY = "seeded_noise"  # Likewise: whether seeded noise has voided the guarantee.
GAUSSIAN_KEY = "gaussian_noise"  # Likewise: whether all noise behind the guarantee is Gaussian.
DISCLOSED_KEY = "disclosed_samples"  # Likewise: the number of training samples treated as public.
PRIVATE_VALUES_KEY = "private_values"  # Likewise: the kinds of them in the student's other files.
_MAX_NAMED_CLIENTS = 30
_SIMULATION_CAVEAT = (
    "ε does not cover a simulation's class names, or its test metrics and sample counts on this "
    "card."
)
_SAVED_CLIENTS = "all clients"


class _StatedGuarantee(BaseModel):
    """A guarantee in the front matter of a card, which anyone may have edited."""

    unit: Annotated[str, Field(pattern=f"^({'|'.join(PRIVACY_UNITS[:-1])})$")]
    delta: Annotated[float, Field(ge=0, lt=1)]
    epsilon: Annotated[float, Field(ge=0)]


def write_model_cards(results: Sequence[SeedResult], summary: Summary) -> None:
    """Complete the model card of every student of every seed."""
    by_method = {
        row.name: {summary.titles[name].title: value for name, value in row.metrics.items()}
        for row in summary.methods
    }
    for index, result in _experiments(results):
        mask = PathMask()
        scenario = mask.read(result.folder.scenario)
        students = dict(_students(result, scenario))
        if not students:
            continue
        ancestors = read_ancestors(result.folder)
        try:
            ledgers = compare_ledgers(result.folder.root)
            totals = ledgers.totals
            lineage = [_run_privacy(result, ledgers), *ancestors]
            released = describe_released(ledgers.entries)
        except LedgerError:
            released = {}
            totals = None
            lineage = []
        is_private = any(total.guarantee.unit for total in totals or ())
        sources = [n for n in source_names(scenario) if n not in mask.placeholders.values()]
        known = result.train_sizes
        sizes = [known[name] for name in result.contributors if name in known]
        contributors = {"sizes": sizes, "pretrained": len(result.contributors) - len(sizes)}
        render = partial(render_template, "model_card.md.jinja", result=result, index=index)
        for key, tables in students.items():
            metrics = by_method.get(key, {})
            is_evaluated_by_clients = key == result.client_evaluation.get("method")
            lead = federated_headline([result]) if is_evaluated_by_clients else ()
            is_judged = summary.upper_bound or key == summary.students[0].name
            student = result.folder.student(key)
            worst_epsilon = epsilon_under_collusion(lineage)
            caveats = _caveats(result, student, worst_epsilon, is_private=is_private)
            has_seeded_noise = is_private and not result.folder.has_secret_noise
            has_seeded_noise |= is_private and any(run.has_seeded_noise for run in ancestors)
            if has_seeded_noise:
                caveats = [SEEDED_NOISE, *caveats]
            elif is_private and not result.folder.deployment.is_file():
                caveats.append(_SIMULATION_CAVEAT)
            private_values = find_private_values(result, student)
            values: dict[str, dict[str, Any]] = {
                "Data": {"sources": sources, "server": scenario.get("server"), **contributors},
                "Training": {"method": key, "settings": tomli_w.dumps(tables)},
                "Evaluation": {
                    "method": key,
                    "lead": lead,
                    "folds": list(describe_folds([result])) if result.num_folds else [],
                    "metrics": metrics,
                    "verdict": run_verdict(summary) if is_judged else (),
                    "bound": BOUND_CAPTION if summary.upper_bound else "",
                },
                "Privacy": {
                    "totals": totals,
                    "released": released,
                    "unprotected": UNPROTECTED,
                    "caveats": caveats,
                    "is_nominal": has_seeded_noise,
                    "ancestors": ancestors,
                    "combined": lineage_guarantee(lineage),
                },
                "Private values": {"found": private_values.values()},
            }
            sections = {name: render(section=name, **values[name]).strip() for name in values}
            published = {} if summary.upper_bound else metrics
            metadata = card_metadata(results[index], sources, published, index)
            # None removes a guarantee that the ledger no longer supports.
            stated = privacy_metadata(lineage) if totals and not has_seeded_noise else {}
            metadata[PRIVACY_KEY] = stated or None
            is_gaussian = "epsilon" in stated and all(run.is_gaussian for run in lineage)
            metadata[GAUSSIAN_KEY] = is_gaussian or None
            metadata[SEEDED_NOISE_KEY] = has_seeded_noise or None
            metadata[DISCLOSED_KEY] = result.num_disclosed or None
            metadata[PRIVATE_VALUES_KEY] = list(private_values) or None
            update_readme(student, sections, metadata)
            _write_update_records(result, student, lineage)


def _write_update_records(result: SeedResult, student: Path, lineage: Sequence[RunPrivacy]) -> None:
    """Give a classifier what an update needs of it once it is saved without its run."""
    if result.vocab_size is not None:  # A topic model cannot be updated.
        return
    run = result.folder
    settings = write_parent_settings(run, student)
    # No guarantee covers real queries, or the server's rows in a generator.
    is_generated = run.generator.is_file() and not (
        settings[HAS_REAL_QUERIES] or run.server.is_dir()
    )
    if is_generated and lineage and lineage_guarantee(lineage).unit:
        write_replay_samples(run, student)


def _experiments(results: Sequence[SeedResult]) -> Iterator[tuple[int, SeedResult]]:
    """Yield each run with the index of its seed. A card states the ledger of its own run."""
    for index, result in enumerate(results):
        yield index, result
        yield from ((index, read_result(other)) for other in result.folder.other_experiments())


def _caveats(
    result: SeedResult, student: Path, worst_epsilon: float | None, *, is_private: bool
) -> list[str]:
    """Say what the guarantee in a run's ledger does not cover."""
    is_drafted = InputSpec.load(student).schema_origin == "drafted"
    caveats = [DRAFTED_SCHEMA] if is_drafted and is_private else []
    if worst_epsilon and is_private:
        caveats.append(describe_collusion(worst_epsilon))
    if result.num_disclosed:
        caveats.append(describe_disclosure(result.num_disclosed))
    return caveats


def describe_ancestor(job: str, result: SeedResult) -> Ancestor:
    """Return the provenance of a student's job, for the model cards of its descendants.

    Raises:
        LedgerError: If the job's ledger is missing or unreadable.
    """
    ledgers = compare_ledgers(result.folder.root)
    privacy = _run_privacy(result, ledgers)
    released = describe_released(ledgers.entries)
    is_private = any(guarantee.unit for guarantee in privacy.guarantees.values())
    # A descendant states the worst case of all its runs together.
    caveats = _caveats(result, result.folder.main_student, None, is_private=is_private)
    if result.folder.server.is_dir():
        caveats.append("No guarantee covers the server's labeled samples in an earlier job.")
    return Ancestor(
        **dict(privacy),
        job=job,
        num_samples=result.num_private,
        released={client: released[client] for client in privacy.guarantees},
        caveats=tuple(caveats),
    )


def describe_saved_ancestor(name: str, student: Path, num_samples: int) -> Ancestor:
    """Return the provenance of a student without its run, as far as its model card states it.

    That guarantee includes the student's own ancestors. A card that states none voids the guarantee
    of every descendant.
    """
    card = _read_front_matter(student)
    try:
        guarantee = Guarantee(**dict(_StatedGuarantee.model_validate(card.get(PRIVACY_KEY))))
    except ValidationError:
        guarantee = Guarantee()
    caveat = f"The model card of {name} says what its ε assumes and leaves out."
    return Ancestor(
        guarantees={_SAVED_CLIENTS: guarantee},
        has_running_totals=False,
        is_gaussian=card.get(GAUSSIAN_KEY) is True,
        has_seeded_noise=bool(card.get(SEEDED_NOISE_KEY)),
        job=name,
        num_samples=num_samples,
        released={_SAVED_CLIENTS: "see its model card"},
        caveats=(caveat,) if guarantee.unit else (),
    )


def _read_front_matter(student: Path) -> dict[str, Any]:
    """Return the metadata of a student's model card, or nothing if it has no readable one."""
    try:
        return read_card(student)[0]
    except Exception:  # Users edit cards, down to their encoding and their YAML.
        return {}


def _run_privacy(result: SeedResult, ledgers: LedgerComparison) -> RunPrivacy:
    """Summarize a run by its verified ledgers, including any clients' own."""
    guarantees = {total.client: total.guarantee for total in ledgers.totals}
    privacy = RunPrivacy.of(result.folder, ledgers.entries)
    return privacy.model_copy(update={"guarantees": guarantees})


def describe_released(entries: Sequence[LedgerEntry]) -> Mapping[str, str]:
    """List each client's releases, such as "table_statistics, probabilities (8,000 samples)"."""
    sizes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    # As in `fedkd ledger`, a replayed chunk counts once, and a later round's counts again.
    releases = {
        (e["client"], release_identity(e)): (e, e["row_range"]) for e in entries if e["row_range"]
    }
    for entry, (start, stop) in releases.values():
        is_statistic = (start, stop) == STATISTIC_ROWS
        sizes[entry["client"]][entry["kind"]] += 0 if is_statistic else stop - start
    texts = defaultdict[str, str](lambda: "no predictions or statistics")
    for client, counts in sizes.items():
        names = (f"{kind} ({n:,} samples)" if n else kind for kind, n in counts.items())
        texts[client] = ", ".join(names)
    return texts


def privacy_metadata(lineage: Sequence[RunPrivacy]) -> dict[str, Any]:
    """Return the privacy guarantee of a student, as model card metadata.

    Args:
        lineage: The student's run, and then its ancestors.

    Returns:
        The ``unit``, ``epsilon`` and ``delta`` that hold for every client. If there is no such
        guarantee, ``unprotected_clients`` instead, which names up to 30 clients that have none.
    """
    guarantee = lineage_guarantee(lineage)
    if guarantee.unit is None:  # If no client lacks one, their units do not compose.
        names = unprotected_clients(lineage) or list(lineage[0].guarantees)
        return {"unprotected_clients": names[:_MAX_NAMED_CLIENTS]}
    return asdict(guarantee)


def source_names(scenario: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of a scenario's data sources."""
    data = scenario["data"]
    transfer = data.get("transfer") or {}
    server = scenario.get("server") or {}
    listed: list[str | None] = []
    for source in (data.get("source"), transfer.get("source"), server.get("source")):
        listed += source if isinstance(source, list) else [source]
    return tuple(dict.fromkeys(str(source) for source in listed if source))


def card_metadata(
    result: SeedResult,
    data: Sequence[str],
    stats: Mapping[str, MetricStats],
    seed: int,
) -> dict[str, Any]:
    """Build the Hugging Face Hub metadata of a model card: datasets and evaluation results.

    Args:
        result: Results of the seed that trained the student.
        data: Names of the data sources.
        stats: The student's metrics, by title.
        seed: Index of this student's seed in the per-seed values.
    """
    metrics = [
        {"type": name, "value": stats[title].values[seed]}
        for title, name in HUB_METRIC_TYPES.items()
        if title in stats and stats[title].values[seed] is not None
    ]
    source = data[0] if data else "private"
    dataset = {"name": ", ".join(data) or source, "type": source.removeprefix(HUB_PREFIX)}
    if result.num_folds:
        dataset["split"] = "out-of-fold"
    index = {"name": result.scenario, "results": [{"dataset": dataset, "metrics": metrics}]}
    hosted = [spec.split(":")[1].split("@")[0] for spec in data if spec.startswith(HUB_PREFIX)]
    metadata: dict[str, Any] = {}
    if hosted:
        metadata["datasets"] = hosted
    if metrics:
        metadata["model-index"] = [index]
    return metadata


def _students(result: SeedResult, scenario: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each saved student's name and its ``method`` and ``student`` scenario settings."""
    keys = result.hashes.get("student", {})
    model = {"student": scenario["student"]} if "student" in scenario else {}
    methods = scenario.get("method", [])
    for index, key in enumerate(keys):
        tables = {"method": methods[index : index + 1]}
        if len(result.listed_algorithms) > 1:  # The students no longer line up with the methods.
            tables = {"algorithm": scenario["algorithm"], "method": methods}
        is_own = result.experiment(key) is result
        if is_own and tables["method"] and (result.folder.student(key) / README_FILE).is_file():
            yield key, tables | model


def find_private_values(result: SeedResult, student: Path) -> dict[str, str]:
    """Return a sentence for each kind of private value in the directory ``student``."""
    spec = InputSpec.load(student)
    metadata = read_json_or_none(student / METADATA_FILE) or {}
    encoder = metadata.get("encoder") or metadata.get("settings", {}).get("name")
    is_table = spec.input_type == "table"
    has_tokenizer = (checkpoint_dir(student) / "tokenizer.json").is_file()
    reads_words = metadata.get("kind") in ("bow", "combined") or has_tokenizer
    # The preprocessing is fitted on the transfer set.
    has_private_queries = result.num_disclosed > 0
    parent = result.folder.parent_student
    inherited = _read_front_matter(parent).get(PRIVATE_VALUES_KEY) if parent.is_dir() else None
    has_private_words = isinstance(inherited, list) and "words" in inherited
    has_private_words |= has_private_queries
    is_present = {
        "schema": is_table and (spec.schema_origin == "drafted" or has_private_queries),
        "image_format": spec.input_type == "image" and spec.schema_origin == "drafted",
        "words": reads_words and (has_private_words or _has_private_generator(result)),
        "vocabulary": result.vocab_size is not None,
        "path": PathMask().apply(encoder) != encoder,
    }
    return {kind: text for kind, text in _DESCRIPTIONS.items() if is_present[kind]}


def _has_private_generator(result: SeedResult) -> bool:
    try:
        return bool(load_generator(result.folder.generator.read_bytes()).kind.file_warning)
    except FileNotFoundError:
        return False
    except ReleaseError:  # such as a plugin's, if `fedkd report` runs without the plugin
        return True
