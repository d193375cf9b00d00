"""Run the features' jobs in turns, and keep each measurement so that a later call resumes."""

import shutil
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from functools import cache
from itertools import product
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple

from benchmarks.evidence import Record, read_results, write_results
from benchmarks.speed.features.catalog import FEATURES, FLOOR, INTERFACES, Feature
from benchmarks.speed.features.inputs import write_input
from benchmarks.speed.processes import (
    ROOT,
    ProcessError,
    compile_sources,
    measure_process,
    python,
    shell,
)
from fedkd.cache.keys import digest
from fedkd.models.hf.hub import locate

ONE_CORE = dict.fromkeys(("FEDKD_N_JOBS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1")


class Job(NamedTuple):
    """One process to be timed."""

    feature: Feature
    size: str
    interface: str
    checkout: Path

    def __str__(self) -> str:
        place = "" if self.checkout == ROOT else f" in {self.checkout}"
        return " ".join(filter(None, (self.feature.name, self.size, self.interface))) + place


@dataclass
class Session:
    """One call of the benchmark.

    Attributes:
        journal: The file with the measurements of all calls.
        folder: An empty directory for the inputs and runs.
        fresh: Whether to replace the measurements of earlier calls.
        one_core: Whether to turn off workers and threads.
        failures: The jobs that have failed so far.
    """

    journal: Path
    folder: Path
    fresh: bool = False
    one_core: bool = False
    failures: list[str] = field(default_factory=list)
    _finished: dict[Job, Path] = field(default_factory=dict)
    _scenarios: dict[tuple[str, str, Path], Path] = field(default_factory=dict)

    def measure(
        self, features: Sequence[Feature], sizes: Sequence[str], checkouts: Sequence[Path]
    ) -> list[list[Record]]:
        """Return the records of each checkout. Only the first one has the floors."""
        records: list[list[Record]] = [[] for _ in checkouts]
        for size, feature, interface in product(sizes, features, INTERFACES):
            if not feature.command(interface) or not (feature.data or size == sizes[0]):
                continue
            for index, checkout in enumerate(checkouts[:1] if interface == FLOOR else checkouts):
                job = Job(feature, size if feature.data else "", interface, checkout)
                try:
                    records[index].append(self._recall(job) or self._record(job))
                except ProcessError as error:
                    print(f"FAILED: {job}\n{error}", flush=True)
                    self.failures.append(str(job))
        return records

    def _key(self, job: Job) -> str:
        """Identify all that a measurement depends on, apart from the machine."""
        settings = asdict(job.feature), job.feature.describe_input(job.size), self.one_core
        if job.interface == FLOOR:
            return digest([settings, Path(__file__).with_name("floors.py").read_text("utf-8")])
        return digest([settings, job.interface, _code_hash(job.checkout)])

    def _recall(self, job: Job) -> Record | None:
        key = self._key(job)
        entries = [] if self.fresh else read_results(self.journal)
        return next((entry["record"] for entry in entries if entry["key"] == key), None)

    def _record(self, job: Job) -> Record:
        cost = self._run(job)
        print(f"{job}: {cost['wall_seconds']:.1f} s, {cost['cpu_seconds']:.1f} CPU s", flush=True)
        record = {"feature": job.feature.name, "size": job.size, "interface": job.interface}
        record |= {"input": job.feature.describe_input(job.size)} | cost
        key = self._key(job)
        others = [entry for entry in read_results(self.journal) if entry["key"] != key]
        write_results(self.journal, [*others, {"key": key, "record": record}])
        return record

    def _run(self, job: Job) -> Record:
        """Prepare a job's directory, and return the cost of its command."""
        feature = job.feature
        if feature.after:
            earlier = job._replace(feature=FEATURES[feature.after])
            if earlier not in self._finished:
                self._run(earlier)
            folder = self._finished[earlier]
        else:
            folder = Path(mkdtemp(dir=self.folder))
        self._copy_input(job, folder)
        command = feature.command(job.interface)
        if feature.setup and "job.toml" in command[2]:
            shutil.copytree(self._scenario(job), folder, dirs_exist_ok=True)
        if feature.model:
            locate(feature.model)
        cost, _ = measure_process(
            command, folder, job.checkout, **ONE_CORE if self.one_core else {}
        )
        self._finished[job] = folder
        return cost

    def _copy_input(self, job: Job, folder: Path) -> None:
        data = job.feature.data
        if data and not (folder / data).exists():
            source = self.folder / job.size / data
            if not source.exists():
                write_input(source, data, job.size)
            shutil.copytree(source, folder / data)

    def _scenario(self, job: Job) -> Path:
        """Return the directory in which a job's ``setup`` has run. Many jobs have the same one."""
        key = job.feature.setup, job.size, job.checkout
        if key not in self._scenarios:
            folder = Path(mkdtemp(dir=self.folder))
            self._copy_input(job, folder)
            measure_process(shell(job.feature.setup), folder, job.checkout)
            self._scenarios[key] = folder
        return self._scenarios[key]


@cache
def _code_hash(checkout: Path) -> str:
    """Compile a checkout, and return the hash of its sources."""
    compile_sources(checkout)
    command = python("from fedkd.cache.keys import code_hash; print(code_hash())")
    return measure_process(command, checkout, checkout)[1].strip()
