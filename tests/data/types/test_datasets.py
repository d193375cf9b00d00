"""PyTorch and Hugging Face Datasets are read with their classes, format and transform."""

import warnings

import datasets
import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image, ImageOps
from torch import nn
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset, random_split

import fedkd
from fedkd._utils import user_code
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.data.split.corpus import load_corpus, load_unlabeled
from fedkd.data.types.array import Arrays
from fedkd.errors import FedkdWarning, ScenarioError
from fedkd.models.coverage import check_coverage
from tests.errors import codes, raises

NAMES = ["cat", "dog", "fox"]
QUICK = {"method": "cross-entropy", "run.baselines": False, "algorithm.name": "one-shot"}
for role in ("teacher", "student"):
    QUICK |= {f"{role}.max_steps": 40, f"{role}.learning_rate": 0.05}


def draw(name):
    """Return a noisy sample of shape (3, 6), whose bright row is that of its class."""
    return 0.3 * torch.rand(3, 6) + 0.7 * torch.eye(3)[NAMES.index(name), :, None]


def batch():
    return torch.stack([draw(name) for name in NAMES * 20])


def linear(num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(18, num_classes))


class Folder(Dataset):
    """Like an ``ImageFolder``, it numbers the classes that it has."""

    def __init__(self, classes=NAMES, target_transform=None, without=()):
        self.classes = classes
        self.class_to_idx = {name: index for index, name in enumerate(classes)}
        self.targets = list(range(len(classes))) * 20
        self.pairs = [(draw(classes[target]), target) for target in self.targets]
        self.target_transform = target_transform
        for name in without:
            delattr(self, name)

    def __len__(self):
        return len(self.pairs)

    def __getitem__(self, index):
        x, y = self.pairs[index]
        return x, self.target_transform(y) if self.target_transform else y


class Mapped(Dataset):
    def __init__(self, inner, function=lambda x, y: (x, y)):
        self.inner = inner
        self.function = function

    def __len__(self):
        return len(self.inner)

    def __getitem__(self, index):
        return self.function(*self.inner[index])


class Stream(IterableDataset):
    def __init__(self, make_items):
        self.make_items = make_items

    def __iter__(self):
        return iter(self.make_items())


def nameless(classes=NAMES):
    return Folder(classes, without=["classes", "class_to_idx"])


def to_image(x):
    return Image.fromarray((255 * x).byte().numpy())


def hub(classes=NAMES, *, inverted=False):
    pairs = Folder(classes).pairs
    images = [to_image(1 - x if inverted else x) for x, _ in pairs]
    features = {"img": datasets.Image(), "label": datasets.ClassLabel(names=classes)}
    columns = {"img": images, "label": [y for _, y in pairs]}
    return datasets.Dataset.from_dict(columns, datasets.Features(features))


def invert(rows):
    return rows | {"img": list(map(ImageOps.invert, rows["img"]))}


def add_tensors(rows):
    return rows | {"pixels": [1 - torch.tensor(np.array(image)) / 255 for image in rows["img"]]}


def rename(rows):
    return {"pixel_values": add_tensors(rows)["pixels"], "labels": torch.tensor(rows["label"])}


def reviews(classes=("bad", "good")):
    texts = [f"a {classes[row % 2]} film, the number {row} of all" for row in range(40)]
    rows = datasets.Dataset.from_dict({"text": texts, "label": [0, 1] * 20})
    return rows.cast_column("label", datasets.ClassLabel(names=list(classes)))


@pytest.fixture(autouse=True)
def _isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(user_code, "_functions", {})


class NotRunError(Exception):
    pass


def scenario_of(sites, public=None, **options):
    """Return the scenario that ``fit`` would run."""

    def stop(settings, overrides, **_):
        with open_scenario(settings, overrides) as scenario:
            raise NotRunError(scenario)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(NotRunError) as stopped:
        patch.setattr("fedkd.app.api.fit.open_scenario", stop)
        fedkd.fit(sites, overrides={"data.transfer": public or batch()}, **options)
    return stopped.value.args[0]


def labeled_samples(scenario):
    corpus = load_corpus(scenario.plan.data, scenario.labels, 0)
    for split in corpus.splits.values():
        yield from zip(split.inputs, np.array(corpus.class_names)[split.label], strict=True)


def shown_class(sample):
    return NAMES[np.asarray(sample).reshape(3, 6).sum(axis=1).argmax()]


def assert_labels(scenario, expected=NAMES):
    """Assert that all cats, dogs and foxes have the expected labels."""
    found = {(shown_class(x), label) for x, label in labeled_samples(scenario)}
    assert found == set(zip(NAMES, expected, strict=True))


def reusing_a_buffer(classes):
    buffer = torch.empty(3, 6)
    return Mapped(Folder(classes), lambda x, y: (buffer.copy_(x), y))


def with_features(classes):
    folder = Folder(classes)
    folder.features = folder.num_rows = 18
    return folder


FORMS = {
    "folder": Folder,
    "classes only": lambda c: Folder(c, without=["class_to_idx", "targets"]),
    "class_to_idx only": lambda c: Folder(c, without=["classes", "targets"]),
    "nested subsets": lambda c: Subset(random_split(Folder(c), [0.9, 0.1])[0], range(-30, 0)),
    "concatenation": lambda c: random_split(Folder(c[1:]) + Folder(c), [0.9, 0.1])[0],
    "own wrapper": lambda c: Mapped(random_split(Folder(c), [0.9, 0.1])[0]),
    "tensor labels": lambda c: Folder(c, torch.tensor, without=["targets"]),
    "names as labels": lambda c: Folder(c, c.__getitem__),
    "test set lacks a class": lambda c: {"train": Folder(), "test": Folder(c)},
    "training set lacks a class": lambda c: {"train": Folder(c), "test": Folder()},
    "PIL": lambda c: Mapped(Folder(c), lambda x, y: (to_image(x), y)),
    "dicts": lambda c: Mapped(Folder(c), lambda x, y: {"id": "a", "scan": x, "label": y}),
    "vectors": lambda c: Mapped(Folder(c), lambda x, y: (x.flatten(), y)),
    "bfloat16": lambda c: Mapped(Folder(c), lambda x, y: (x.bfloat16(), y)),
    "buffer": reusing_a_buffer,
    "features attribute": with_features,
    "hub transform": lambda c: hub(c, inverted=True).with_transform(invert),
    "hub added column": lambda c: hub(c, inverted=True).with_transform(add_tensors),
    "hub renamed columns": lambda c: hub(c, inverted=True).with_transform(rename),
    "hub subset": lambda c: Subset(hub(c, inverted=True).with_transform(rename), range(1, 40)),
    "hub stream": lambda c: hub(c).to_iterable_dataset(),
    "hub splits": lambda c: datasets.DatasetDict(train=hub(c), test=hub()),
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_samples_keep_their_classes_when_a_site_lacks_one(form):
    scenario = scenario_of([FORMS[form](classes) for classes in (NAMES[1:], NAMES)])
    assert_labels(scenario)
    numbers = {} if form == "names as labels" else {"cat": 0, "dog": 1, "fox": 2}
    assert scenario.labels.original == numbers


@pytest.mark.slow
@pytest.mark.parametrize("form", ["folder", "dicts", "hub added column"])
def test_run_reads_private_and_public_datasets_alike(form):
    make = FORMS[form]
    source = {"a": make(NAMES[:2]), "b": {"train": make(NAMES[1:]), "test": make(NAMES[::2])}}
    with open_scenario({"data": {"source": source, "transfer": make(NAMES)}}, None) as scenario:
        assert_labels(scenario)
        public, _ = load_unlabeled(scenario.data.transfer.source, scenario.plan.data)
    assert list(map(shown_class, public.inputs)) == NAMES * 20
    assert not scenario.labels.original  # No Dataset has numbers for all classes.


def test_subsets_of_two_classes_make_a_binary_task():
    rows = [row for row in range(60) if row % 3]
    scenario = scenario_of([Subset(Folder(), rows), Subset(Folder(), rows)])
    assert scenario.labels.original == {"dog": 1, "fox": 2}


@pytest.mark.slow
def test_site_without_names_takes_those_that_the_others_agree_on():
    assert_labels(scenario_of([nameless(), Folder()]))
    assert_labels(scenario_of([hub().cast_column("label", datasets.Value("int64")), hub()]))


@pytest.mark.parametrize("without", [[], ["targets"]])
def test_transformed_labels_are_kept_if_they_agree(without):
    merged = [Folder(NAMES, lambda y: int(y == 0), without) for _ in range(2)]
    assert_labels(scenario_of(merged), "100")
    aligned_by_hand = [Folder(), Folder(NAMES[1:], lambda y: y + 1, without)]
    assert_labels(scenario_of(aligned_by_hand), "012")


@pytest.mark.parametrize(
    "make_sites",
    [
        lambda: [nameless(), Folder(NAMES[1:])],
        lambda: [nameless(), Folder(), Folder(NAMES[1:])],
        lambda: [ConcatDataset([nameless(), Folder(NAMES[1:])]), nameless()],
        lambda: [Folder(c, lambda y: y + 1) for c in (NAMES, NAMES[1:])],
        lambda: [Folder(c, lambda y: y + 1) for c in (NAMES[:2], NAMES[::2])],
        lambda: [Mapped(Folder(c), lambda x, y: (x, y % 2)) for c in (NAMES, NAMES[1:])],
        lambda: [Mapped(Folder(c, without=["targets"])) for c in (NAMES, NAMES[1:])],
    ],
)
def test_numbers_that_may_stand_for_different_classes_are_refused(make_sites):
    with raises(ValueError, key="sites[0]", code="unmatched_classes", mentions="fox"):
        scenario_of(make_sites())


@pytest.mark.slow
def test_student_translates_the_labels_of_a_dataset_that_lacks_a_class():
    overrides = QUICK | {"data.transfer": batch().bfloat16()}
    sites = [Folder(NAMES[1:]), Folder(), Folder(NAMES[::2])]
    student = fedkd.fit(sites, student=linear, overrides=overrides).student
    own = Folder(NAMES[1:])
    assert student.class_names == tuple(NAMES)
    assert student.predict(own).tolist() == [1, 2] * 20
    assert student.score(own, own.targets) == student.score(own, [1, 2] * 20) == 1
    assert student.score(own, [2, 1] * 20) == 0
    assert fedkd.personalize(student, own, own.targets).predict(own).tolist() == [1, 2] * 20
    with raises(ValueError, key="inputs", code="unmatched_classes"):
        fedkd.personalize(student, Mapped(Folder(NAMES[1:], without=["targets"])), own.targets)
    for samples in (batch().bfloat16(), list(batch().bfloat16()), reusing_a_buffer(NAMES)):
        assert student.predict(samples).tolist() == [0, 1, 2] * 20
    with raises(ValueError, key="inputs", value=["test"]):
        student.predict(datasets.DatasetDict(test=hub()))
    with pytest.warns(FedkdWarning):
        student.predict(255 * batch())


@pytest.mark.slow
@pytest.mark.parametrize("transform", [invert, rename])
def test_training_and_prediction_see_the_same_transformed_images(transform):
    *sites, public, new = (hub(inverted=True).with_transform(transform) for _ in range(4))
    overrides = QUICK | {"data.transfer": public, "aggregation.instance_weights": "none"}
    student = fedkd.fit(sites, student=linear, overrides=overrides).student
    assert student.score(new, [0, 1, 2] * 20) == 1
    assert student.module_(batch()).argmax(dim=1).tolist() == [0, 1, 2] * 20


@pytest.mark.slow
@pytest.mark.parametrize("form", ["folder", "buffer", "bfloat16", "hub added column"])
def test_distill_reads_datasets(form):
    def teacher(x):
        return torch.as_tensor(x).sum(dim=2).softmax(dim=1)

    transfer = FORMS[form](NAMES)
    options = {"method": "cross-entropy", "class_names": NAMES, "learning_rate": 0.1, "epochs": 30}
    with warnings.catch_warnings(action="ignore"):
        student = fedkd.distill([teacher], transfer, student=linear(3), **options)
    assert student.predict(transfer).tolist() == NAMES * 20


def test_distill_reads_a_column_that_a_transform_adds():
    transfer = reviews().with_transform(lambda rows: {"start": [x[:11] for x in rows["text"]]})
    probs = np.tile(np.eye(2), (20, 1))
    student = fedkd.distill([probs], transfer, input_column="start", class_names=["bad", "good"])
    assert student.predict(transfer).tolist() == ["bad", "good"] * 20


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "shape"), [("torch", (1, 3, 6)), ("numpy", (3, 6))])
def test_format_turns_images_into_arrays(kind, shape):
    scenario = scenario_of([hub(c).with_format(kind) for c in (NAMES, NAMES[1:])])
    assert_labels(scenario)
    sample, _ = next(labeled_samples(scenario))
    assert (sample.shape, sample.dtype) == (shape, np.uint8)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [None, "torch", "pandas"])
def test_columns_that_a_format_hides_are_not_inputs(kind):
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(60, 3)), columns=list("abc"))
    rows = datasets.Dataset.from_pandas(table.assign(label=[0, 1] * 30))
    for shows_all, num_inputs in ((False, 2), (True, 3)):
        site = rows.with_format(kind, ["a", "b", "label"], output_all_columns=shows_all)
        sample, _ = next(labeled_samples(scenario_of([site, site], site)))
        assert len(sample) == num_inputs


@pytest.mark.parametrize(
    ("num_changed", "expected"),
    [
        (2, {("BAD", "1"), ("GOOD", "0")}),
        (1, {("BAD", "good"), ("GOOD", "bad"), ("bad", "bad"), ("good", "good")}),
    ],
)
def test_transform_changes_texts_and_labels(num_changed, expected):
    def change(rows):
        return {"text": list(map(str.upper, rows["text"])), "label": [1 - y for y in rows["label"]]}

    sites = [reviews(), reviews()]
    for site in sites[:num_changed]:
        site.set_transform(change)
    samples = labeled_samples(scenario_of(sites, ["a film"]))
    assert {(text.split()[1], label) for text, label in samples} == expected


def test_transform_that_rarely_applies_is_refused():
    def rarely_flipped():
        reads = iter(range(10**6))
        return Mapped(Folder(), lambda x, y: (x.flip(0) if next(reads) == 41 else x, y))

    with raises(ValueError, key="sites[1]['test']", value=41, mentions="training_step"):
        scenario_of([Folder(), {"train": Folder(), "test": rarely_flipped()}])
    with raises(ValueError, key="data.transfer", code="random_dataset"):
        scenario_of([Folder(), Folder()], rarely_flipped())
    with raises(ValueError, key="transfer", code="random_dataset"):
        fedkd.distill([linear(3)], rarely_flipped(), student=linear(3))


def test_streams_may_shuffle_or_be_readable_only_once():
    def once():
        items = iter(Folder().pairs)
        return Stream(lambda: items)

    pairs = Folder().pairs
    shuffled = Stream(lambda: (pairs[row] for row in torch.randperm(60)))
    assert_labels(scenario_of([shuffled, once()], once()), "012")


@pytest.mark.parametrize(
    "make_item",
    [
        lambda x, y: ((x, torch.tensor(3)), y),
        lambda x, y: ([x, x], y),
        lambda x, y: (([1, 2], 2), y),
        lambda x, y: ({"ids": x}, y),
        lambda x, y: {"ids": x, "mask": x, "label": y},
    ],
)
def test_items_with_several_inputs_are_refused(make_item):
    with raises(ValueError, key="sites[1]", code="several_inputs"):
        scenario_of([Folder(), Mapped(Folder(), make_item)])


@pytest.mark.slow
def test_token_ids_in_numpy_are_refused_with_a_remedy():
    ids = np.random.default_rng(0).integers(6, size=(200, 8))

    def plan(convert):
        data = {"source": (convert(ids[:150]), [0, 1] * 75), "transfer": convert(ids[150:])}
        fedkd.plan({"data": data, "clients.count": 2}, student=lambda: nn.EmbeddingBag(6, 2))

    with raises(ScenarioError, mentions="torch.tensor"):
        plan(np.asarray)
    plan(torch.tensor)


@pytest.mark.slow
@pytest.mark.parametrize(("scale", "shift"), [(1, 0), (255, 0), (1 / 255, 0), (2, -1), (1, -0.5)])
def test_public_arrays_on_another_scale_are_reported(scale, shift):
    data = {"source": [nameless(), nameless()], "transfer": scale * batch() + shift}
    found = codes(fedkd.plan({"data": data}, student=linear).warnings)
    assert ("different_array_scale" in found) == ((scale, shift) != (1, 0))


def test_sparsity_and_outliers_are_not_another_scale():
    rng = np.random.default_rng(0)
    dense, sparse = (rng.random((60, 20, 20)) * (rng.random((60, 20, 20)) < p) for p in (0.3, 0.01))
    sparse[0, 0, 0] = 1000
    reference = Arrays(dense).summarize()
    assert not check_coverage(reference, {"site": Arrays(sparse)})
    assert check_coverage(reference, {"site": Arrays(255 * sparse)})


def test_flower_node_matches_its_classes_to_those_of_the_job():
    from fedkd.data.objects.conversion import to_client_frame

    def labels(dataset, class_names):
        return to_client_frame(dataset, "data", {"class_names": class_names}).label.tolist()

    assert labels(Folder(NAMES[1:]), NAMES) == NAMES[1:] * 20
    assert labels(Folder(), ["0", "1", "2"]) == labels(nameless(), NAMES) == [0, 1, 2] * 20
    with raises(ValueError, key="data", code="unmatched_classes"):
        labels(Folder(NAMES[1:]), ["0", "1", "2"])
