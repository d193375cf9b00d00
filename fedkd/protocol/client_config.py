"""A client's configuration: what its operator wrote down, and nothing that the server may change."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

from fedkd._utils.files import read_json_or_none, read_text_or_none, write_json
from fedkd.errors import DataError, PolicyError, expected
from fedkd.registry import load_plugins
from fedkd.scenario.adversaries import AttackConfig
from fedkd.scenario.config import Encoding, ModelSpec
from fedkd.scenario.faults import FaultsConfig
from fedkd.scenario.rounds import RoundsConfig

CLIENT_CONFIG_FILE = "client.json"
DELIVERED_DIR = "public"
AGREEMENT_FILE = "agreement.json"
MIN_TRANSFER_SAMPLES = 50  # that a real client answers for
REFUSALS_FILE = "refusals.jsonl"  # those without a reason, since the operator last looked


@dataclass(frozen=True)
class ClientConfig:
    """What a client has agreed to, kept in ``client.json`` in its own folder.

    Attributes:
        name: the client's name.
        seed: the run's seed, from which the client derives its own draws.
        class_names: names of all labels, in the order that everybody shares.
        teacher: the kind of teacher and its settings.
        encoding: how its probabilities cross.
        bias_estimator: how its bias vector is computed, from the mean answer or from the likeliest labels.
        num_bias_inputs: random inputs behind the bias vector.
        public_dir: folder of the public texts, relative to the client's own.
        faults: what it does wrong on purpose, in a simulation.
        top_k: labels of a row that the encoding "top-k" keeps.
        secure_aggregation: no answer of its own leaves, only a masked one, as part of a sum.
        deployed: a real client, which mixes a secret of its own into the noise that protects it. A
            simulated one does not, so that runs can be repeated.
        plugins: files of code that its operator named, or the scenario of a simulation.
        adversary: how it attacks the student through its answers. None: not at all.
        ground_cost: between labels, for the attack "farthest" and a teacher's ``loss``.
        density_ratios: whether it has agreed to release density ratios.
        rounds: how its teacher learns from digests. None: it takes none.
        pretrain_teacher: whether its teacher learns labeled rows of the server's before its own.
        student: the kind and settings of the finished student that it will measure. None: of none.
    """

    name: str
    seed: int
    class_names: tuple[str, ...]
    teacher: ModelSpec
    encoding: Encoding
    bias_estimator: Literal["mean", "argmax"]
    num_bias_inputs: int
    public_dir: str
    faults: FaultsConfig = field(default_factory=FaultsConfig)
    top_k: int = 8
    secure_aggregation: bool = False
    deployed: bool = False
    plugins: tuple[str, ...] = ()
    adversary: AttackConfig | None = None
    ground_cost: tuple[tuple[float, ...], ...] = ()
    density_ratios: bool = False
    rounds: RoundsConfig | None = None
    student: ModelSpec | None = None
    pretrain_teacher: bool = False

    def write(self, folder: Path) -> None:
        """Write the configuration into the client's folder."""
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
        (folder / CLIENT_CONFIG_FILE).write_text(
            json.dumps(values, indent=1) + "\n", encoding="utf-8"
        )


def read_client_config(folder: Path) -> ClientConfig:
    """Read the configuration in a client's folder, and import the plugins that it names."""
    values: dict[str, Any] = json.loads((folder / CLIENT_CONFIG_FILE).read_text(encoding="utf-8"))
    plugins = load_plugins(values.pop("plugins"))
    labels = tuple(values.pop("class_names"))
    values["ground_cost"] = tuple(map(tuple, values["ground_cost"]))
    teacher = ModelSpec(**values.pop("teacher"))
    faults = FaultsConfig(**values.pop("faults"))
    if values["adversary"] is not None:
        values["adversary"] = AttackConfig(**values["adversary"])
    if values["rounds"] is not None:
        values["rounds"] = RoundsConfig(**values["rounds"])
    if values["student"] is not None:
        values["student"] = ModelSpec(**values["student"])
    return ClientConfig(
        class_names=labels,
        teacher=teacher,
        faults=faults,
        plugins=plugins,
        **values,
    )


def check_transfer_size(num_samples: int) -> None:
    """Raise :class:`DataError` for a transfer set so small that it asks about single texts."""
    if num_samples < MIN_TRANSFER_SAMPLES:
        relation = f"be at least {MIN_TRANSFER_SAMPLES} on real machines"
        raise DataError(expected("data.transfer.max_samples", num_samples, relation, "more rows"))


def write_agreement(state: Path, policy: str | None, runs: Sequence[str]) -> None:
    """Write down which runs a real client answers from now on, and under which policy.

    Args:
        state: where the client's folders of all runs lie.
        policy: text of the file that its operator writes.
        runs: by configuration and seed; all others are answered no more.
    """
    write_json(state / AGREEMENT_FILE, {"runs": runs, "policy": policy})


def check_agreement(state: Path, policy: Path, run: str) -> None:
    """Raise unless a real client has agreed to a run, and its policy is still what it was then.

    Raises:
        DataError: the run is none of those that :func:`write_agreement` names.
        PolicyError: the policy was changed since.
    """
    agreement = read_json_or_none(state / AGREEMENT_FILE) or {"runs": []}
    if run not in agreement["runs"]:
        agreed = "be one that this client has agreed to"
        raise DataError(expected("run", run, agreed, "its scenario.toml and its seeds"))
    if agreement["policy"] != read_text_or_none(policy):
        relation, remedy = "be as it was when it was checked", "`fedkd deploy check` at the client"
        raise PolicyError(expected(policy.name, "changed", relation, remedy))
