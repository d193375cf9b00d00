"""A client's split keys, and its memory of the samples that each job trained on or held out.

A job that starts from an earlier student must validate on samples that this student has not seen,
however the file has grown or been reordered since. Only keyed hashes are kept, and none is sent.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import product
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import BoolArray, Int64Array
from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import read_json_or_none, write_json
from fedkd._utils.json_lines import read_rows
from fedkd.cache.memory import SizedCache
from fedkd.data.samples import Samples
from fedkd.data.split.keys import MAX_CACHED_KEYS, split_keys
from fedkd.data.types.storage import read_keys
from fedkd.federation.client_config import CLIENT_CONFIG_FILE
from fedkd.federation.privacy.cohorts import keyed_hashes
from fedkd.federation.privacy.keystream import load_noise_secret

EARLIER_SPLIT_FILE = "earlier_split.npz"  # in a run's directory: the result of `Splits.look_up`
_KEY_FILE = "splits.key"
_MIN_STAMPED_BYTES = 2**20


def read_split_keys(dataset: Path) -> tuple[str, ...]:
    """Return the :func:`~fedkd.data.split.keys.split_keys` of a client's stored training set."""
    stat = dataset.stat()
    # A small file can be rewritten within one tick of the file system's clock.
    is_small = stat.st_size < _MIN_STAMPED_BYTES
    version = hash_file(dataset) if is_small else (stat.st_ino, stat.st_mtime_ns, stat.st_size)
    return _cached_split_keys(dataset.absolute(), version)


def _derive_split_keys(dataset: Path, version: object) -> tuple[str, ...]:
    """``version`` is only a cache key."""
    return split_keys(Samples.read(dataset))


# A client needs its keys several times in every round.
_cached_split_keys = SizedCache(_derive_split_keys, lambda keys: len(keys) + 100, MAX_CACHED_KEYS)


@dataclass(frozen=True)
class Splits:
    """The splits of all jobs in a client's ``state`` directory."""

    state: Path

    def record_samples(self, job: str, dataset: Path) -> None:
        """Remember a job's people, or else its samples, from one of its runs' training sets."""
        classes = _read_classes(dataset.parent)
        rows, people = self._identify(dataset, classes, read_keys(dataset))
        write_json(self._file(job, "classes"), classes)
        write_json(self._file(job, "samples"), people or rows)

    def record_held_out(self, job: str, indices: Int64Array) -> None:
        """Remember the indices, shape (num_held_out,), of the samples that a job holds out."""
        if not self._file(job, "held-out").is_file():
            write_json(self._file(job, "held-out"), indices.tolist())

    def look_up(
        self, jobs: Iterable[str], dataset: Path, earlier_keys: Sequence[Sequence[str]] = ()
    ) -> dict[str, BoolArray]:
        """Find the samples of ``dataset`` that any of the earlier ``jobs`` has seen.

        Args:
            jobs: Their IDs.
            dataset: The training set of a run.
            earlier_keys: Other content keys that its samples have had, each with one per sample.

        Returns:
            Two masks of shape (num_samples,): "used" for training or validation, and "trained" on.
            If samples belong to people, one match marks all of that person's samples.
        """
        forms = [read_keys(dataset), *earlier_keys]
        identify = cache(lambda classes, form: self._identify(dataset, classes, forms[form]))
        own_classes = _read_classes(dataset.parent)
        rows, people = identify(own_classes, 0)
        people = people or rows
        found: dict[str, set[str]] = {"used": set(), "trained": set()}
        for job, form in product(jobs, range(len(forms))):
            samples = read_json_or_none(self._file(job, "samples")) or ()
            held_out = set(read_json_or_none(self._file(job, "held-out")) or ())
            trained = {name for index, name in enumerate(samples) if index not in held_out}
            rows, _ = identify(self._classes(job) or own_classes, form)
            for kind, names in (("used", set(samples)), ("trained", trained)):
                pairs = zip(rows, people, strict=True)
                found[kind].update(p for row, p in pairs if row in names or p in names)
        return {kind: np.array([p in seen for p in people], bool) for kind, seen in found.items()}

    def _classes(self, job: str) -> tuple[str, ...]:
        """Return an earlier job's classes. fedkd 0.12 stored them only in the job's runs."""
        runs = (file.parent for file in (self.state / job).glob(f"*/{CLIENT_CONFIG_FILE}"))
        stored = read_json_or_none(self._file(job, "classes"))
        return tuple(stored or next(map(_read_classes, runs), ()))

    def _identify(
        self, dataset: Path, classes: Sequence[str], keys: Sequence[str]
    ) -> tuple[list[str], list[str]]:
        """Return keyed hashes of the samples, and of their people if the data names any.

        A hash covers the sample's label as a position in ``classes``, which a later job may have
        added to. Identical samples are numbered, so that each copy has its own hash.
        """
        columns = read_rows(dataset)
        positions = {name: index for index, name in enumerate(classes)}
        labels = {
            i: positions.get(name, -1) for i, name in enumerate(_read_classes(dataset.parent))
        }
        copies: Counter[tuple[str, int]] = Counter()
        names = []
        for key, label in zip(keys, columns.get("label", [0] * len(keys)), strict=True):
            sample = key, labels.get(label, label)
            copies[sample] += 1
            names.append(repr((*sample, copies[sample])))
        secret = load_noise_secret(self.state, _KEY_FILE)
        people = keyed_hashes(secret, "person", columns.get("group", ()))
        return keyed_hashes(secret, "row", names), people

    def _file(self, job: str, kind: str) -> Path:
        return self.state / "splits" / f"{job}.{kind}.json"


def _read_classes(run: Path) -> tuple[str, ...]:
    """Return the classes of a client's run, which a topic model does not have."""
    return tuple((read_json_or_none(run / CLIENT_CONFIG_FILE) or {}).get("class_names", ()))
