"""A simulation's DP noise is secret, unless `run.seeded_noise` gives up the guarantee."""

import shutil

import numpy as np
import pytest
from huggingface_hub import ModelCard
from typer.testing import CliRunner

from clients.client import load_client
from fedkd._utils.files import read_arrays, read_json, write_json
from fedkd.app.cli.app import app
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.runner import run_scenario
from fedkd.errors import PolicyError
from fedkd.federation.privacy.description import SEEDED_NOISE
from fedkd.federation.privacy.keystream import KEY_FILE
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.run_lookup import has_seeded_noise
from tests.cache.tiny import PATE, tiny
from tests.end_to_end.small import PowerCutError, power_cut, run, same_result
from tests.errors import raises

pytestmark = pytest.mark.usefixtures("secret_noise")

SECRET = {"run.seeded_noise": False, "run.baselines": False}
SEEDED = SECRET | {"run.seeded_noise": True}
VOTES = {"privacy": {"epsilon": 8.0}, "algorithm.rounds": 2}
DP_SGD = PATE | {"privacy": {"epsilon": 8.0, "mechanism": {"name": "dp-sgd", "steps": 2}}}
ROUTES = {
    "votes": VOTES,
    "masked": VOTES | {"privacy.secure_aggregation": True},
    "dp-sgd": DP_SGD,
    "pate": PATE,
}


def noise(folder):
    return load_client(folder).noise_key.stream("step", "gaussian").name


def student(results):
    return read_json(results.seeds[0].result)["hashes"]["student"]


@pytest.mark.slow
def test_noise_depends_on_the_secret_the_data_and_the_policy(tmp_path):
    folder = prepare_run(tiny(tmp_path, VOTES), 0).client(0)
    other_run = prepare_run(tiny(tmp_path, VOTES, {"name": "other"}), 0).client(0)
    assert (folder / KEY_FILE).stat().st_mode & 0o777 == 0o600
    draws = [noise(folder), noise(other_run)]
    assert noise(shutil.copytree(folder, tmp_path / "copy")) == draws[0]

    write_policy(folder, load_client(folder).policy.model_copy(update={"epsilon": 7.0}))
    draws.append(noise(folder))
    data = folder / "private.jsonl"
    data.write_text("".join(data.read_text().splitlines(keepends=True)[1:]))
    draws.append(noise(folder))
    assert len(set(draws)) == 4


def test_lost_secret_is_neither_replaced_nor_ignored(tmp_path):
    scenario = tiny(tmp_path, VOTES)
    (prepare_run(scenario, 0).client(0) / KEY_FILE).unlink()
    with raises(PolicyError, key=KEY_FILE):
        noise(prepare_run(scenario, 0).client(0))


@pytest.mark.slow
def test_only_runs_with_dp_have_a_secret_and_then_every_client_does(tmp_path):
    for changes in ({}, VOTES | SEEDED):
        assert not list(prepare_run(tiny(tmp_path, changes), 0).root.rglob(KEY_FILE))
    one_client = {"privacy": {"override": [{"clients": [0], **PATE["privacy"]}]}}
    folder = prepare_run(tiny(tmp_path, one_client, public=True), 0)
    assert len({file.read_bytes() for file in folder.root.rglob(KEY_FILE)}) == 3


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
def test_no_cache_hands_noise_to_another_run(tmp_path, monkeypatch, route):
    monkeypatch.delenv("FEDKD_CACHE")
    seeded, first, second = (
        run_scenario(tiny(tmp_path, ROUTES[route], settings, {"name": name}))
        for name, settings in (("seeded", SEEDED), ("first", SECRET), ("second", SECRET))
    )
    assert student(seeded) != student(first) != student(second) != student(seeded)
    again = run_scenario(tiny(tmp_path, ROUTES[route], SECRET, {"name": "first"}))
    assert again.reused_seeds == (0,) and student(again) == student(first)

    secret = (first.seeds[0].client(0) / KEY_FILE).read_bytes()
    contents = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    holders = [f for f, data in contents.items() if secret in data or secret.hex().encode() in data]
    assert holders == [first.seeds[0].client(0) / KEY_FILE]


@pytest.mark.slow
@pytest.mark.parametrize("route", ["votes", "dp-sgd"])
def test_resumed_run_keeps_its_noise(tmp_path, route):
    scenario = tiny(tmp_path, ROUTES[route], SECRET)
    twin = tiny(tmp_path, ROUTES[route], SECRET, {"run.output_dir": str(tmp_path / "twin")})
    shutil.copytree(prepare_run(scenario, 0).root, twin.folder(0))
    with pytest.raises(PowerCutError):
        run(scenario, tap=power_cut(after=10))
    assert same_result(run(scenario), run(twin))


@pytest.mark.slow
def test_ray_workers_use_the_secrets_of_their_run(tmp_path):
    inline = tiny(tmp_path, VOTES, SECRET)
    on_ray = tiny(
        tmp_path, VOTES, SECRET, {"run.output_dir": str(tmp_path / "ray"), "run.backend": "ray"}
    )
    shutil.copytree(prepare_run(inline, 0).root, on_ray.folder(0))
    assert same_result(run(inline), run(on_ray))


@pytest.mark.slow
def test_dp_fedavg_has_secret_noise_too(tmp_path, monkeypatch):
    monkeypatch.delenv("FEDKD_CACHE")
    baseline = {"name": "dp-fedavg", "num_rounds": 2, "learning_rate": 0.3}
    changes = {"baseline": [baseline], "run.baselines": True}
    probs = []
    for name, settings in (("a", SEEDED), ("b", SEEDED), ("c", SECRET), ("d", SECRET)):
        results = run_scenario(tiny(tmp_path, PATE, settings, changes, {"name": name}))
        probs.append(read_arrays(results.seeds[0].baselines / "dp-fedavg.npz")["test"])
    np.testing.assert_array_equal(probs[0], probs[1])
    assert len(np.unique(probs, axis=0)) == 3


@pytest.mark.slow
@pytest.mark.parametrize("is_seeded", [False, True])
def test_only_secret_noise_claims_a_guarantee(tmp_path, is_seeded):
    results = run_scenario(tiny(tmp_path, VOTES, SEEDED if is_seeded else SECRET))
    (seed,) = results.seeds
    card = ModelCard.load(seed.main_student / "README.md")
    assert (card.data.get("differential_privacy") is None) == is_seeded
    summary = read_json(results.folder / "summary.json")
    assert card.data.get("seeded_noise") == summary.get("seeded_noise") == (is_seeded or None)
    ledger = CliRunner().invoke(app, ["ledger", str(seed.root)]).output
    for text in (card.text, str(results), ledger, results.report.read_text("utf-8")):
        assert (SEEDED_NOISE[:60] in " ".join(text.split())) == is_seeded

    manifest = read_json(seed.manifest)
    del manifest["secret_noise"]  # as in the runs of fedkd 0.12, whose noise was seeded
    write_json(seed.manifest, manifest)
    assert has_seeded_noise(seed)
