"""The parts of a result that both families of tasks share: bytes, seconds, and students' files."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path

from fedkd.files import slug
from fedkd.report.results import SeedResult
from fedkd.run_folder import RunFolder

from .requests import round_of
from .task import RunContext


def write_result(result: SeedResult, context: RunContext) -> None:
    """Complete a task's result from the manifest and the run logs, and write ``result.json``."""
    folder, manifest = result.folder, context.manifest
    traffic = bytes_by_round(folder, len(result.rounds))
    replace(
        result,
        scenario=context.scenario.name,
        labels=manifest.labels,
        transfer_rows=manifest.transfer_rows,
        parties={
            p: {**known, **result.parties.get(p, {})} for p, known in manifest.parties.items()
        },
        rounds=[{**r, "bytes": size} for r, size in zip(result.rounds, traffic, strict=True)],
        bytes=wire_totals(folder),
        seconds=stage_seconds(folder),
        epoch_seconds=epoch_seconds(folder),
        warnings=[*manifest.warnings, *result.warnings, *folder.warnings()],
    ).write()


def bytes_by_round(folder: RunFolder, rounds: int) -> list[int]:
    """Return the bytes of all messages of each round."""
    counts = [0] * rounds
    for record in folder.records("wire"):
        number = round_of(record.get("request", ""))
        if number < rounds:
            counts[number] += record.get("bytes", 0)
    return counts


def wire_totals(folder: RunFolder) -> dict[str, dict[str, int]]:
    """Return the bytes of message contents per party, ``up`` and ``down``, as counted."""
    totals: dict[str, dict[str, int]] = {}
    for record in folder.records("wire"):
        if "alias" in record:  # the name of a party that was counted as a node until now
            counts = totals.pop(record["alias"], {})
        else:
            counts = {record["direction"]: record["bytes"]}
        total = totals.setdefault(record["party"], {"up": 0, "down": 0})
        for direction, count in counts.items():
            total[direction] += count
    return dict(sorted(totals.items()))


def stage_seconds(folder: RunFolder) -> dict[str, float]:
    """Return the seconds of each stage, added up over resumed attempts."""
    seconds: dict[str, float] = {}
    for record in folder.records("events"):
        if record.get("event") == "stage":
            seconds[record["stage"]] = seconds.get(record["stage"], 0.0) + record["seconds"]
    return {stage: round(value, 3) for stage, value in seconds.items()}


def epoch_seconds(folder: RunFolder) -> dict[str, dict[str, float]]:
    """Return by method what an epoch of its student took: forward, loss, backward and step."""
    return {
        record["student"]: record["seconds"]
        for record in folder.records("events")
        if record.get("event") == "epoch"
    }


def student_digest(folder: RunFolder, key: str) -> str:
    """Return the sha256 over the files that make up a method's student, in name order."""
    home = folder.student(key)
    digest = hashlib.sha256()
    for file in sorted(home.rglob("*")):
        if file.is_file() and file.suffix in {".safetensors", ".json", ".txt"}:
            digest.update(f"{file.relative_to(home).as_posix()}\0".encode())
            digest.update(hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()


def link_main_student(folder: RunFolder, key: str) -> None:
    """Let ``student`` in the run folder lead to this method's student."""
    link = folder.root / "student"
    if not link.is_symlink():
        link.symlink_to(Path("students") / slug(key), target_is_directory=True)
