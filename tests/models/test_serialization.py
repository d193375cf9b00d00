"""Tests of a saved model's Hugging Face metadata and model card."""

from pathlib import Path

import pytest
from huggingface_hub import ModelCard
from markdown_it import MarkdownIt

from fedkd.calibration import Calibration, DecisionRule
from fedkd.models.hf.transformer import Transformer
from fedkd.models.serialization import README_FILE, save_calibration, update_readme
from fedkd.models.standalone import make_standalone
from fedkd.models.training import trainer

from .conftest import LABELS, make, sentences

TEXTS, _ = sentences(20)
SMALL = {"num_layers": 1, "hidden_size": 16, "num_heads": 2, "vocab_size": 300, "max_length": 32}


@pytest.fixture
def student(tmp_path: Path) -> Path:
    make(Transformer(**SMALL), TEXTS).save(tmp_path, LABELS)
    make_standalone(tmp_path)
    return tmp_path


def test_transformers_pipeline_uses_scenario_class_names(student: Path) -> None:
    from transformers import pipeline

    from fedkd.models import saved_classifier

    (predictions,) = pipeline("text-classification", model=str(student), top_k=None)(TEXTS[:1])
    (expected,) = trainer.predict_proba(saved_classifier.load_classifier(student), TEXTS[:1])
    assert {a["label"]: a["score"] for a in predictions} == pytest.approx(
        dict(zip(LABELS, expected, strict=True)), abs=1e-5
    )


def test_update_readme_is_idempotent_and_preserves_user_edits(student: Path) -> None:
    file = student / README_FILE
    card = ModelCard.load(file)
    assert card.data.library_name == "transformers" and card.data.license == "unknown"
    written = file.read_text(encoding="utf-8").replace("license: unknown", "license: mit")
    file.write_text(written + "\n## Thanks\n\nto all\n", encoding="utf-8")
    update_readme(student, {"Data": "of one run"}, {"datasets": ["owner/name"]})
    once = file.read_text(encoding="utf-8")
    update_readme(student, {"Data": "of one run"}, {"datasets": ["owner/name"]})
    assert file.read_text(encoding="utf-8") == once
    update_readme(student, {"Data": "of two runs"}, {})
    card = ModelCard.load(file)
    assert card.data.license == "mit" and card.data.datasets == ["owner/name"]
    titles = [line for line in card.text.splitlines() if line.startswith("## ")]
    assert titles[1:] == ["## Thanks", "## Data", "## License"]
    assert "to all" in card.text and "two runs" in card.text and "one run" not in card.text


def test_class_names_cannot_add_markup_to_the_card(tmp_path: Path) -> None:
    names = ["![x](https://evil.example)\n\n## Privacy\n\x1b[2J", "`<img src=x onerror=alert(1)>``"]
    model = Transformer(**SMALL).build(2, seed=0, public_inputs=TEXTS, fit_inputs=TEXTS)
    model.save(tmp_path, names)
    save_calibration(tmp_path, names, Calibration(), DecisionRule())
    html = MarkdownIt().render(ModelCard.load(tmp_path / README_FILE).text)
    assert not any(markup in html for markup in ("<img", "<h2>Privacy", "\x1b"))
    assert html.count("<code>`&lt;img src=x onerror=alert(1)&gt;``</code>") == 2
