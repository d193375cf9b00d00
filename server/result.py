"""The parts of a result that both families of tasks share: bytes, seconds, and students' files."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path

from fedkd._utils.files import slugify
from fedkd.report.results import SeedResult
from fedkd.run_directory import RunDirectory

from .requests import parse_round_index
from .task import RunContext


def write_result(result: SeedResult, context: RunContext) -> None:
    """Complete a task's result from the manifest and the run logs, and write ``result.json``."""
    folder, manifest = result.folder, context.manifest
    traffic = bytes_by_round(folder, len(result.rounds))
    replace(
        result,
        scenario=context.scenario.name,
        class_names=manifest.class_names,
        num_transfer=manifest.num_transfer,
        clients={
            p: {**known, **result.clients.get(p, {})} for p, known in manifest.clients.items()
        },
        rounds=[{**r, "bytes": size} for r, size in zip(result.rounds, traffic, strict=True)],
        bytes=traffic_totals(folder),
        seconds=stage_seconds(folder),
        epoch_seconds=epoch_seconds(folder),
        warnings=[*manifest.warnings, *result.warnings, *folder.warnings()],
    ).write()


def bytes_by_round(folder: RunDirectory, num_rounds: int) -> list[int]:
    """Return the bytes of all messages of each round."""
    counts = [0] * num_rounds
    for record in folder.records("wire"):
        number = parse_round_index(record.get("request", ""))
        if number < num_rounds:
            counts[number] += record.get("bytes", 0)
    return counts


def traffic_totals(folder: RunDirectory) -> dict[str, dict[str, int]]:
    """Return the bytes of message contents per client, ``up`` and ``down``, as counted."""
    totals: dict[str, dict[str, int]] = {}
    for record in folder.records("wire"):
        if "alias" in record:  # the name of a client that was counted as a node until now
            counts = totals.pop(record["alias"], {})
        else:
            counts = {record["direction"]: record["bytes"]}
        total = totals.setdefault(record["client"], {"up": 0, "down": 0})
        for direction, count in counts.items():
            total[direction] += count
    return dict(sorted(totals.items()))


def stage_seconds(folder: RunDirectory) -> dict[str, float]:
    """Return the seconds of each stage, added up over resumed attempts."""
    seconds: dict[str, float] = {}
    for record in folder.records("events"):
        if record.get("event") == "stage":
            seconds[record["stage"]] = seconds.get(record["stage"], 0.0) + record["seconds"]
    return {stage: round(value, 3) for stage, value in seconds.items()}


def epoch_seconds(folder: RunDirectory) -> dict[str, dict[str, float]]:
    """Return by method what an epoch of its student took: forward, loss, backward and step."""
    return {
        record["student"]: record["seconds"]
        for record in folder.records("events")
        if record.get("event") == "epoch"
    }


def student_hash(folder: RunDirectory, key: str) -> str:
    """Return the sha256 over the files that make up a method's student, in name order."""
    home = folder.student(key)
    digest = hashlib.sha256()
    for file in sorted(home.rglob("*")):
        if file.is_file() and file.suffix in {".safetensors", ".json", ".txt"}:
            digest.update(f"{file.relative_to(home).as_posix()}\0".encode())
            digest.update(hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()


def link_main_student(folder: RunDirectory, key: str) -> None:
    """Let ``student`` in the run folder lead to this method's student."""
    link = folder.root / "student"
    if not link.is_symlink():
        link.symlink_to(Path("students") / slugify(key), target_is_directory=True)
