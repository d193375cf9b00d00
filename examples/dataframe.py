"""Simulate a federation from pandas DataFrames: one per client, plus unlabeled public texts."""

import random

import pandas as pd

import fedkd

WORDS = {"positive": ["great", "lovely", "superb"], "negative": ["awful", "poor", "broken"]}
rng = random.Random(0)


def reviews(product: str, count: int) -> pd.DataFrame:
    """Generate labeled reviews. Replace this with ``pd.read_csv``."""
    labels = rng.choices(list(WORDS), k=count)
    texts = [f"order {i}: a {rng.choice(WORDS[y])} {product}" for i, y in enumerate(labels)]
    return pd.DataFrame({"review": texts, "sentiment": labels})


scenario = {
    "name": "reviews",
    "data": {
        "source": {"books": reviews("book", 100), "phones": reviews("phone", 100)},
        "transfer": reviews("lamp", 100)[["review"]],
        "text_column": "review",
        "label_column": "sentiment",
    },
    "method": ["knot", "kd"],
}
print(fedkd.plan(scenario))  # what each client will send

result = fedkd.run(scenario, {"student.epochs": 20})
print(result.metrics[["accuracy", "macro_f1"]])

new = reviews("chair", 5)
new["predicted"] = result.student.predict(new)
print(new)
