"""The soft labels of topic distillation: routing, weights by size, and a single teacher."""

from unittest import mock

import numpy as np
import pytest
import torch

from fedkd.algorithms import topic_distillation
from fedkd.app.run.runner import run_scenario
from fedkd.results.seed_result import read_result
from fedkd.topics.topic_model import load_topic_model
from tests.end_to_end.small import run
from tests.errors import codes
from tests.topics.small_run import DISTILLED, of_sites
from tests.topics.synthetic import themed_texts

DECLINE = ["defaults", "-cluster_sums"]


def spy(name):
    return mock.patch.object(topic_distillation, name, wraps=getattr(topic_distillation, name))


def mass_on_ice(folder, changes):
    """Return the labels' mass on the words of "ice", for public documents on "ice" and on "sun".

    One site has 90 documents on "ice", and the other 30 on "sun". A teacher only predicts its own
    words, so that mass is exactly the weight of the first.
    """
    public = themed_texts({"ice": 10, "sun": 30}, seed=3)
    public.to_csv(folder / "public.csv", index=False)
    settings = {
        "topics.public_fraction": None,
        "topics.vocabulary.max_df": 1.0,
        "data.transfer.source": str(folder / "public.csv"),
        "data.test_size": 0,
    }
    sites = {"north": themed_texts({"ice": 90}), "south": themed_texts({"sun": 30})}
    with spy("StudentObjective") as objective:
        done = run(of_sites(folder, DISTILLED, settings, changes, sites=sites))
    labels = objective.call_args.args[1].numpy()
    np.testing.assert_allclose(labels.sum(axis=1), 1, rtol=1e-5)
    words = load_topic_model(done.root / "student").vocabulary
    mass = labels[:, [word.startswith("ice") for word in words]].sum(axis=1)
    return mass[:10], mass[10:], codes(done.warnings())


@pytest.mark.whole_run
def test_routing_gives_a_document_to_the_teacher_that_knows_its_theme(tmp_path):
    ice, sun, warnings = mass_on_ice(tmp_path, {})
    assert ice.mean() > 0.95 and sun.mean() < 0.5
    assert "step_declined" not in warnings


@pytest.mark.slow
def test_without_any_counts_a_document_goes_to_the_teacher_that_predicts_its_words(tmp_path):
    ice, sun, warnings = mass_on_ice(tmp_path, {"privacy.allow": DECLINE})
    np.testing.assert_allclose([*ice, *sun], [1] * 10 + [0] * 30, atol=2e-3)
    assert "step_declined" not in warnings  # The scenario itself has ruled the step out.


@pytest.mark.slow
def test_site_without_consent_keeps_its_share_beside_a_routed_one(tmp_path):
    override = [{"clients": ["south"], "allow": DECLINE}]
    ice, sun, _ = mass_on_ice(tmp_path, {"privacy.override": override})
    # The north counts no document on "sun", so a tenth of its size stands against the south's.
    np.testing.assert_allclose(sun, 9 / (9 + 30), atol=2e-3)
    assert 0.75 < ice.mean() < 0.95


@pytest.mark.slow
@pytest.mark.parametrize("weight", [None, 0.0])
def test_single_teacher_sends_its_posteriors_unless_the_term_is_off(tmp_path, weight):
    changes = {
        "topics.public_fraction": None,
        "topics.centralized": True,
        "method": [{"name": "topics", "latent_weight": weight}],
    }
    sites = {"all": themed_texts({"ice": 20, "sun": 20, "elk": 20})}
    with spy("StudentObjective") as objective:
        folder = run_scenario(of_sites(tmp_path, DISTILLED, changes, sites=sites)).seeds[0]
    kinds = {entry["kind"] for entry in folder.records("ledger")}
    assert ("topic_posteriors" in kinds) == (weight is None) and "cluster_counts" not in kinds
    assert list(read_result(folder).baselines) == ["without teachers", "teacher"]
    _, _, latent_weight, posterior = objective.call_args.args
    if weight is not None:
        assert (latent_weight, posterior) == (0, None)
        return
    file = next(folder.clients.rglob("teacher/fedkd.json"))
    teacher = load_topic_model(file.parent)
    vocabulary = topic_distillation.Vocabulary(teacher.vocabulary, teacher.idf)
    public = topic_distillation.TopicDistillation().read(folder.public_inputs("transfer"))
    inputs = topic_distillation.DocumentInputs.of(public, vocabulary, None, None)
    assert latent_weight == 1
    torch.testing.assert_close(posterior, teacher.assigner.posterior(inputs), atol=1e-2, rtol=0)


@pytest.mark.slow
def test_teachers_can_differ_and_each_temperature_has_its_own_labels(tmp_path):
    changes = {
        "topics.teacher.override": [{"clients": ["west"], "num_topics": 2, "hidden_sizes": [5]}],
        "method": [
            {"name": "topics", "display_name": name, "temperature": temperature}
            for name, temperature in (("flat", 4), ("sharp", 0.1))
        ],
    }
    with spy("StudentObjective") as objective:
        folder = run(of_sites(tmp_path, DISTILLED, changes))
    flat, sharp = (call.args[1].max(dim=1).values for call in objective.call_args_list)
    assert (sharp > flat).all()
    files = sorted(folder.clients.rglob("teacher/fedkd.json"))
    configs = {load_topic_model(file.parent).assigner.config for file in files}
    assert {(c.num_topics, c.hidden_sizes) for c in configs} == {(4, (12,)), (2, (5,))}
