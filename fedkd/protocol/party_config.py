"""A party's configuration: what its operator wrote down, and nothing that the server may change."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

from fedkd.errors import DataError, PolicyError, expected
from fedkd.files import read_json_or_none, read_text_or_none, write_json
from fedkd.registry import use_plugins
from fedkd.scenario.adversaries import Attack
from fedkd.scenario.faults import Faults
from fedkd.scenario.rounds import Rounds
from fedkd.scenario.tables import Encoding, ModelSpec

FILE = "party.json"
DELIVERED = "public"
AGREEMENT = "agreement.json"
FEWEST_TRANSFER_ROWS = 50  # that a real party answers for
REFUSALS = "refusals.jsonl"  # those without a reason, since the operator last looked


@dataclass(frozen=True)
class PartyConfig:
    """What a party has agreed to, kept in ``party.json`` in its own folder.

    Attributes:
        name: the party's name.
        seed: the run's seed, from which the party derives its own draws.
        labels: names of all labels, in the order that everybody shares.
        teacher: the kind of teacher and its settings.
        encoding: how its probabilities cross.
        bias: how its bias vector is computed, from the mean answer or from the likeliest labels.
        bias_inputs: random inputs behind the bias vector.
        public: folder of the public texts, relative to the party's own.
        faults: what it does wrong on purpose, in a simulation.
        top: labels of a row that the encoding "top-k" keeps.
        secure_sum: no answer of its own leaves, only a masked one, as part of a sum.
        deployed: a real party, which mixes a secret of its own into the noise that protects it. A
            simulated one does not, so that runs can be repeated.
        plugins: files of code that its operator named, or the scenario of a simulation.
        adversary: how it attacks the student through its answers. None: not at all.
        ground_cost: between labels, for the attack "farthest" and a teacher's ``loss``.
        density_ratios: whether it has agreed to release density ratios.
        rounds: how its teacher learns from digests. None: it takes none.
        pretrains: whether its teacher learns labelled rows of the server's before its own.
        student: the kind and settings of the finished student that it will measure. None: of none.
    """

    name: str
    seed: int
    labels: tuple[str, ...]
    teacher: ModelSpec
    encoding: Encoding
    bias: Literal["mean", "argmax"]
    bias_inputs: int
    public: str
    faults: Faults = field(default_factory=Faults)
    top: int = 8
    secure_sum: bool = False
    deployed: bool = False
    plugins: tuple[str, ...] = ()
    adversary: Attack | None = None
    ground_cost: tuple[tuple[float, ...], ...] = ()
    density_ratios: bool = False
    rounds: Rounds | None = None
    student: ModelSpec | None = None
    pretrains: bool = False

    def write(self, folder: Path) -> None:
        """Write the configuration into the party's folder."""
        values = asdict(self) | {
            "teacher": self.teacher.settings,
            "faults": self.faults.model_dump(exclude_unset=True),
        }
        if self.adversary is not None:
            values["adversary"] = self.adversary.model_dump()
        if self.rounds is not None:
            values["rounds"] = self.rounds.model_dump(exclude_unset=True)
        if self.student is not None:
            values["student"] = self.student.settings
        (folder / FILE).write_text(json.dumps(values, indent=1) + "\n", encoding="utf-8")


def read_party_config(folder: Path) -> PartyConfig:
    """Read the configuration in a party's folder, and import the plugins that it names."""
    values: dict[str, Any] = json.loads((folder / FILE).read_text(encoding="utf-8"))
    plugins = use_plugins(values.pop("plugins"))
    labels = tuple(values.pop("labels"))
    values["ground_cost"] = tuple(map(tuple, values["ground_cost"]))
    teacher = ModelSpec(**values.pop("teacher"))
    faults = Faults(**values.pop("faults"))
    if values["adversary"] is not None:
        values["adversary"] = Attack(**values["adversary"])
    if values["rounds"] is not None:
        values["rounds"] = Rounds(**values["rounds"])
    if values["student"] is not None:
        values["student"] = ModelSpec(**values["student"])
    return PartyConfig(
        labels=labels,
        teacher=teacher,
        faults=faults,
        plugins=plugins,
        **values,
    )


def check_transfer_rows(rows: int) -> None:
    """Raise :class:`DataError` for a transfer set so small that it asks about single texts."""
    if rows < FEWEST_TRANSFER_ROWS:
        relation = f"be at least {FEWEST_TRANSFER_ROWS} on real machines"
        raise DataError(expected("data.transfer.rows", rows, relation, "more rows"))


def write_agreement(state: Path, policy: str | None, runs: Sequence[str]) -> None:
    """Write down which runs a real party answers from now on, and under which policy.

    Args:
        state: where the party's folders of all runs lie.
        policy: text of the file that its operator writes.
        runs: by configuration and seed; all others are answered no more.
    """
    write_json(state / AGREEMENT, {"runs": runs, "policy": policy})


def check_agreement(state: Path, policy: Path, run: str) -> None:
    """Raise unless a real party has agreed to a run, and its policy is still what it was then.

    Raises:
        DataError: the run is none of those that :func:`write_agreement` names.
        PolicyError: the policy was changed since.
    """
    agreement = read_json_or_none(state / AGREEMENT) or {"runs": []}
    if run not in agreement["runs"]:
        agreed = "be one that this party has agreed to"
        raise DataError(expected("run", run, agreed, "its scenario.toml and its seeds"))
    if agreement["policy"] != read_text_or_none(policy):
        relation, remedy = "be as it was when it was checked", "`fedkd deploy check` at the party"
        raise PolicyError(expected(policy.name, "changed", relation, remedy))
