"""Compare LELP with tuned KD using transformer teachers fine-tuned on SST-2.

    python -m benchmarks.lelp_fine_tuned --data DIR --encoder MODEL \\
        --json benchmarks/results/lelp_gain.json

Two teachers are trained on 1,500 samples each. Their outputs on a pool of 1,500 other samples are
cached in ``--vectors``, and each of five seeds draws 500 of these as its transfer set. Students are
heads on the frozen pretrained encoder. See :mod:`benchmarks.lelp_gain` for the options.
"""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from benchmarks.lelp_gain import METHODS, STUDENT, options_parser, save_results, write_vectors
from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.data.label_space import build_label_space
from fedkd.methods import parse_methods
from fedkd.methods.base import follow_up_queries
from fedkd.models import parse_model
from fedkd.models.hf.transformer import Transformer
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import MethodSpec, ModelSpec
from fedkd.scenario.data import LabelsConfig
from fedkd.subclass.assignment import subclass_conditionals
from fedkd.training.embeddings import embed, head_weights
from fedkd.training.trainer import fit, hard_label_loss, predict_proba
from server.classification.distill import StudentTrainer

TEACHERS, NUM_TRAIN, POOL, TRANSFER, SEEDS = 2, 1500, 1500, 500, 5
LABELS = ("negative", "positive")


def save_teacher_outputs(index: int, encoder: str, train: dict[str, AnyArray], file: Path) -> None:
    """Fine-tune a teacher, and write its probabilities, embeddings and head weights on the pool."""
    model = Transformer(name=encoder, epochs=2, batch_size=16, learning_rate=1e-4, max_length=32)
    shard = slice(POOL + index * NUM_TRAIN, POOL + (index + 1) * NUM_TRAIN)
    texts, label = train["text"][shard].tolist(), (train["y"][shard] == LABELS[1]).astype(np.int64)
    teacher = model.build(len(LABELS), seed=index, public_inputs=[], fit_inputs=texts)
    fit(teacher, texts, hard_label_loss(label), model, seed=index)
    pool = teacher.featurize(train["text"][:POOL].tolist())
    predictions = {"probs": predict_proba(teacher, pool), "embeddings": embed(teacher, pool)}
    np.savez(file, head=head_weights(teacher), **predictions)


def student_accuracies(
    seed: int,
    teachers: list[dict[str, AnyArray]],
    vectors: tuple[AnyArray, AnyArray],
    y_true: AnyArray,
) -> dict[str, float]:
    """Distill one student per method and return the test accuracies.

    Args:
        seed: Seed for sampling the transfer set and initializing the students.
        teachers: Cached outputs of each teacher on the pool.
        vectors: Student inputs for the pool and the test set, shape (num_samples, embedding_dim).
        y_true: Test labels, shape (num_samples,).
    """
    indices = np.random.default_rng(seed).permutation(POOL)[:TRANSFER]
    names = tuple(f"client-{index}" for index in range(len(teachers)))
    public = vectors[0][indices], vectors[1]
    transfer, test = (
        [" ".join(map(repr, row)) for row in embeddings.tolist()] for embeddings in public
    )
    space = build_label_space(LabelsConfig(), LABELS)
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        store = TeacherPredictions(Path(folder), names, TRANSFER, len(LABELS), np.ones(len(names)))
        for name, teacher in zip(names, teachers, strict=True):
            (store.folder / name).mkdir()
            np.save(store.folder / name / "probs.npy", teacher["probs"][indices].astype(np.float32))
        student = parse_model(ModelSpec(**STUDENT), "student")
        trainer = StudentTrainer(RunDirectory(Path(folder)), student, LABELS, seed, transfer, test)
        for method in parse_methods(
            [MethodSpec(**m) for m in METHODS if m["display_name"] != "oracle"]
        ):
            for query in follow_up_queries(method, store, space):
                member: Float64Array = query.membership.astype(np.float64)
                for name, teacher in zip(names, teachers, strict=True):
                    split = replace(query.split, seed=seed)
                    embeddings = teacher["embeddings"][indices]
                    values = subclass_conditionals(embeddings, teacher["head"], member, split, name)
                    file = store.folder / name / f"{query.name}.npy"
                    np.save(file, values.astype(np.float32))
            predictions = trainer.distill(method, store, space)
            results[method.key] = float((predictions.argmax(axis=1) == y_true).mean())
    return results


def main() -> None:
    options = options_parser(__doc__.splitlines()[0]).parse_args()
    torch.set_num_threads(1)
    folder = write_vectors("sst2", options.data, options.encoder, options.vectors)
    train, test = (dict(np.load(folder / f"{split}.npz")) for split in ("train", "test"))
    order = np.random.default_rng(0).permutation(len(train["y"]))
    train = {name: values[order] for name, values in train.items()}
    files = [options.vectors / f"fine-tuned-{index}.npz" for index in range(TEACHERS)]
    for index, file in enumerate(files):
        if not file.is_file():
            save_teacher_outputs(index, options.encoder, train, file)
    teachers = [dict(np.load(file)) for file in files]
    pool_labels = train["y"][:POOL] == LABELS[1]
    for teacher in teachers:
        print("accuracy of a teacher", ((teacher["probs"][:, 1] > 0.5) == pool_labels).mean())
    vectors = train["x"][:POOL].astype(np.float64), test["x"].astype(np.float64)
    y_true = (test["y"] == LABELS[1]).astype(np.int64)
    results = [student_accuracies(seed, teachers, vectors, y_true) for seed in range(SEEDS)]
    save_results(options.json, "sst2, fine-tuned", results)


if __name__ == "__main__":
    main()
