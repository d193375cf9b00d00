"""LELP beside tuned distillation where teachers are whole transformers, fine-tuned on sst2.

    python -m benchmarks.lelp_fine_tuned --data FOLDER --encoder MODEL \\
        --json benchmarks/results/lelp_gain.json

Two teachers are trained once, on 1,500 rows each, and answer for 1,500 others; their answers are
kept in ``--vectors``. Each of five seeds draws 500 of these as its transfer set. Students are heads
on the same encoder as it was before. Options are those of :mod:`benchmarks.lelp_gain`.
"""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from benchmarks.lelp_gain import METHODS, STUDENT, keep_results, options_parser, write_vectors
from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.methods import parse_methods
from fedkd.models import parse_model
from fedkd.models.hf.transformer import Transformer
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import LabelsConfig, MethodSpec, ModelSpec
from fedkd.subclass.assignment import subclass_conditionals
from fedkd.training.embeddings import embed, head_weights
from fedkd.training.trainer import fit, hard_label_loss, predict_proba
from fedkd.transport.ground_cost import build_label_space
from server.classification.distill import StudentTrainer

TEACHERS, ROWS, POOL, TRANSFER, SEEDS = 2, 1500, 1500, 500, 5
LABELS = ("negative", "positive")


def teacher_answers(number: int, encoder: str, train: dict[str, AnyArray], file: Path) -> None:
    """Fine-tune a teacher, and write its probabilities, embeddings and head weights on the pool."""
    model = Transformer(name=encoder, epochs=2, batch_size=16, learning_rate=1e-4, max_length=32)
    own = slice(POOL + number * ROWS, POOL + (number + 1) * ROWS)
    texts, label = train["text"][own].tolist(), (train["y"][own] == LABELS[1]).astype(np.int64)
    teacher = model.build(len(LABELS), seed=number, public_texts=[], fit_texts=texts)
    fit(teacher, texts, hard_label_loss(label), model, seed=number)
    pool = teacher.featurize(train["text"][:POOL].tolist())
    answers = {"probs": predict_proba(teacher, pool), "embeddings": embed(teacher, pool)}
    np.savez(file, head=head_weights(teacher), **answers)


def student_accuracies(
    seed: int,
    teachers: list[dict[str, AnyArray]],
    vectors: tuple[AnyArray, AnyArray],
    truth: AnyArray,
) -> dict[str, float]:
    """Return the accuracy of each method's student, and of both teachers together on its rows.

    Args:
        seed: draws the transfer set and the students' first weights.
        teachers: the answers of each on the pool.
        vectors: what students read of the pool and of the test set, (rows, D).
        truth: labels of the test set, (rows,).
    """
    chosen = np.random.default_rng(seed).permutation(POOL)[:TRANSFER]
    names = tuple(f"client-{number}" for number in range(len(teachers)))
    public = vectors[0][chosen], vectors[1]
    transfer, test = ([" ".join(map(repr, row)) for row in rows.tolist()] for rows in public)
    space = build_label_space(LabelsConfig(), LABELS)
    found = {}
    with tempfile.TemporaryDirectory() as folder:
        intake = TeacherPredictions(Path(folder), names, TRANSFER, len(LABELS), np.ones(len(names)))
        for name, teacher in zip(names, teachers, strict=True):
            (intake.folder / name).mkdir()
            np.save(intake.folder / name / "probs.npy", teacher["probs"][chosen].astype(np.float32))
        student = parse_model(ModelSpec(**STUDENT), "student")
        trainer = StudentTrainer(RunDirectory(Path(folder)), student, LABELS, seed, transfer, test)
        for method in parse_methods(
            [MethodSpec(**m) for m in METHODS if m["display_name"] != "oracle"]
        ):
            for question in method.follow_up_queries(intake, space):
                member: Float64Array = question.membership.astype(np.float64)
                for name, teacher in zip(names, teachers, strict=True):
                    split = replace(question.split, seed=seed)
                    rows = teacher["embeddings"][chosen]
                    values = subclass_conditionals(rows, teacher["head"], member, split, name)
                    file = intake.folder / name / f"{question.name}.npy"
                    np.save(file, values.astype(np.float32))
            answers = trainer.distill(method, intake, space)
            found[method.key] = float((answers.argmax(axis=1) == truth).mean())
    return found


def main() -> None:
    options = options_parser(__doc__.splitlines()[0]).parse_args()
    torch.set_num_threads(1)
    folder = write_vectors("sst2", options.data, options.encoder, options.vectors)
    train, test = (dict(np.load(folder / f"{split}.npz")) for split in ("train", "test"))
    order = np.random.default_rng(0).permutation(len(train["y"]))
    train = {name: values[order] for name, values in train.items()}
    files = [options.vectors / f"fine-tuned-{number}.npz" for number in range(TEACHERS)]
    for number, file in enumerate(files):
        if not file.is_file():
            teacher_answers(number, options.encoder, train, file)
    teachers = [dict(np.load(file)) for file in files]
    known = train["y"][:POOL] == LABELS[1]
    for teacher in teachers:
        print("accuracy of a teacher", ((teacher["probs"][:, 1] > 0.5) == known).mean())
    vectors = train["x"][:POOL].astype(np.float64), test["x"].astype(np.float64)
    truth = (test["y"] == LABELS[1]).astype(np.int64)
    results = [student_accuracies(seed, teachers, vectors, truth) for seed in range(SEEDS)]
    keep_results(options.json, "sst2, fine-tuned", results)


if __name__ == "__main__":
    main()
