"""Run the Python blocks of ``docs/own-code.md``."""

import re
from dataclasses import replace
from itertools import product
from pathlib import Path

import pandas as pd
import pytest

import fedkd
from fedkd.federation.privacy.ledger import read_ledger
from tests.flower.apps import PolledGrid

PAGE = (Path(__file__).parents[2] / "docs/own-code.md").read_text("utf-8")
LIBRARY_BLOCKS, FLOWER_BLOCKS = (
    re.findall(r"^```python\n(.*?)^```", part, re.S | re.M)
    for part in PAGE.split("\n## In a Flower app\n")
)

pytestmark = pytest.mark.slow


def test_distillation_and_training_loop_print_documented_output(capsys):
    code = "\n".join(LIBRARY_BLOCKS)
    exec(code, {})
    expected = re.findall(r"^print\(.*\)  # (.*)$", code, re.M)
    assert expected and capsys.readouterr().out.splitlines() == expected


@pytest.mark.usefixtures("blank_charts")
def test_flower_apps_train_a_student_in_rounds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))  # The nodes' folders are below it.
    labels = {"dull": "bad", "rude": "bad", "kind": "good", "warm": "good"}
    rows = pd.DataFrame(
        {"text": f"visit {index} was {word}", "label": labels[word]}
        for index, word in product(range(50), labels)
    )
    scenario_code, server_code, client_code = FLOWER_BLOCKS
    server = {"texts": rows[:100][["text"]]}
    client = server | {"rows": rows[100:]}
    exec(scenario_code + server_code, server)
    exec(scenario_code + client_code, client)

    def named_node(message, context):
        name = f"site-{context.node_config['partition-id']}"
        return client["app"](message, replace(context, node_config={"name": name}))

    server["app"](PolledGrid(named_node, 5, {}), context=None)
    student = fedkd.load_student("runs/work/runs/reviews")
    assert list(student.predict(list(labels))) == list(labels.values())
    ledger = read_ledger(tmp_path / "fedkd/site-0/state/ledger.jsonl")
    assert any(entry.get("request", "").startswith("anchored_teacher") for entry in ledger)
