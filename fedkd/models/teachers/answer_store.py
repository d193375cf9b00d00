"""Ask a teacher in batches, and keep each answer, so that none is paid for twice.

A store belongs to one version of one function. It holds hashes of the samples, never the samples.
"""

import hashlib
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.files import read_json_or_none, write_secret
from fedkd._utils.remote_files import call_on_driver, fetch, fetch_on_demand, publish
from fedkd.cache.directory import protect_cache
from fedkd.cache.keys import digest
from fedkd.columns.dataframes import is_dataframe
from fedkd.data.types import to_inputs
from fedkd.models.teachers.answers import Answers

ANSWERS_DIR = "answers"
FIRST_BATCH_SIZE = 8
MIN_BATCH_SIZE = 32
# A later batch has this fraction of the answers so far. A failure loses no more than that, while a
# fast function on a million samples is called fewer than 150 times.
BATCH_FRACTION = 1 / 16


@dataclass
class AnswerStore:
    """The answers of one function, in memory and in a cache.

    Attributes:
        identity: Names the function and its version.
        cache_dir: The cache. Until it exists, the answers stay in memory.
    """

    identity: str = ""
    cache_dir: Path | None = None
    _batches: dict[str, tuple[Sequence[str], Answers]] = field(default_factory=dict)

    def __len__(self) -> int:
        return sum(len(keys) for keys, _ in self._batches.values())

    def ask(
        self, call: Callable[[Any], Answers], samples: Any, check: Callable[[Answers], object]
    ) -> Answers:
        """Return an answer for each sample, calling the teacher only for new and distinct ones.

        Args:
            call: Asks the teacher about some of the samples.
            samples: A list, an array, a tensor or a DataFrame.
            check: Raises if the first few answers show that the rest would be useless.
        """
        self._read()
        keys = _hash_samples(samples)
        known = {key for stored, _ in self._batches.values() for key in stored}
        missing = list({key: row for row, key in enumerate(keys) if key not in known}.values())
        start = 0
        size = FIRST_BATCH_SIZE
        while rows := missing[start : start + size]:
            answers = call(take_rows(samples, rows))
            if not start and len(rows) < len(missing):
                check(answers)
            batch_keys = [keys[row] for row in rows]
            name = digest(batch_keys)
            self._batches[name] = batch_keys, answers
            self._write([name])
            start += size
            size = max(MIN_BATCH_SIZE, int(start * BATCH_FRACTION))
        stored = [key for batch_keys, _ in self._batches.values() for key in batch_keys]
        positions = {key: row for row, key in enumerate(stored)}
        everything = Answers.concat([answers for _, answers in self._batches.values()])
        return everything.select(np.array([positions[key] for key in keys]))

    def save(self, cache_dir: Path) -> None:
        """Put all answers into a cache, which is created if it is missing."""
        protect_cache(cache_dir, [ANSWERS_DIR])
        self.cache_dir = cache_dir
        self._write(list(self._batches))

    def _folder(self) -> Path | None:
        if self.cache_dir is None or not call_on_driver(Path.is_dir, self.cache_dir):
            return None
        fetch_on_demand(self.cache_dir / ANSWERS_DIR)
        return fetch(self.cache_dir / ANSWERS_DIR / self.identity)

    def _read(self) -> None:
        """Exchange answers with the cache. A damaged file is left out, and so asked for again."""
        if (folder := self._folder()) is None:
            return
        files = {file.stem: file for file in sorted(folder.glob("*.json"))}
        self._write([name for name in self._batches if name not in files])
        for name, file in files.items():
            if name not in self._batches and (saved := read_json_or_none(file)):
                names = saved["names"] and tuple(saved["names"])
                scores = np.array(saved["scores"], np.float64)
                self._batches[name] = saved["keys"], Answers(names, scores, saved["are_labels"])

    def _write(self, names: Sequence[str]) -> None:
        if not names or (folder := self._folder()) is None:
            return
        if not folder.is_dir():
            call_on_driver(protect_cache, folder.parents[1], [ANSWERS_DIR])
        for name in names:
            keys, answers = self._batches[name]
            saved = {**vars(answers), "scores": answers.scores.tolist(), "keys": keys}
            write_secret(folder / f"{name}.json", json.dumps(saved).encode())
        publish(folder)


def take_rows(samples: Any, rows: Sequence[int]) -> Any:
    """Return a copy of some samples of a list, array, tensor or DataFrame, for code to change."""
    if isinstance(samples, list):
        return [samples[row] for row in rows]
    return samples.iloc[rows] if is_dataframe(samples) else samples[rows]


def _hash_samples(samples: Any) -> list[str]:
    """Return a key per sample that covers all that the teacher would see of it."""
    if is_dataframe(samples):
        layout = repr([(name, dtype.name) for name, dtype in samples.dtypes.items()])
        contents = [f"{layout}{row!r}".encode() for row in samples.to_numpy(object).tolist()]
    elif isinstance(samples, list):
        is_image = hasattr(samples[0], "getbands")
        rows = to_inputs(samples).content_keys() if is_image else samples
        contents = [ascii(getattr(row, "tolist", lambda row=row: row)()).encode() for row in rows]
    else:
        array = samples.detach().cpu().double().numpy() if hasattr(samples, "detach") else samples
        contents = [ascii(r.tolist()).encode() if r.dtype == object else r.tobytes() for r in array]
    return [hashlib.blake2b(content, digest_size=12).hexdigest() for content in contents]
