"""The features of ``features.toml``, and the sizes of their inputs."""

import tomllib
from dataclasses import dataclass
from pathlib import Path

from benchmarks.speed.processes import python, shell

SIZES = ("small", "large")
FLOOR = "floor"
INTERFACES = (FLOOR, "python", "cli")
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
BACKBONE = "facebook/dinov2-small"
INPUTS = {  # the unit, and the number of samples at each of the `SIZES`
    "table": ("rows", 2_000, 10_000),
    "new_rows": ("rows", 1_000, 100_000),
    "texts": ("texts", 1_000, 5_000),
    "few_texts": ("texts", 200, 600),
    "new_texts": ("texts", 1_000, 100_000),
    "images": ("images", 80, 160),
}


@dataclass(frozen=True)
class Feature:
    """One thing that users call. Its jobs find their input in the directory named ``data``.

    Attributes:
        name: What selects it on the command line.
        floor: A call of a function in :mod:`.floors`.
        data: One of ``INPUTS``, or None if it reads nothing.
        python: A program, which follows ``import fedkd``.
        cli: A shell script.
        setup: A script that writes ``job.toml`` for the jobs that name it. It is not timed.
        after: The feature in whose directory it runs, to use what that has saved.
        model: A model from the Hugging Face Hub, which is downloaded beforehand.
    """

    name: str
    floor: str
    data: str | None = None
    python: str | None = None
    cli: str | None = None
    setup: str | None = None
    after: str | None = None
    model: str | None = None

    def command(self, interface: str) -> list[str] | None:
        """Return what is timed for one of the ``INTERFACES``, if the feature has it."""
        if interface == FLOOR:
            return python(f"from {__package__} import floors; floors.{self.floor}")
        if interface == "python":
            return python(f"import fedkd\n{self.python}") if self.python else None
        return shell(self.cli) if self.cli else None

    def describe_input(self, size: str) -> str:
        """Return the input's size in words, such as "2,000 rows"."""
        return f"{num_samples(self.data, size):,} {INPUTS[self.data][0]}" if self.data else ""


def num_samples(data: str, size: str) -> int:
    """Return the size of one of the ``INPUTS``."""
    return INPUTS[data][1 + SIZES.index(size)]


def _read_features() -> dict[str, Feature]:
    text = Path(__file__).with_name("features.toml").read_text("utf-8")
    tables = tomllib.loads(text.replace("$ENCODER", ENCODER).replace("$BACKBONE", BACKBONE))
    return {name: Feature(name, **table) for name, table in tables.items()}


FEATURES = _read_features()
