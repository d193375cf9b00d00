"""Task-independent parts of a result: communication, timings and student hashes.

:func:`write_result` writes the ``result.json`` of one experiment. :mod:`.scenario_result` then adds
what depends on the rest of the scenario.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

from fedkd._utils.files import replace_link, slugify
from fedkd.data.samples import format_truncated
from fedkd.data.types import to_inputs
from fedkd.data.types.spec import InputSpec
from fedkd.errors import Notice
from fedkd.federation.plan import Plan
from fedkd.federation.privacy.budget_split import BudgetSplit
from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.base import Content
from fedkd.federation.releases.replies import SCALAR_REPLIES
from fedkd.federation.releases.steps import Sums
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.trust import ships_with_fedkd
from fedkd.models.serialization import REPLAY_FILE, SETTINGS_FILE
from fedkd.results.seed_result import SeedResult
from fedkd.results.seed_warnings import warning_code

from ..context import AnyContext
from ..requests import parse_round_index


def write_result(result: SeedResult, context: AnyContext) -> None:
    """Complete a task's result from the manifest and the run logs, and write ``result.json``."""
    folder = result.folder
    manifest = context.manifest
    algorithm = context.plan.algorithm
    traffic = bytes_by_round(folder, len(result.rounds))
    # A deployed server only learns from the clients that their teachers are pretrained.
    events = (e for e in folder.records("events") if e.get("event") == "unknown_sizes")
    pretrained = {name: {"pretrained": True} for event in events for name in event["clients"]}
    num_original = manifest.num_transfer - manifest.num_augmented
    split = BudgetSplit.read(folder.budget_split)
    if context.is_deployed:
        _warn_of_missing_clients(folder, context.clients)
    inputs = InputSpec.of(to_inputs(context.transfer.inputs))
    replace(
        result,
        fallbacks=[e["method"] for e in folder.records("events") if e.get("code") == "fell_back"],
        class_names=manifest.class_names,
        num_transfer=manifest.num_transfer,
        num_augmented=manifest.num_augmented,
        num_disclosed=num_original if context.plan.data.discloses_samples else 0,
        has_teachers=context.plan.has_teachers
        or bool(split.num_rounds)
        or context.plan.trains_in_steps,
        algorithm=result.algorithm or algorithm.name,
        trains_in_steps=context.plan.trains_in_steps,
        is_plugin=not ships_with_fedkd(type(algorithm)),
        statistics_share=split.statistics_share,
        clients={
            name: {**info, **result.clients.get(name, {}), **pretrained.get(name, {})}
            for name, info in manifest.clients.items()
        },
        rounds=[{**r, "bytes": size} for r, size in zip(result.rounds, traffic, strict=True)],
        bytes=traffic_totals(folder),
        contents=_released_contents(context),
        has_drafted_schema=inputs.schema_origin == "drafted",
        seconds=stage_seconds(folder),
        warning_codes={text: warning_code(text) for text in result.warnings},
    ).write()


def _released_contents(context: AnyContext) -> Sequence[str]:
    """Name the kinds of content in the run's ledger."""
    plan = context.plan
    steps = plan.schedule(context.manifest.class_names, context.transfer.inputs)
    sums = {step.name: step.release.content for step in steps if isinstance(step.release, Sums)}
    is_weighted = False
    if isinstance(plan, Plan) and plan.teacher_requests is not None:
        has_odds = plan.instance_weights and plan.privacy.any_client_allows("instance_weights")
        is_weighted = has_odds or plan.teacher_requests.masks_bias
    entries = context.folder.records("ledger")
    return released_contents(entries, sums, has_client_weights=is_weighted)


def _warn_of_missing_clients(folder: RunDirectory, clients: tuple[str, ...]) -> None:
    senders = {entry["client"] for entry in folder.records("ledger") if entry["arrays"]}
    missing = [name for name in clients if name not in senders]
    if senders and missing:
        count = f"{len(clients) - len(missing)} of {len(clients)} sites"
        text = f"Only {count} took part. Nothing came from {format_truncated(missing)}."
        folder.warn(Notice(text, code="missing_clients", clients=missing))


def bytes_by_round(folder: RunDirectory, num_rounds: int) -> list[int]:
    """Return the total message size in bytes for each round."""
    counts = [0] * num_rounds
    for record in folder.records("wire"):
        index = parse_round_index(record.get("request", ""))
        if index < num_rounds:
            counts[index] += record.get("bytes", 0)
    return counts


def traffic_totals(folder: RunDirectory) -> dict[str, dict[str, int]]:
    """Return each client's uploaded (``up``) and downloaded (``down``) message bytes."""
    totals: dict[str, dict[str, int]] = {}
    for record in folder.records("wire"):
        if "alias" in record:  # reassign traffic logged before the node identified itself
            counts = totals.pop(record["alias"], {})
        else:
            counts = {record["direction"]: record["bytes"]}
        total = totals.setdefault(record["client"], {"up": 0, "down": 0})
        for direction, count in counts.items():
            total[direction] += count
    return dict(sorted(totals.items()))


def stage_seconds(folder: RunDirectory) -> dict[str, float]:
    """Return the duration of each stage in seconds, summed over resumed attempts."""
    seconds: dict[str, float] = {}
    for record in folder.records("events"):
        if record.get("event") == "stage":
            seconds[record["stage"]] = seconds.get(record["stage"], 0.0) + record["seconds"]
    return {stage: round(value, 3) for stage, value in seconds.items()}


def model_files_hash(folder: RunDirectory, key: str) -> str:
    """Return the SHA-256 hash of a student's model files, in sorted order."""
    directory = folder.student(key)
    hasher = hashlib.sha256()
    for file in sorted(directory.rglob("*")):
        is_record = file.name in (SETTINGS_FILE, REPLAY_FILE)  # They come with the model card.
        if file.is_file() and file.suffix in {".safetensors", ".json", ".txt"} and not is_record:
            hasher.update(f"{file.relative_to(directory).as_posix()}\0".encode())
            hasher.update(hashlib.sha256(file.read_bytes()).digest())
    return hasher.hexdigest()


def link_main_student(folder: RunDirectory, key: str) -> None:
    """Create the run directory's ``student`` symlink to the given method's student."""
    link = folder.root / "student"
    if not link.is_symlink():
        replace_link(link, Path("students") / slugify(key))


def released_contents(
    entries: Iterable[Mapping[str, Any]],
    sums: Mapping[str, Content],
    *,
    has_client_weights: bool = False,
) -> list[Content]:
    """Return the kinds of content that left the clients, apart from names, sizes and receipts.

    Args:
        entries: The entries of a ledger.
        sums: The declared content of an algorithm's ``Sums``, by the name of their step. Any other
            sum counts as statistics.
        has_client_weights: Whether clients weigh their predictions by statistics of their data.
            Under secure aggregation, these weights are inside the masked array.

    Example:
        >>> entry = {"kind": "probabilities", "arrays": {"probs": {}}, "metric_names": []}
        >>> released_contents([entry], {})
        ['probabilities']
        >>> released_contents([entry | {"arrays": {"probs": {}, "class_prior": {}}}], {})
        ['probabilities', 'statistics']
    """
    found: set[Content] = set()
    for entry in entries:
        kind = entry["kind"]
        if kind in ARRAY_RELEASES:
            release = ARRAY_RELEASES[kind]
            found.add(release.content)
            # An array with its own description is an extra, such as the class frequencies.
            sent = (spec for name, spec in release.specs.items() if name in entry["arrays"])
            found.update(spec.content for spec in sent if spec.reveals)
            if has_client_weights and "masked" in entry["arrays"]:
                found.add("statistics")
        elif entry["arrays"]:
            found.add(sums.get(kind, "statistics"))
        elif kind in SCALAR_REPLIES:
            private = SCALAR_REPLIES[kind].private_fields
            if private.intersection(entry["metric_names"]):
                found.add("statistics")
    return [content for content in get_args(Content) if content in found]
