"""A deployment of four hospitals without public data."""

import json

from tests.app.deploy.federation import init_deployment, set_policy
from tests.app.deploy.reviews import configure
from tests.patients import PATIENT_SCHEMA, patients

NAMES = ("a", "b", "c", "d")
CONSENT = "allow = ['defaults', 'exact_statistics', 'student_evaluation']\n"
SCENARIO = """
name = "hospitals"
clients.count = 4
teacher.max_steps = 20
student.epochs = 15
method = [{ name = "cross-entropy" }]
[data]
schema = "schema.json"
input_type = "table"
label_column = "outcome"
transfer.max_samples = 400
"""


def deploy(root, policy=CONSENT, size=200, names=NAMES):
    file = root / "hospitals.toml"
    file.write_text(SCENARIO.replace("count = 4", f"count = {len(names)}"))
    root = root / "deployment"
    init_deployment(root, names, "localhost", 8443, file)
    (root / "server/schema.json").write_text(json.dumps(PATIENT_SCHEMA))
    data = {"path": "train.csv", "test": "test.csv", "input_type": "table", "num_samples": size}
    data |= {"label_column": "outcome", "class_names": ["ill", "well"]}
    for index, name in enumerate(names):
        client = root / "clients" / name
        patients(size, index).to_csv(client / "train.csv", index=False)
        patients(50, 10 + index).to_csv(client / "test.csv", index=False)
        configure(client, data=data)
        set_policy(client, policy)
    return root
