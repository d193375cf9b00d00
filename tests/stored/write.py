"""Write the stored data of the installed release: ``python -m tests.stored.write [PART...]``.

Each part is an archive in ``tests/stored/VERSION``, beside a JSON file with what this release
computes from it. Never write a released version's files again: they stand for what users have.
"""

import json
import os
import pickle
import shutil
import sys
import tarfile
from contextlib import chdir
from functools import partial
from pathlib import Path

import huggingface_hub.constants
import numpy as np
import pandas as pd
import pytest
import sklearn.ensemble
from safetensors.numpy import save_file
from sentence_transformers import SentenceTransformer
from sentence_transformers.sentence_transformer import modules
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.naive_bayes import MultinomialNB
from sklearn.pipeline import make_pipeline
from sklearn.tree import DecisionTreeClassifier

import fedkd
from fedkd.app.deploy import scheduler
from fedkd.app.deploy.students.personalize import save_client_model
from tests.app.deploy import hospitals, outages
from tests.app.deploy.fetching import download
from tests.app.deploy.jobs import approve, submit
from tests.models.tiny_backbone import save_checkpoint
from tests.patients import PATIENT_SCHEMA, patients, stays
from tests.stored import archives
from tests.stored.archives import command
from tests.tiny_bert import write_tiny_bert

# Runs record absolute paths. This one says nothing about the machine, and is gone afterward.
SCRATCH = Path("/tmp/fedkd-stored")
WORDS = {
    "sport": "goal match team coach score ball league win",
    "fruit": "apple pear plum kiwi ripe sweet juice peel",
    "music": "song piano drum choir tune band opera violin",
}
ENCODER = f"stored/encoder-{fedkd.__version__}"
BACKBONE = f"stored/backbone-{fedkd.__version__}"
BOW = {"model": "bow", "num_features": 128}
MLP = {"model": "mlp", "hidden_sizes": [8], "max_steps": 30}
FROZEN = {"model": "encoder", "name": ENCODER}
QUICK = {"run.baselines": False, "data.transfer.max_samples": 100}
ONE_ROUND = {"rounds": 1}
# To stay small, the archives keep only these students, runs and deployments: those whose files
# differ from the previous release's, and those that tests ask for by name.
KEPT = {
    *("students/child", "students/exported", "students/encoder", "students/encoder-pairs-copy"),
    *("students/backbone", "students/topics-encoder", "students/topics", "students/transformer"),
    *("students/mlp", "students/forest", "students/binned", "students/personalized-intercept"),
    *("students/words", "students/topic-network", "students/abstain", "students/personalized-new"),
    *("runs/wards", "runs/dp", "runs/child", "runs/nested", "deployments/dp"),
}


def reviews(size, seed=0):
    rng = np.random.default_rng(seed)
    labels = rng.choice(list(WORDS), size)
    common = " ".join(WORDS.values()).split()
    texts = [" ".join([*rng.choice(WORDS[y].split(), 4), *rng.choice(common, 2)]) for y in labels]
    return pd.DataFrame({"review": texts, "label": labels})


def exported(size, seed=0):
    """Return patients with results at a limit, codes for missing values, and sets of diagnoses."""
    rng = np.random.default_rng(seed)
    rows = patients(size, seed)
    rows["glucose"] = rows.glucose.mask(rng.random(size) < 0.2, -999)
    rows["crp"] = [str(value) if value >= 3 else "<3" for value in rng.integers(0, 30, size)]
    codes = ["I10", "E11.9", "J45.0", "N18.3", "K21.9", "F32.1", "M54.5"]
    rows["diagnoses"] = [
        ";".join(rng.choice(codes, rng.integers(1, 5), False)) for _ in range(size)
    ]
    return rows


def with_new_class(size, seed):
    rows = patients(size, seed)
    return rows.assign(outcome=rows.outcome.mask(rows.glucose > 110, "diabetic"))


def samples(size, seed=0):
    """Return inputs of each kind."""
    rng = np.random.default_rng(seed)
    texts = reviews(size, seed).review.tolist()
    return {
        "table": patients(size, seed).drop(columns="outcome"),
        "exported": exported(size, seed).drop(columns="outcome"),
        "reviews": pd.DataFrame({"review": texts}),
        "texts": texts,
        "pairs": list(zip(texts, texts[::-1], strict=True)),
        "images": (
            rng.integers(0, 4, (size, 8, 8, 3)) * rng.integers(1, 80, (size, 1, 1, 3))
        ).astype(np.uint8),
        "vectors": rng.normal(size=(size, 3)).round(2),
        "signals": rng.normal(size=(size, 2, 16)).round(1).astype(np.float32),
    }


def write_inputs():
    def plain(values):
        if isinstance(values, pd.DataFrame):
            return values.to_dict("list")
        return np.asarray(values).tolist()

    inputs = {kind: plain(values) for kind, values in samples(12, seed=9).items()}
    inputs["texts"][0] = f"<p class='piano drum'>{inputs['texts'][0]}</p><br>"
    Path("inputs.json").write_text(json.dumps(inputs))


def record(folder, kind):
    """Return what the model in a directory predicts."""
    inputs = archives.read_inputs(Path(), kind)
    return {"inputs": kind, **archives.outputs(fedkd.load_student(folder), inputs)}


def write_static_encoder(folder):
    """Write a Model2Vec checkpoint with the tokenizer of the other encoder."""
    folder.mkdir()
    shutil.copy("local/encoder/tokenizer.json", folder)
    size = json.loads(Path("local/encoder/config.json").read_text())["vocab_size"]
    vectors = np.random.default_rng(0).normal(size=(size, 8)).astype(np.float32)
    save_file({"embeddings": vectors}, folder / "model.safetensors")
    (folder / "config.json").write_text('{"model_type": "model2vec", "normalize": true}')


def write_sentence_encoder(folder, pooling):
    """Write a sentence-transformers model with a default prompt, on the other encoder's network."""
    network = modules.Transformer("local/encoder")
    model = SentenceTransformer(
        modules=[network, modules.Pooling(32, pooling)],
        prompts={"query": "apple: "},
        default_prompt_name="query",
        device="cpu",
    )
    model.save(folder, create_model_card=False)


def write_checkpoints():
    """Write local checkpoints, and a Hub cache with the two that models only name."""
    write_tiny_bert(Path("local/encoder"), reviews(60).review.tolist(), initializer_range=0.2)
    save_checkpoint(Path("local/backbone"))
    write_static_encoder(Path("local/static"))
    for pooling in ("mean", "max"):
        write_sentence_encoder(f"local/{pooling}", pooling)
    for name, source in {ENCODER: "local/encoder", BACKBONE: "local/backbone"}.items():
        repository = Path("hub", f"models--{name.replace('/', '--')}")
        shutil.copytree(source, repository / "snapshots" / ("a" * 40))
        (repository / "refs").mkdir()
        (repository / "refs/main").write_text("a" * 40)
    huggingface_hub.constants.HF_HUB_CACHE = str(Path("hub").absolute())


def distilled(kind, student=None, classes=("well", "ill"), **options):
    """Return a student of a made-up teacher, and the kind of its inputs."""
    inputs = samples(80)[kind]
    signal = np.random.default_rng(0).normal(size=(80, len(classes)))
    if kind == "table":
        signal[:, 1] += 3 * (patients(80).outcome == "ill") - 1.5
    elif kind in ("texts", "pairs"):
        signal[:, 1] += 3 * (reviews(80).label == "fruit") - 1.5
    probs = np.exp(signal) / np.exp(signal).sum(axis=1, keepdims=True)
    return fedkd.distill([probs], inputs, student, class_names=classes, **options), kind


def table_students():
    few = {"n_estimators": 2, "max_depth": 2}
    estimators = {
        "logistic-regression": LogisticRegression(),
        "tree": DecisionTreeClassifier(max_depth=3),
        "forest": sklearn.ensemble.RandomForestClassifier(**few),
        "extra-trees": sklearn.ensemble.ExtraTreesClassifier(**few),
        "boosting": sklearn.ensemble.GradientBoostingClassifier(**few),
        "histogram-boosting": sklearn.ensemble.HistGradientBoostingClassifier(max_iter=3),
    }
    for name, estimator in estimators.items():
        yield name, *distilled("table", estimator)
    yield "linear", *distilled("table", MLP | {"hidden_sizes": []}, classes=(3, 1, 2))
    yield "vectors", *distilled("vectors", MLP, classes=(True, False))
    student, _ = distilled("table", MLP)
    yield "mlp", student, "table"
    yield "threshold", student.with_rule(threshold=0.6), "table"
    yield "min-cost", student.with_rule("min-cost", cost=[[0, 3], [2, 0]]), "table"
    yield "abstain", student.with_rule("abstain", threshold=0.6), "table"
    site = patients(150, 5)
    wider, _ = distilled("table", MLP, classes=("well", "ill", "diabetic"))
    yield "personalized-new", fedkd.personalize(wider, site, site.outcome), "table"
    for name, teacher in {"personalized-intercept": None, "personalized-blend": MLP}.items():
        yield name, fedkd.personalize(student, site, site.outcome, teacher), "table"
    site.to_csv("validation.csv", index=False)
    student.save("uncalibrated")
    command("calibrate", "uncalibrated", "validation.csv", "students/calibrated", "--label=outcome")
    yield "calibrated", None, "table"

    sites = [patients(120, seed) for seed in range(2)]
    own = archives.stored_network
    result = fedkd.fit(sites, student=own, teachers=own, algorithm=ONE_ROUND, overrides=QUICK)
    yield "module", result.student, "table"
    yield "client-module", next(iter(result.client_models.values())), "table"
    sites = [patients(60, seed) for seed in range(2)]
    for site in sites:  # The student misses this boundary, so a blend needs the site's own model.
        site["outcome"] = np.where((site.age - 55) * (site.glucose - 100) > 0, "ill", "well")
    teachers = {"model": "sklearn", "estimator": "stored_pipeline"}
    result = fedkd.fit(sites, student=MLP, teachers=teachers, overrides=QUICK)
    yield "client-trees", next(iter(result.client_models.values())), "table"
    blend = fedkd.personalize(result.student, sites[0], sites[0].outcome, teachers)
    yield "personalized-pipeline", blend, "table"
    sites = [stays(120, seed) for seed in range(2)]
    options = {"student": MLP, "teachers": MLP, "algorithm": ONE_ROUND, "overrides": QUICK}
    yield "binned", fedkd.fit(sites, "target", bins=3, **options).student, "table"
    sites = [exported(120, seed) for seed in range(2)]
    yield "exported", fedkd.fit(sites, "outcome", **options).student, "exported"
    parent = fedkd.fit([patients(120, seed) for seed in range(2)], "outcome", **options)
    sites = [with_new_class(120, seed) for seed in range(2, 4)]
    yield "child", fedkd.fit(sites, "outcome", parent=parent, **options).student, "table"


def text_students():
    tiny = {"model": "transformer", "max_steps": 3}
    scratch = tiny | {"num_layers": 1, "hidden_size": 8, "vocab_size": 300, "max_length": 32}
    scratch |= {"max_steps": 60, "learning_rate": 0.02}
    yield "words", *distilled("texts", BOW)
    yield "words-hidden", *distilled("texts", BOW | {"hidden_size": 4})
    yield "words-pairs", *distilled("pairs", BOW | {"hidden_size": 4, "max_steps": 60})
    yield "words-pairs-linear", *distilled("pairs", BOW | {"solver": "sgd", "max_steps": 60})
    lelp = {"method": "lelp", "splitter": "pca", "num_subclasses": 2}
    lelp["embeddings"] = [np.random.default_rng(0).normal(size=(80, 6))]
    lelp["head_weights"] = [np.eye(2, 6)]
    yield (
        "lelp",
        *distilled("texts", BOW | {"hidden_size": 4}, **lelp),
    )
    yield "encoder", *distilled("texts", FROZEN)
    yield "encoder-static", *distilled("texts", FROZEN | {"name": "local/static", "hidden_size": 4})
    yield "encoder-pairs", *distilled("pairs", FROZEN)
    yield "encoder-pairs-copy", *distilled("pairs", FROZEN | {"name": "local/encoder"})
    yield "transformer", *distilled("texts", scratch)
    yield "transformer-pairs", *distilled("pairs", scratch)
    yield "transformer-lelp", *distilled("texts", scratch, **lelp)
    yield "encoder-prompt", *distilled("texts", FROZEN | {"name": "local/mean"})
    for pooling in ("mean", "max"):  # Only the first has the form of a stock classifier.
        yield f"transformer-{pooling}", *distilled("texts", tiny | {"name": f"local/{pooling}"})
    yield "transformer-lora", *distilled("texts", tiny | {"name": ENCODER, "lora_rank": 2})

    sites = [reviews(90, seed) for seed in range(2)]
    options = {"algorithm": ONE_ROUND, "overrides": QUICK}
    result = fedkd.fit(sites, student=BOW | {"encoder": ENCODER}, teachers=BOW, **options)
    yield "words-with-encoder", result.student, "reviews"
    result = fedkd.fit(sites, student=FROZEN, teachers=FROZEN, **options)
    yield "client-encoder", next(iter(result.client_models.values())), "reviews"


def array_students():
    backbone = {"model": "backbone", "name": BACKBONE, "max_steps": 10}
    yield "cnn", *distilled("images", {"model": "cnn", "channels": [4], "hidden_size": 4})
    yield "backbone", *distilled("images", backbone)
    yield "backbone-copy", *distilled("images", backbone | {"name": "local/backbone"})
    yield "backbone-fine-tuned", *distilled("images", backbone | {"fine_tune": True})
    signals = [samples(80, seed)["signals"] for seed in range(3)]
    sites = [(x, x[:, 0].mean(axis=1) > 0) for x in signals[:2]]
    own = {"model": archives.stored_signal_network, "max_steps": 10}
    public = {"run.baselines": False, "data.transfer": signals[2]}
    result = fedkd.fit(sites, student=own, teachers=own, algorithm=ONE_ROUND, overrides=public)
    yield "module-signals", result.student, "signals"


def topic_models():
    sites = [reviews(90, seed)[["review"]] for seed in range(2)]
    encoders = {"": None, "-encoder": FROZEN, "-encoder-copy": FROZEN | {"name": "local/encoder"}}
    for suffix, encoder in encoders.items():
        result = fedkd.fit(sites, topics=3, student=encoder, overrides={"run.baselines": False})
        yield f"topics{suffix}", result.student, "reviews"
    network = {"hidden_sizes": [6], "epochs": 2, "num_topics": 3}
    for suffix, encoder in {"": {}, "-encoder": {"encoder": ENCODER}}.items():
        scenario = {
            "data": {
                "source": reviews(300),
                "text_column": "review",
                "transfer": {"from": "train"},
            },
            "clients.count": 2,
            "algorithm": "topic-distillation",
            "topics": {"teacher": network, "student": network, "public_fraction": 0.3, **encoder},
            "run.baselines": False,
        }
        yield f"topic-network{suffix}", fedkd.run(scenario).student, "reviews"


def write_students():
    """Write each kind of saved model, and the Hub cache that some of them need."""
    write_checkpoints()
    models = {}
    for group in (topic_models, array_students, text_students, table_students):
        for name, model, kind in group():
            if (folder := f"students/{name}") not in KEPT:
                continue
            if model is not None:
                model.save(folder)
            models[folder] = record(folder, kind)
    return [*models, "hub"], {"models": models}


SCENARIO = """name = "wards"
seeds = [0]

[data]
source = ["north.csv", "south.csv"]
schema = "schema.json"
input_type = "table"
label_column = "outcome"
transfer.max_samples = 100

[clients]
count = 2
partition.by = "source"

[teacher]
model = "mlp"
hidden_sizes = [8]
max_steps = 20

[student]
model = "mlp"
hidden_sizes = [8]
epochs = 3

[[algorithm]]
rounds = 2
"""


def write_runs():
    """Write a scenario with its data and schema, runs with and without DP, a child and a sweep."""
    for seed, name in enumerate(("north", "south")):
        patients(150, seed).to_csv(f"{name}.csv", index=False)
    Path("schema.json").write_text(json.dumps(PATIENT_SCHEMA, indent=1))
    Path("wards.toml").write_text(SCENARIO)
    small = {"run.baselines": False}
    texts = [reviews(90, seed) for seed in range(2)]
    options = {"student": BOW, "teachers": BOW, "algorithm": ONE_ROUND}
    later = {"north": with_new_class(150, 2), "south": with_new_class(150, 3)}
    update = {"parent": "runs/dp", "epsilon": 2, **archives.UPDATE}
    coarse = [texts[0], texts[1].replace({"label": {"sport": "hobby", "music": "hobby"}})]
    teachers = [
        {"model": make_pipeline(CountVectorizer(), MultinomialNB()).fit(site.review, site.label)}
        for site in coarse
    ]
    teachers[1]["label_map"] = {"hobby": ["sport", "music"]}
    nested = options | {"teachers": teachers, "public": reviews(80, 2).review.tolist()}
    starts = {
        "nested": ("reviews", partial(fedkd.fit, coarse, share="probabilities", **nested), small),
        "wards": ("table", partial(fedkd.run, "wards.toml"), {}),
        "dp": ("table", partial(fedkd.run, "wards.toml"), small | {"privacy.epsilon": 3}),
        "child": ("table", partial(fedkd.fit, later, "outcome", **update), QUICK),
        "texts": ("reviews", partial(fedkd.fit, texts, **options), QUICK),
        "topics": ("reviews", partial(fedkd.fit, texts, topics=3), small),
    }
    models, runs, children, sweeps = {}, {}, {}, {}
    for name, (kind, start, overrides) in starts.items():
        if f"runs/{name}" not in KEPT:
            continue
        result = start(overrides=overrides | {"name": name})
        if result.seeds[0].parent_student.is_dir():
            children[os.path.relpath(result.seeds[0].root)] = archives.lineage(result.seeds[0])
        models[f"runs/{name}"] = record(f"runs/{name}", kind)
        runs[f"runs/{name}"] = {
            "folder": os.path.relpath(result.folder),
            "summary": json.loads((result.folder / "summary.json").read_text()),
            "ledger": command("ledger", f"runs/{name}").splitlines(),
        }
    if "runs/grid" in KEPT:
        sweep = fedkd.sweep("wards.toml", {"student.epochs": [1, 2]}, small | {"name": "grid"})
        trials = sorted(file.parents[1] for file in Path("runs/grid").glob("*/0/result.json"))
        models |= {str(trial): record(trial, "table") for trial in trials}
        sweeps[os.path.relpath(sweep.report.parent)] = list(map(str, trials))
    shutil.rmtree("runs/.cache", ignore_errors=True)
    files = ["runs", "north.csv", "south.csv", "schema.json", "wards.toml"]
    return files, {"models": models, "runs": runs, "children": children, "sweeps": sweeps}


def write_deployments():
    """Write federations with one completed job, and another one that a client has approved."""
    budget = "epsilon = 3\nmax_unmasked_epsilon = 40\n"
    allow = "allow = ['defaults', 'votes', 'student_evaluation']\n"
    jobs = {
        "dp": (budget + allow, "privacy.epsilon=1", "algorithm.rounds=2"),
        "secure-dp": (budget + allow, *outages.JOBS["dp"][1:]),
        "plain": outages.JOBS["plain"],
    }
    models, deployments = {}, {}
    for name, job in jobs.items():
        if f"deployments/{name}" not in KEPT:
            continue
        Path(name).mkdir()
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(outages.JOBS, name, job)
            federation = outages.Federation(Path(name).absolute(), patch, name)
            assert federation.work() == "completed"
        root = federation.root.relative_to(Path.cwd())
        client = root / "clients/a"
        (student,) = download(client, federation.run)
        save_client_model(client, student)
        second = submit(federation.root, *outages.SMALL, *job[1:], "seeds=[1]")
        approve(client.absolute(), second)
        run = federation.run.root.relative_to(Path.cwd())
        for folder in (run, client, client / "model"):
            models[str(folder)] = record(folder, "table")
        machines = [root / "server", *sorted((root / "clients").iterdir())]
        deployments[str(root)] = {
            "run": str(run),
            "completed_job": federation.id,
            "approved_job": second.id,
            "spending": {str(folder): archives.spending(folder) for folder in machines},
        }
    return list(deployments), {"models": models, "deployments": deployments}


def write_deployed_update():
    """Write a federation whose second job continues the first, with a class that was accepted."""
    policy = "epsilon = 5\nmax_unmasked_epsilon = 40\n"
    policy += "allow = ['defaults', 'votes', 'student_evaluation']\n"
    settings = *outages.SMALL, "privacy.epsilon=1", "algorithm.rounds=2"
    Path("update").mkdir()
    root = hospitals.deploy(Path("update").absolute(), policy, size=100, names=("a", "b"))
    jobs, prepare_job = [], scheduler.prepare_job
    for changes in ((), ("labels.keep=['ill', 'unsure', 'well']",)):
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(outages.JOBS, "update", (policy, *settings, *changes))
            parent = jobs[-1] if jobs else None
            patch.setattr(scheduler, "prepare_job", partial(prepare_job, parent=parent))
            federation = outages.Federation(root, patch, "update", deploy=lambda *_: root)
            assert federation.work() == "completed"
            jobs.append(federation.job)
    root, run = (path.relative_to(Path.cwd()) for path in (root, federation.run.root))
    machines = [root / "server", *sorted((root / "clients").iterdir())]
    return str(root), {
        "run": str(run),
        "jobs": [job.id for job in jobs],
        "spending": {str(folder): archives.spending(folder) for folder in machines},
    }


def write_updates():
    """Write a deployed child, and a simulated one that keeps the test samples of absent sites."""
    root, deployment = write_deployed_update()
    options = {"student": MLP, "teachers": MLP, "algorithm": ONE_ROUND}
    sites = [patients(120, seed) for seed in range(2)]
    parent = fedkd.fit(sites, "outcome", **options, overrides=QUICK | {"name": "parent"})
    later = {"east": with_new_class(120, 2), "west": with_new_class(120, 3)}
    overrides = QUICK | {"name": "child"}
    child = fedkd.fit(later, "outcome", parent=parent, **options, overrides=overrides)
    assert child.seeds[0].parent_test.is_file()
    options = {"student": BOW, "teachers": BOW, "share": "probabilities"}
    texts, public = [reviews(90, seed) for seed in range(2)], reviews(80, 2).review.tolist()
    texts[1] = texts[1].query("label != 'music'")
    overrides = {"run.baselines": False, "name": "probabilities"}
    fedkd.fit(texts, public=public, **options, algorithm=ONE_ROUND, overrides=overrides)
    shutil.rmtree("runs/.cache", ignore_errors=True)
    kinds = {deployment["run"]: "table", "runs/child": "table", "runs/probabilities": "reviews"}
    return [root, "runs"], {
        "models": {folder: record(folder, kind) for folder, kind in kinds.items()},
        "deployments": {root: deployment},
        "children": {os.path.relpath(child.seeds[0].root): archives.lineage(child.seeds[0])},
    }


def write_pickles():
    """Pickle the stored students that hold no other library's model, as MLflow would."""
    archives.unpack(fedkd.__version__, "students", Path())
    huggingface_hub.constants.HF_HUB_CACHE = "hub"
    stored = archives.expected(fedkd.__version__, "students")["models"]
    names = "topics topics-encoder topic-network cnn words lelp mlp personalized-blend binned"
    folders = {name: f"students/{name}" for name in (*names.split(), "exported", "child")}
    models = {f"{name}.pickle": folder for name, folder in folders.items() if folder in KEPT}
    for file, folder in models.items():
        Path(file).write_bytes(pickle.dumps(fedkd.load_student(folder)))
    return models, {"models": {file: stored[folder] for file, folder in models.items()}}


PARTS = {
    "students": write_students,
    "runs": write_runs,
    "deployments": write_deployments,
    "updates": write_updates,
    "pickles": write_pickles,
}


def anonymize(entry):
    """Leave out the owner, and the service files that name this machine's interpreter."""
    if Path(entry.name).name in ("fedkd.service", "image"):
        return None
    return entry.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def write_part(part):
    target = archives.HERE.absolute() / fedkd.__version__
    target.mkdir(exist_ok=True)
    folder = SCRATCH / part
    folder.mkdir(parents=True)
    try:
        with chdir(folder):
            write_inputs()
            paths, expected = PARTS[part]()
            with tarfile.open(target / f"{part}.tar.xz", "x:xz", preset=9) as archive:
                for path in ("inputs.json", *paths):
                    archive.add(path, filter=anonymize)
    finally:
        shutil.rmtree(folder)
    (target / f"{part}.json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    huggingface_hub.constants.HF_HUB_OFFLINE = True
    archives.register_own_code()
    for part in sys.argv[1:] or PARTS:
        write_part(part)
