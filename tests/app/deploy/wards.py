"""A tiny deployment on a table, whose coordinator has unlabeled rows."""

import json

from tests.app.deploy.jobs import submit
from tests.app.deploy.reviews import configure, deploy_reviews

AUTOMATIC = "[approval]\nautomatic = true\n"
AGE = {"name": "age", "type": "integer", "constraints": {"minimum": 0, "maximum": 99}}
WARD = {"name": "ward", "type": "integer", "constraints": {"enum": [1, 2]}}
DATA = {"path": "a.csv", "input_type": "table", "class_names": ["bad", "good"], "num_samples": 50}
ROWS = [f"{20 + i},{1 + i % 2},{'bad' if i < 10 else 'good'}" for i in range(20)]


def deploy(root, policy, *extra_rows):
    client = deploy_reviews(root, policy)
    rows = (f"{age},{1 + age % 2}" for age in range(60))
    (root / "server/public.csv").write_text("\n".join(["age,ward", *rows]))
    (client / "a.csv").write_text("\n".join(["age,ward,label", *ROWS, *extra_rows]))
    configure(client, data=DATA, teacher={"model": "mlp"})
    return client


def offer(client, *fields):
    file = client.parents[1] / "server/schema.json"
    file.write_text(json.dumps({"fields": fields or [AGE, WARD]}))
    models = "teacher.model='mlp'", "student.model='mlp'"
    return submit(client.parents[1], "data.input_type='table'", f"data.schema='{file}'", *models)
