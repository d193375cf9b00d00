"""Personalization embeds no sample twice, whatever the batch sizes of its models."""

import numpy as np
import pytest

import fedkd
from fedkd._utils.file_hashes import hash_directory
from fedkd.app.deploy.students.personalize import find_client, personalize_client
from fedkd.models.hf.sentence_encoder import SentenceEncoder
from fedkd.models.vision import backbone
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import WORDS, configure, deploy_reviews
from tests.models.tiny_backbone import save_checkpoint
from tests.tiny_bert import write_tiny_bert

PIXELS = np.random.default_rng(0).integers(0, 255, (120, 8, 8, 3), np.uint8)
LABELS = np.array([*WORDS] * 60)


@pytest.fixture
def model(tmp_path):
    save_checkpoint(tmp_path / "base")
    return {"model": "backbone", "name": str(tmp_path / "base"), "epochs": 1}


@pytest.fixture
def embedded(monkeypatch):
    """The content key of each image that passes through a backbone."""
    keys = []
    embed = backbone._Embedder.embed

    def record(self, network, images):
        keys.extend(images.content_keys())
        return embed(self, network, images)

    monkeypatch.setattr(backbone._Embedder, "embed", record)
    return keys


@pytest.mark.slow
def test_folds_and_student_share_one_pass(model, embedded):
    student = fedkd.distill([np.eye(2)[[0, 1] * 10]], PIXELS[:20], model, class_names=[*WORDS])
    embedded.clear()
    fedkd.personalize(student, PIXELS[20:], LABELS[20:], model | {"eval_batch_size": 5})
    assert len(embedded) == len(set(embedded)) == 100


@pytest.mark.slow
def test_deployed_client_embeds_only_what_its_job_has_not(model, embedded, tmp_path):
    root = tmp_path / "d"
    client = deploy_reviews(root, "allow = ['defaults', 'student_evaluation']")
    np.savez(client / "private.npz", x=PIXELS[:60], y=LABELS[:60])
    np.savez(root / "server/public.npz", x=PIXELS[60:], y=LABELS[60:])
    data = {"path": "private.npz", "input_type": "image"}
    configure(client, data=data, teacher=model | {"eval_batch_size": 5})
    settings = [f"student.{key}={value!r}" for key, value in model.items()]
    run_job(root, submit(root, "data.input_type='image'", "data.source='public.npz'", *settings))
    assert embedded
    embedded.clear()
    state = hash_directory(client, "state")
    personalized, _ = personalize_client(find_client(client, None, None), tmp_path / "local")
    assert personalized.blend.intercept
    assert embedded == []
    assert hash_directory(client, "state") == state


@pytest.mark.slow
def test_simulated_sites_are_personalized_on_the_runs_embeddings(tmp_path, monkeypatch):
    embedded = []
    embed = SentenceEncoder.embed_fixed_shapes

    def record(self, texts, tokens):
        embedded.extend(texts)
        return embed(self, texts, tokens)

    monkeypatch.setattr(SentenceEncoder, "embed_fixed_shapes", record)
    texts = [f"review {index} is {label}" for index, label in enumerate(LABELS)]
    sites = [(texts[part], LABELS[part]) for part in (slice(60), slice(60, None))]
    model = {"model": "encoder", "name": write_tiny_bert(tmp_path / "bert", texts)}
    overrides = {"run.output_dir": str(tmp_path), "algorithm.rounds": 1}
    result = fedkd.fit(sites, student=model, teachers=model, overrides=overrides)
    assert len(result.sites) == 2
    assert sorted(text for text in embedded if text in texts) == sorted(texts)
