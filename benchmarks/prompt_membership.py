"""Do a language model's answers give away the private examples in its prompt?

    FEDKD_DATA=… python -m benchmarks.prompt_membership benchmarks/results/prompt_membership.json

SmolLM2-135M-Instruct reads four private phrases of sst2 for each label before every text, as
``model = "prompt"`` has it. Each draw shows others of one pool, and the model is asked about the
whole pool: the phrases in the prompt are members, the others are not.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np

from benchmarks.pretrained_teachers import read_phrases
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import write_json
from fedkd.audit.attacks.membership import confidence_scores, lira_scores
from fedkd.audit.attacks.scoring import evaluate_attack
from fedkd.models.determinism import single_thread
from fedkd.teachers.base import TeacherContext, query_teacher, sample_few_shot
from fedkd.teachers.prompt import CausalLMTeacher
from tests.hub import SMOLLM2
from tests.system.pretrained_teachers import LABELS

POOL, DRAWS, SHOWN = 60, 12, 4


def main() -> None:
    """Ask under each draw, attack the answers, and write what came out."""
    texts, values = read_phrases(POOL)
    label = np.array(values, np.int64)
    teacher = CausalLMTeacher(
        name=SMOLLM2,
        shots_per_class=SHOWN,
        instruction="",
        template="Review: {text}\nSentiment:",
        verbalizer={"neg": "negative", "pos": "positive"},
    )
    answers, shown = np.zeros((DRAWS, POOL, len(LABELS))), np.zeros((DRAWS, POOL), bool)
    for draw in range(DRAWS):
        rows = sample_few_shot(SHOWN, label, len(LABELS), draw)
        home = TeacherContext(LABELS, tuple((texts[row], values[row]) for row in rows))
        with single_thread():
            answers[draw] = query_teacher(teacher, texts, home)[0]
        shown[draw, rows] = True
        figures = {"draws": draw + 1, "pool": POOL, "examples": SHOWN * len(LABELS)}
        right = answers[: draw + 1].argmax(axis=2) == label
        figures |= {"accuracy": {"shown": right[shown[: draw + 1]].mean()}}
        figures["accuracy"]["others"] = right[~shown[: draw + 1]].mean()
        if draw:
            figures["attacks"] = attack(answers[: draw + 1], shown[: draw + 1], label)
        write_json(Path(sys.argv[1]), figures)


def attack(
    answers: Float64Array, shown: Int64Array, label: Int64Array
) -> dict[str, dict[str, object]]:
    """Return how well each attack tells the phrases in the prompt, over all draws.

    Args:
        answers: label probabilities, (draws, pool, labels).
        shown: which phrases stood in each draw's prompt, (draws, pool) bool.
        label: of the pool.
    """
    draws = range(len(answers))
    hard = np.eye(answers.shape[2])[answers.argmax(axis=2)]
    scores = {
        "confidence": [confidence_scores(answers[draw], label) for draw in draws],
        # The attacker has the same public model and shows it phrases of its own.
        "same model": [
            lira_scores(answers[draw], np.delete(answers, draw, axis=0), label) for draw in draws
        ],
        "likeliest label alone": [confidence_scores(hard[draw], label) for draw in draws],
    }
    return {
        name: evaluate_attack(
            np.array(found)[shown], np.array(found)[~shown], delta=1e-5, seed=0
        ).to_dict()
        for name, found in scores.items()
    }


if __name__ == "__main__":
    main()
