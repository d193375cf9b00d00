"""Laying out a simulated federation on disk: public texts, and a folder for each party."""

from __future__ import annotations

import platform
from dataclasses import replace
from importlib import metadata

import numpy as np

from fedkd.arrays import Int64Array
from fedkd.classification.label_spaces import label_spaces
from fedkd.data.federation import Federation, PublicSets
from fedkd.files import write_arrays, write_json, write_rows, write_text
from fedkd.protocol.party_config import DELIVERED, PartyConfig
from fedkd.run_folder import RunFolder
from fedkd.scenario.adversaries import Attack, attacks_of
from fedkd.scenario.load import dump_scenario
from fedkd.scenario.tables import Labels, ModelSpec, Scenario
from fedkd.task import task_of

_PACKAGES = ("fedkd", "flwr", "torch", "numpy", "scipy", "scikit-learn", "transformers", "datasets")
SHARED_TEXTS = "../../public"


def prepare_run(scenario: Scenario, seed: int) -> RunFolder:
    """Make the run folder of one seed and deal the rows, unless that is done already.

    ``federation.json`` is written last and marks the layout complete.
    """
    folder = RunFolder(scenario.folder(seed))
    folder.root.mkdir(parents=True, exist_ok=True)
    if not folder.scenario.is_file():
        write_text(folder.scenario, dump_scenario(scenario))
        write_json(folder.root / "environment.json", environment())
    if not (folder.root / "federation.json").is_file():
        federation = task_of(scenario).prepare(scenario, seed, folder)
        lay_out(scenario, seed, federation, folder)
    return folder


def lay_out(scenario: Scenario, seed: int, federation: Federation, folder: RunFolder) -> None:
    """Write the public texts, the labels of the test set and every party's own folder.

    Args:
        scenario: gives the parties' configurations.
        seed: of the run.
        federation: who holds which rows.
        folder: the run folder.
    """
    public = folder.public
    public.mkdir(parents=True, exist_ok=True)
    write_rows(public / "transfer.jsonl", {"text": federation.transfer.text})
    test = [text for party in federation.parties for text in party.test.text]
    write_rows(public / "test.jsonl", {"text": test})
    names = [party.name for party in federation.parties]
    owner = np.repeat(np.arange(len(names)), [len(p.test) for p in federation.parties])
    write_arrays(
        folder.truth,
        {
            "test": np.concatenate([party.test.label for party in federation.parties]),
            "party": owner,
            "transfer": federation.transfer.label,
            **_fine_labels(federation),
        },
    )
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
    inputs = {"inputs": task_of(scenario).input_digests(scenario)}
    write_json(folder.root / "federation.json", summarise(scenario, federation) | inputs)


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
    spaces = label_spaces(
        labels,
        (),
        config.labels,
        values=source.values,
        coordinates=source.coordinates,
        cache=None,
    )
    cost = tuple(map(tuple, spaces[labels.geometry].cost.tolist()))
    return replace(config, adversary=attack, ground_cost=cost)


def summarise(scenario: Scenario, federation: Federation) -> dict[str, object]:
    """Return the plan in figures: rows, label counts and teacher of each party, and warnings."""
    labels = len(federation.labels)
    parties = {
        party.name: {
            "rows": len(party.train),
            "test_rows": len(party.test),
            "label_counts": np.bincount(party.train.label, minlength=labels).tolist(),
            "teacher": scenario.teacher.for_party(index, party.name).model,
        }
        for index, party in enumerate(federation.parties)
    }
    return {
        "labels": list(federation.labels),
        "values": federation.values,
        "coordinates": federation.coordinates,
        "parties": parties,
        "transfer_rows": len(federation.transfer),
        "warnings": list(federation.warnings),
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
