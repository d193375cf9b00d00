"""Laying out a simulated federation on disk: public texts, and a folder for each party."""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from importlib import metadata
from typing import Any

import numpy as np

from fedkd.arrays import Int64Array
from fedkd.classification.label_spaces import label_spaces
from fedkd.data.federation import Federation, PublicSets
from fedkd.data.rows import Rows
from fedkd.files import write_arrays, write_json, write_rows, write_text
from fedkd.format_version import write_marker
from fedkd.protocol.party_config import DELIVERED, PartyConfig
from fedkd.run_folder import Manifest, RunFolder
from fedkd.scenario.adversaries import Attack, attacks_of
from fedkd.scenario.load import dump_scenario
from fedkd.scenario.tables import Labels, ModelSpec, Scenario
from fedkd.task import task_of

_PACKAGES = ("fedkd", "flwr", "torch", "numpy", "scipy", "scikit-learn", "transformers", "datasets")
SHARED_TEXTS = "../../public"


def prepare_run(scenario: Scenario, seed: int) -> RunFolder:
    """Make the run folder of one seed and deal the rows, unless that is done already."""
    folder = RunFolder(scenario.folder(seed))
    folder.check_format()
    if not folder.scenario.is_file():
        write_scenario(folder, scenario)
    if not folder.manifest.is_file():
        federation = task_of(scenario).prepare(scenario, seed, folder)
        lay_out(scenario, seed, federation, folder)
    return folder


def lay_out(scenario: Scenario, seed: int, federation: Federation, folder: RunFolder) -> None:
    """Write the folder of every simulated client, then the server's files."""
    names = [party.name for party in federation.parties]
    attacks = attacks_of(scenario.adversary, names)
    for index, party in enumerate(federation.parties):
        home = folder.party(index)
        home.mkdir(parents=True, exist_ok=True)
        for name, rows in (("private", party.train), ("test", party.test)):
            columns = {"text": rows.text, "label": rows.label.tolist()}
            if len(rows) or name == "private":  # of many parties few have test rows of their own
                write_rows(home / f"{name}.jsonl", columns)
        config = party_config(
            scenario,
            seed,
            party.name,
            labels=federation.labels,
            teacher=scenario.teacher.for_party(index, party.name),
            texts=SHARED_TEXTS,
            plugins=scenario.plugins,
        )
        with_attack(config, attacks.get(party.name), scenario.labels, federation).write(home)
    tests = [party.test for party in federation.parties]
    owner = np.repeat(np.arange(len(tests)), [len(rows) for rows in tests])
    write_server_files(
        folder,
        federation,
        tests,
        truth={"party": owner, **_fine_labels(federation)},
        parties=_party_statistics(scenario, federation),
        inputs=task_of(scenario).input_digests(scenario),
    )


def write_scenario(folder: RunFolder, scenario: Scenario) -> None:
    """Record the resolved scenario and the software versions of a run."""
    write_marker(folder.root)  # first: a scenario without a marker means an incompatible run
    write_text(folder.scenario, dump_scenario(scenario))
    write_json(folder.root / "environment.json", environment())


def write_server_files(
    folder: RunFolder,
    data: Federation | PublicSets,
    tests: Sequence[Rows],
    *,
    truth: Mapping[str, Int64Array],
    parties: Mapping[str, Mapping[str, Any]],
    inputs: Mapping[str, str] | None = None,
) -> None:
    """Write the public datasets, their labels and the manifest, for a simulation or a deployment.

    The test set is the concatenation of ``tests``. ``truth`` holds further per-sample annotations;
    ``parties`` and ``inputs`` go into the :class:`~fedkd.run_folder.Manifest`.
    """
    write_rows(folder.public / "transfer.jsonl", {"text": data.transfer.text})
    write_rows(folder.public / "test.jsonl", {"text": [t for rows in tests for t in rows.text]})
    labels = np.concatenate([rows.label for rows in tests])
    write_arrays(folder.truth, {"test": labels, "transfer": data.transfer.label, **truth})
    size = len(data.transfer)
    manifest = Manifest(
        data.labels, data.values, data.coordinates, parties, size, data.warnings, inputs
    )
    write_json(folder.manifest, asdict(manifest))


def party_config(
    scenario: Scenario,
    seed: int,
    name: str,
    *,
    labels: tuple[str, ...],
    teacher: ModelSpec,
    texts: str,
    plugins: tuple[str, ...],
    deployed: bool = False,
) -> PartyConfig:
    """Return the configuration of a party that takes part in a scenario with one seed.

    Args:
        scenario: settles how answers are encoded, delivered and disturbed.
        seed: of the run.
        name: of the party.
        labels: the common label list.
        teacher: the party's model.
        texts: folder of the public texts, relative to the party's own, unless the server delivers
            them.
        plugins: files of code that the party may import.
        deployed: whether the party is a real one, with a secret of its own.
    """
    return PartyConfig(
        name=name,
        seed=seed,
        labels=labels,
        teacher=teacher,
        encoding=scenario.release.encoding,
        top=scenario.release.top,
        bias=scenario.release.bias,
        bias_inputs=scenario.release.bias_inputs,
        public=DELIVERED if scenario.data.transfer.delivery == "server" else texts,
        faults=scenario.faults,
        secure_sum=scenario.privacy is not None and scenario.privacy.secure_sum,
        deployed=deployed,
        plugins=plugins,
        density_ratios=scenario.needs_density_ratios,
        rounds=scenario.rounds,
        pretrains=scenario.server is not None and scenario.server.pretrain_teachers,
        student=scenario.student if scenario.parties.measure_student else None,
    )


def with_attack(
    config: PartyConfig, attack: Attack | None, labels: Labels, source: Federation | PublicSets
) -> PartyConfig:
    """Return the configuration of a party that makes this attack, and the cost that it reads.

    A teacher that learns by transport reads the ground cost too.

    Args:
        config: as an honest party has it.
        attack: None for an honest party.
        labels: the scenario's table, which says what the ground cost is.
        source: the data's own positions of the labels.
    """
    if config.teacher.settings.get("loss") != "transport" and (
        attack is None or attack.kind != "farthest"
    ):
        return replace(config, adversary=attack)
    spaces = label_spaces(labels, (), source)
    cost = tuple(map(tuple, spaces[labels.geometry].cost.tolist()))
    return replace(config, adversary=attack, ground_cost=cost)


def _party_statistics(scenario: Scenario, federation: Federation) -> dict[str, dict[str, Any]]:
    labels = len(federation.labels)
    return {
        party.name: {
            "rows": len(party.train),
            "test_rows": len(party.test),
            "label_counts": np.bincount(party.train.label, minlength=labels).tolist(),
            "teacher": scenario.teacher.for_party(index, party.name).model,
        }
        for index, party in enumerate(federation.parties)
    }


def environment() -> dict[str, object]:
    """Return what the figures were measured with."""
    return {
        "python": platform.python_version(),
        "system": platform.system(),
        "machine": platform.machine(),
        "packages": {name: metadata.version(name) for name in _PACKAGES},
    }


def _fine_labels(federation: Federation) -> dict[str, Int64Array]:
    """Return the transfer rows' domains as numbers, if every row has one."""
    domains = federation.transfer.domain
    if not domains or "" in domains:
        return {}
    return {"fine": np.unique(domains, return_inverse=True)[1].astype(np.int64)}
