"""Where the tests find the real data, and what several of them share."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pytest

from fedkd._utils.arrays import Float64Array
from fedkd.protocol.predictions import TeacherPredictions

if TYPE_CHECKING:
    from fedkd.run_directory import RunDirectory

MakeIntake = Callable[..., TeacherPredictions]

SHARED = Path(__file__).resolve().parents[2] / "shared" / "data"
if SHARED.is_dir():
    os.environ.setdefault("FEDKD_DATA", str(SHARED))
os.environ.setdefault("HF_HUB_OFFLINE", "1")
# Models this small are four times slower on several threads, which wait for each other.
os.environ.setdefault("OMP_NUM_THREADS", "1")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with real machines: those tests mostly wait, and the others fill the time."""
    items.sort(key=lambda item: "test_remote" not in item.nodeid)


@pytest.fixture(scope="session")
def honest(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """The finished run of the small scenario in which nothing goes wrong.

    Tests read it and leave it as it is; those that change it take a copy.
    """
    from tests.system.small import run, small  # only where it is asked for: torch takes seconds

    return run(small(tmp_path_factory.mktemp("honest")))


@pytest.fixture(autouse=True)
def reset_logging() -> Iterator[None]:
    """Undo the logging setup of in-process CLI commands, whose stream closes with the test."""
    yield
    for logger in map(logging.getLogger, ("fedkd", "clients", "server")):
        logger.handlers, logger.propagate = [], True
        logger.setLevel(logging.NOTSET)


@pytest.fixture
def real_data() -> Path:
    """The folder of real data sets; the test is skipped where there is none."""
    folder = Path(os.environ.get("FEDKD_DATA", ""))
    if not os.environ.get("FEDKD_DATA") or not folder.is_dir():
        pytest.skip("FEDKD_DATA names no folder with the real data sets")
    return folder


@pytest.fixture
def make_intake(tmp_path: Path) -> MakeIntake:
    """Return what writes given probabilities (teachers, rows, labels) as an intake."""
    numbers = count()

    def make(
        probs: Float64Array,
        sizes: Float64Array | None = None,
        bias: Float64Array | None = None,
    ) -> TeacherPredictions:
        teachers, rows, labels = probs.shape
        folder = tmp_path / f"intake-{next(numbers)}"
        names = tuple(f"client-{k:03d}" for k in range(teachers))
        for name, answers in zip(names, probs, strict=True):
            (folder / name).mkdir(parents=True)
            np.save(folder / name / "probs.npy", answers.astype(np.float32, order="C"))
        return TeacherPredictions(
            folder=folder,
            clients=names,
            num_samples=rows,
            num_classes=labels,
            client_sizes=np.ones(teachers) if sizes is None else sizes,
            bias=bias,
        )

    return make
