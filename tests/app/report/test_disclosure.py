"""Every output says how many training samples were treated as public."""

import pytest
from huggingface_hub import ModelCard

from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.federation.privacy.description import describe_disclosure
from fedkd.results.seed_result import load_results
from tests.end_to_end.small import small
from tests.patients import patients

NUM_PUBLIC = 37


def scenario(folder, **transfer):
    patients(200).to_csv(folder / "patients.csv", index=False)
    data = {
        "source": str(folder / "patients.csv"),
        "input_type": "table",
        "label_column": "outcome",
        "transfer": {"from": "train", "max_samples": NUM_PUBLIC, "num_augmented": 20, **transfer},
    }
    model = {"model": "mlp", "epochs": 1}
    tables = {"labels": {}, "clients": {"count": 2}, "method": [{"name": "cross-entropy"}]}
    return small(folder / "runs", data=data, teacher=model, student=model, **tables)


@pytest.mark.slow
def test_all_outputs_count_the_training_samples_in_the_transfer_set(tmp_path):
    carved = scenario(tmp_path, **{"from": "train"})
    results = run_scenario(carved)
    card = ModelCard.load(results.seeds[0].root / "student" / "README.md")
    outputs = [make_plan(carved), results, results.report.read_text(), card.text]
    for output in outputs:
        assert describe_disclosure(NUM_PUBLIC) in " ".join(str(output).split())
    assert card.data["disclosed_samples"] == load_results(results.folder)[0].num_disclosed == 37
    assert f"{NUM_PUBLIC} unlabeled public samples" in card.text  # without the augmented ones


def test_a_separate_transfer_set_discloses_nothing(tmp_path):
    patients(100, seed=1).to_csv(tmp_path / "public.csv", index=False)
    plan = make_plan(scenario(tmp_path, source=str(tmp_path / "public.csv")))
    assert (plan.num_transfer, plan.num_disclosed) == (NUM_PUBLIC, 0)
    assert describe_disclosure(NUM_PUBLIC) not in str(plan)
