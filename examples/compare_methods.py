"""Compare KNOT and LELP with their controls over three seeds, on one CSV file per site.

    python compare_methods.py north.csv south.csv west.csv --public public.csv --label stars

The public file needs no labels. ``--backend ray`` runs the clients on Ray. KNOT differs from its
control only if the classes are ordered, as ratings are.
"""

import argparse

import fedkd

METHODS = [
    # KNOT weights a teacher by how far its prediction is from its prediction on random inputs.
    {"name": "knot", "objective": "sum", "weights": "bias"},
    {"name": "knot", "objective": "sum", "weights": "uniform"},  # without those weights
    {"name": "cross-entropy", "weights": "bias"},  # without optimal transport
    {"name": "lelp", "splitter": "pca"},
    {"name": "lelp", "splitter": "random"},  # subclasses without information
    {"name": "kd"},  # no subclasses
]

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("sites", nargs="+")
parser.add_argument("--public", required=True)
parser.add_argument("--label")
parser.add_argument("--backend", choices=["inline", "ray"], default="inline")
args = parser.parse_args()

result = fedkd.fit(
    args.sites,
    label=args.label,
    public=args.public,
    share="embeddings",
    algorithm="one-shot",  # As in both papers, the teachers predict once.
    method=METHODS,
    overrides={
        "seeds": [0, 1, 2],
        "metrics": ["accuracy", "macro_f1", "w1"],
        "run.backend": args.backend,
    },
)
print(result)
