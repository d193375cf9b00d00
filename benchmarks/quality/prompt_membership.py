"""Measure membership inference against the few-shot examples in a language model's prompt.

    python -m benchmarks.quality.prompt_membership benchmarks/results/prompt_membership.json

SmolLM2-135M-Instruct is prompted with four private SST-2 examples per class, as with
``model = "prompt"``. Each trial samples the examples from a fixed pool and queries the model on the
entire pool. Examples in the prompt are members; the rest are non-members.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
import pyarrow as pa
import pyarrow.csv as pc

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import write_json
from fedkd.app.audit.attacks.membership import confidence_scores, lira_scores
from fedkd.app.audit.attacks.scoring import evaluate_attack
from fedkd.data.catalog.download import fetch_dataset
from fedkd.models.determinism import single_thread
from fedkd.models.teachers.base import TeacherContext, query_teacher, sample_few_shot
from fedkd.models.teachers.prompt import CausalLMTeacher
from tests.hub import SMOLLM2
from tests.system.pretrained_teachers import LABELS

POOL, NUM_TRIALS, SHOTS_PER_CLASS = 60, 12, 4


def read_phrases(num_samples: int) -> tuple[list[str], list[int]]:
    """Return a fixed random sample of SST-2 phrases and their binary labels."""
    file = fetch_dataset("sst2") / "train.csv"
    types = pc.ConvertOptions(column_types={"label": pa.int64()})
    table = pc.read_csv(file, convert_options=types)
    table = table.take(np.random.default_rng(0).permutation(len(table))[:num_samples])
    return table["text"].to_pylist(), table["label"].to_pylist()


def main() -> None:
    """Query the model in each trial, run the attacks and save the results."""
    texts, values = read_phrases(POOL)
    label = np.array(values, np.int64)
    teacher = CausalLMTeacher(
        name=SMOLLM2,
        shots_per_class=SHOTS_PER_CLASS,
        instruction="",
        template="Review: {text}\nSentiment:",
        verbalizer={"neg": "negative", "pos": "positive"},
    )
    predictions, is_member = (
        np.zeros((NUM_TRIALS, POOL, len(LABELS))),
        np.zeros((NUM_TRIALS, POOL), bool),
    )
    for trial in range(NUM_TRIALS):
        indices = sample_few_shot(SHOTS_PER_CLASS, label, len(LABELS), trial)
        context = TeacherContext(LABELS, tuple((texts[index], values[index]) for index in indices))
        with single_thread():
            predictions[trial] = query_teacher(teacher, texts, context)[0]
        is_member[trial, indices] = True
        metrics = {"trials": trial + 1, "pool": POOL, "examples": SHOTS_PER_CLASS * len(LABELS)}
        correct = predictions[: trial + 1].argmax(axis=2) == label
        metrics |= {"accuracy": {"members": correct[is_member[: trial + 1]].mean()}}
        metrics["accuracy"]["nonmembers"] = correct[~is_member[: trial + 1]].mean()
        if trial:
            metrics["attacks"] = attack(predictions[: trial + 1], is_member[: trial + 1], label)
        write_json(Path(sys.argv[1]), metrics)


def attack(
    predictions: Float64Array, is_member: Int64Array, label: Int64Array
) -> dict[str, dict[str, object]]:
    """Evaluate each membership inference attack, pooled over trials.

    Args:
        predictions: Class probabilities, shape (num_trials, pool_size, num_classes).
        is_member: Boolean mask of the examples in each prompt, shape (num_trials, pool_size).
        label: True labels, shape (pool_size,).
    """
    trials = range(len(predictions))
    hard = np.eye(predictions.shape[2])[predictions.argmax(axis=2)]
    scores = {
        "confidence": [confidence_scores(predictions[trial], label) for trial in trials],
        # Other trials act as shadow models: the same public model with different examples.
        "lira": [
            lira_scores(predictions[trial], np.delete(predictions, trial, axis=0), label)
            for trial in trials
        ],
        "label-only": [confidence_scores(hard[trial], label) for trial in trials],
    }
    return {
        name: evaluate_attack(
            np.array(results)[is_member], np.array(results)[~is_member], delta=1e-5, seed=0
        ).to_dict()
        for name, results in scores.items()
    }


if __name__ == "__main__":
    main()
