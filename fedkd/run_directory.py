"""The run folder: where one scenario with one seed keeps its results, and how to find it again."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fedkd._utils.files import (
    append_jsonl,
    file_lock,
    read_json,
    read_jsonl,
    read_rows,
    slugify,
    suggest_path,
)
from fedkd._utils.progress import log_stage
from fedkd.errors import DataError, EngineError, Notice, ScenarioError, expected
from fedkd.format_version import check_version, read_marker

logger = logging.getLogger(__name__)

_DONE = "DONE"
ROUNDS_DIR = "rounds"
_REFERENCES = re.compile(
    # their rows in results
    "teachers?[/-].*|student-(transfer|server)-labels|centralized(-teacher)?|ensemble|server-model"
)


def run_name(folder: Path) -> str:
    """Return what both sides call a run: its configuration and seed."""
    return "/".join(folder.resolve().parts[-2:])


def lock_file(folder: Path) -> Path:
    """Return what a process locks while it works in a folder of results."""
    return folder.with_name(f".{folder.name}.lock")


@contextmanager
def lock_run_directory(folder: Path, *, timeout: float = 0.0) -> Iterator[None]:
    """Keep every other process out of a folder of results while the block runs.

    Args:
        folder: of the results.
        timeout: seconds that another process has to end.

    Raises:
        EngineError: another process works there; its name is told.
    """
    end = time.monotonic() + timeout
    with ExitStack() as lock:
        while True:
            try:
                lock.enter_context(file_lock(lock_file(folder), wait=False))
                break
            except BlockingIOError as error:
                if time.monotonic() < end:
                    time.sleep(0.1)
                    continue
                relation = f"be used by one process at a time; there is {error.strerror}"
                remedy = "again once that has ended"
                raise EngineError(expected("run folder", str(folder), relation, remedy)) from error
        yield


@dataclass(frozen=True)
class Manifest:
    """The contents of ``federation.json``.

    Attributes:
        class_names: Class names, in order.
        values: Ordinal position of each class, if the dataset declares it.
        coordinates: Coordinates of each class, if the dataset declares them.
        clients: Teacher type and, in a simulation, dataset statistics of each client.
        num_transfer: Size of the transfer set.
        warnings: Data quality warnings.
        inputs: Hash of each input file. None in a deployment.
    """

    class_names: Sequence[str]
    values: Sequence[float] | None
    coordinates: Mapping[str, Sequence[float]] | None
    clients: Mapping[str, Mapping[str, Any]]
    num_transfer: int
    warnings: Sequence[str]
    inputs: Mapping[str, str] | None


@dataclass(frozen=True)
class RunDirectory:
    """Names of everything in a run folder.

    Attributes:
        root: the folder.
        round: number of the round that ``transfer_predictions``, ``test_predictions``, ``checkpoint`` and ``students``
            belong to, from 0. None: there is only one, or the last is meant.
    """

    root: Path
    round: int | None = None

    @property
    def round_dir(self) -> Path:
        """Where the files of a round lie."""
        return self.root if self.round is None else self.root / ROUNDS_DIR / str(self.round)

    @property
    def scenario(self) -> Path:
        """The effective scenario, overrides laid over."""
        return self.root / "scenario.toml"

    @property
    def manifest(self) -> Path:
        """The :class:`Manifest` file. It is written last and marks the folder as prepared."""
        return self.root / "federation.json"

    @property
    def public(self) -> Path:
        """Texts that every client may read: the transfer set and the test set."""
        return self.root / "public"

    @property
    def test_labels(self) -> Path:
        """Labels of the test set, known to the server alone."""
        return self.root / "ground_truth.npz"

    @property
    def server(self) -> Path:
        """Labeled rows of the server's own, and what it has trained on them."""
        return self.root / "server"

    @property
    def clients(self) -> Path:
        """One folder a client; only that client reads it (simulation)."""
        return self.root / "clients"

    @property
    def deployment(self) -> Path:
        """Who takes part on real machines; a simulation has no such file."""
        return self.root / "deployment.json"

    @property
    def transfer_predictions(self) -> Path:
        """Accepted answers for the transfer set."""
        return self.round_dir / "teacher_predictions"

    @property
    def test_predictions(self) -> Path:
        """Accepted answers for the test set."""
        return self.round_dir / "test_predictions"

    @property
    def checkpoint(self) -> Path:
        """Who answered, and the digests of the answers; written once all clients were asked."""
        return self.round_dir / "round.json"

    @property
    def students(self) -> Path:
        """One folder a method."""
        return self.round_dir / "students"

    @property
    def baselines(self) -> Path:
        """Predictions of the reference students."""
        return self.root / "baselines"

    @property
    def predictions_file(self) -> Path:
        """What every student and reference says of the test set."""
        return self.root / "predictions.npz"

    @property
    def result(self) -> Path:
        """The figures of this seed."""
        return self.root / "result.json"

    @property
    def done(self) -> bool:
        """Whether the run is complete."""
        return (self.root / _DONE).is_file()

    def read_manifest(self) -> Manifest:
        """Read the manifest of a prepared run."""
        return Manifest(**read_json(self.manifest))

    def public_texts(self, name: str) -> list[str]:
        """Read the texts of the "transfer" or "test" set."""
        return read_rows(self.public / f"{name}.jsonl")["text"]

    def check_format(self) -> None:
        """Raise :class:`DataError` if an incompatible version of fedkd wrote this run."""
        if self.scenario.is_file():
            hint = "moving it away and running the scenario again, or the fedkd that wrote it"
            check_version(read_marker(self.root), self.root, DataError, hint)

    def client(self, index: int) -> Path:
        """Return the folder of one simulated client."""
        return self.clients / f"{index:04d}"

    def client_key(self, name: str) -> Path:
        """Return the file with the public key of a client on a machine of its own."""
        return self.root / "nodes" / f"{name}.pub"

    def topics_checkpoint(self, round_index: int) -> Path:
        """Return the file with the agreed words and the clients' figures of a finished round."""
        return self.root / f"round-{round_index}.json"

    def at_round(self, number: int) -> RunDirectory:
        """Return the same run folder with the files of one of several rounds."""
        return replace(self, round=number)

    def link_round(self) -> None:
        """Let the files of this round, the last one, be found where a single round has them."""
        if self.round is None:
            return
        paths = (self.transfer_predictions, self.test_predictions, self.checkpoint, self.students)
        for path in filter(Path.exists, paths):  # topic models have one intake for all rounds
            link = self.root / path.name
            link.unlink(missing_ok=True)
            link.symlink_to(path.relative_to(self.root), target_is_directory=path.is_dir())

    def student(self, key: str) -> Path:
        """Return the folder of one method's student."""
        return self.students / slugify(key)

    def log(self, name: str, record: Mapping[str, Any]) -> None:
        """Append one record to ``<name>.jsonl``."""
        append_jsonl(self.root / f"{name}.jsonl", record)

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        """Time what is done inside the block as one stage of the run, and tell the user."""
        logger.debug("Starting stage %r in %s", name, self.root)
        start = time.perf_counter()
        yield
        self.end_stage(name, time.perf_counter() - start)

    def end_stage(self, name: str, seconds: float) -> None:
        """Record how long a stage of the run took, and tell the user."""
        self.log("events", {"event": "stage", "stage": name, "seconds": seconds})
        log_stage(name, seconds)

    def warn(self, text: str) -> None:
        """Record something that the user should know; it is shown in the result."""
        fields = {"code": text.code, **text.details} if isinstance(text, Notice) else {}
        self.log("events", {**fields, "event": "warning", "warning": text})

    def warnings(self) -> list[str]:
        """Return every warning once, in order."""
        events = (record for record in self.records("events") if record["event"] == "warning")
        return list(dict.fromkeys(Notice(e["warning"], e.get("code", "")) for e in events))

    def records(self, name: str) -> Iterator[dict[str, Any]]:
        """Yield the records of ``<name>.jsonl``; none where there is no such file."""
        yield from read_jsonl(self.root / f"{name}.jsonl")


def check_student_names(keys: Sequence[str]) -> None:
    """Raise :class:`ScenarioError` for a student whose name another row of the results has.

    Names also differ as folders, on file systems that do not tell capitals apart too.
    """
    folders: set[str] = set()
    for number, key in enumerate(keys):
        folder, is_reference = slugify(key).lower(), _REFERENCES.fullmatch(key)
        if folder in folders or is_reference:
            relation = f"differ from {'baselines' if is_reference else 'the methods before it'}"
            remedy = f"display_name = 'my-{key}', or other weights"
            raise ScenarioError(expected(f"method.{number}", key, relation, remedy))
        folders.add(folder)


def started_seeds(folder: Path) -> list[RunDirectory]:
    """Return the run directories at or below ``folder``, finished or not, in any format."""
    if (folder / "scenario.toml").is_file() and folder.resolve().name.isdecimal():
        return [RunDirectory(folder)]
    patterns = ("*/" * depth + "[0-9]*/scenario.toml" for depth in range(5))
    roots = (file.parent for pattern in patterns for file in folder.glob(pattern))
    return [RunDirectory(root) for root in sorted(roots) if root.name.isdecimal()]


def completed_seeds(run: Path) -> tuple[RunDirectory, ...]:
    """Return the run folders of finished seeds, in order of seeds.

    Args:
        run: a seed's folder itself, a configuration's (every seed in it), or a scenario's (every
            seed of its newest configuration).

    Raises:
        DataError: no seed has finished there, or the run has an incompatible format.
    """
    seeds = _newest_finished_seeds(run)
    for seed in seeds or started_seeds(run):
        seed.check_format()
    if not seeds:
        similar = None if run.exists() else suggest_path(run)
        remedy = repr(similar) if similar else "runs/NAME, after `fedkd run`"
        raise DataError(expected("run folder", str(run), "hold a finished seed", remedy))
    return seeds


def _newest_finished_seeds(run: Path) -> tuple[RunDirectory, ...]:
    if (run / _DONE).is_file():
        return (RunDirectory(run),)
    for pattern in (f"*/{_DONE}", f"*/*/{_DONE}"):
        files = [file for file in run.glob(pattern) if file.parent.name.isdecimal()]
        if files:
            newest = max(files, key=lambda file: file.stat().st_mtime).parent.parent
            seeds = sorted(int(file.parent.name) for file in files if file.parent.parent == newest)
            return tuple(RunDirectory(newest / str(seed)) for seed in seeds)
    return ()
