"""Each feature's job with plain libraries on pooled data. Nothing here imports fedkd."""

# ruff: noqa: PLC0415  # A floor's time includes its own imports, and no others.
from pathlib import Path
from typing import Any

MODEL_FILE = "model.pkl"
HIDDEN_SIZES = (128, 128)  # as in fedkd's default student


def start() -> None:
    import rich.table  # noqa: F401
    import typer  # noqa: F401


def describe() -> None:
    _read("new_rows").describe(include="all")


def fit_table(sites: str = "*.csv", file: str = MODEL_FILE, learning_rate: float = 0.01) -> None:
    import joblib

    rows = _read("table/sites", sites)
    labels = rows.pop("label")
    joblib.dump(_network(learning_rate).fit(rows, labels), file)


def sweep(learning_rates: list[float]) -> None:
    for rate in learning_rates:
        fit_table(learning_rate=rate)
    chart()


def distill() -> None:
    mean = sum(_read("table", file.name) for file in Path("table").glob("teacher*.csv"))
    _network(0.01).fit(_read("table", "transfer.csv"), mean.idxmax(axis=1))


def load() -> Any:
    import joblib

    return joblib.load(MODEL_FILE)


def predict_rows() -> None:
    _write_predictions(_read("new_rows").drop(columns="label"))


def predict_texts() -> None:
    _write_predictions(_read("new_texts").text)


def calibrate() -> None:
    from sklearn.calibration import CalibratedClassifierCV
    from sklearn.frozen import FrozenEstimator

    rows = _read("new_rows")
    labels = rows.pop("label")
    CalibratedClassifierCV(FrozenEstimator(load())).fit(rows, labels)


def chart() -> None:
    from matplotlib.figure import Figure

    figure = Figure()
    figure.subplots().plot([0, 1])
    figure.savefig("chart.svg")


def export() -> None:
    import torch
    from torch import nn

    first, second = HIDDEN_SIZES
    layers = nn.Linear(90, first), nn.ReLU(), nn.Linear(first, second), nn.ReLU()
    network = nn.Sequential(*layers, nn.Linear(second, 2)).eval()
    torch.onnx.export(network, (torch.zeros(2, 90),), "model.onnx")


def fit_texts() -> None:
    import joblib
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline

    rows = _read("texts")
    model = make_pipeline(TfidfVectorizer(ngram_range=(1, 2)), LogisticRegression())
    joblib.dump(model.fit(rows.text, rows.label), MODEL_FILE)


def topics(count: int) -> None:
    from sklearn.decomposition import NMF
    from sklearn.feature_extraction.text import TfidfVectorizer

    words = TfidfVectorizer(min_df=5, stop_words="english").fit_transform(_read("texts").text)
    NMF(count, random_state=0).fit(words)


def fit_encoder(name: str) -> None:
    from sentence_transformers import SentenceTransformer
    from sklearn.linear_model import LogisticRegression

    rows = _read("few_texts")
    LogisticRegression().fit(SentenceTransformer(name).encode(list(rows.text)), rows.label)


def fit_backbone(name: str) -> None:
    import torch
    from PIL import Image
    from sklearn.linear_model import LogisticRegression
    from transformers import AutoImageProcessor, AutoModel

    files = sorted(Path("images").glob("*/*.png"))
    processor = AutoImageProcessor.from_pretrained(name)
    pixels = processor([Image.open(file) for file in files], return_tensors="pt")["pixel_values"]
    model = AutoModel.from_pretrained(name)
    with torch.no_grad():
        vectors = torch.cat([model(batch).pooler_output for batch in pixels.split(16)])
    LogisticRegression().fit(vectors.numpy(), [file.parent.name for file in files])


def _read(folder: str, pattern: str = "*.csv") -> Any:
    import pandas as pd

    return pd.concat(map(pd.read_csv, sorted(Path(folder).glob(pattern))), ignore_index=True)


def _write_predictions(inputs: Any) -> None:
    import pandas as pd

    pd.DataFrame(load().predict_proba(inputs)).to_csv("predictions.csv")


def _network(learning_rate: float) -> Any:
    from sklearn.compose import make_column_selector, make_column_transformer
    from sklearn.impute import SimpleImputer
    from sklearn.neural_network import MLPClassifier
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    numbers = make_pipeline(SimpleImputer(), StandardScaler())
    encoder = make_column_transformer(
        (numbers, make_column_selector(dtype_include="number")),
        remainder=OneHotEncoder(handle_unknown="ignore", sparse_output=False),
    )
    network = MLPClassifier(
        HIDDEN_SIZES, learning_rate_init=learning_rate, early_stopping=True, random_state=0
    )
    return make_pipeline(encoder, network)
