import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedkd.errors import DataError
from tests.data.labeled_texts import labeled_texts, make_dataset, normalized, split_transfer
from tests.errors import raises


@pytest.mark.slow
@given(
    labeled_texts,
    labeled_texts,
    st.integers(1, 10),
    st.integers(0, 3),
    st.randoms(use_true_random=False),
)
def test_transfer_set_is_disjoint_from_private_and_test_data(
    train, test, size, seed, random
) -> None:
    try:
        split = split_transfer(make_dataset(train), make_dataset(test), seed, max_samples=size)
    except DataError:
        fresh = normalized(make_dataset(train)) - normalized(make_dataset(test))
        assert not fresh or (size >= len(fresh) and normalized(make_dataset(train)) == fresh)
        return
    assert not normalized(split.transfer) & (
        normalized(make_dataset(test)) | normalized(split.private)
    )
    assert len(normalized(split.transfer)) == len(split.transfer) <= size
    assert normalized(split.transfer) | normalized(split.private) == normalized(make_dataset(train))
    shuffled = random.sample(train, len(train))
    again = split_transfer(make_dataset(shuffled), make_dataset(test), seed, max_samples=size)
    assert again.transfer.text == split.transfer.text
    assert again.transfer.label.tolist() == split.transfer.label.tolist()


def test_smaller_transfer_set_is_prefix_of_larger_one() -> None:
    train, test = make_dataset([(f"row {n}", n % 3) for n in range(100)]), make_dataset([("t", 0)])
    small, large = (split_transfer(train, test, max_samples=size).transfer for size in (10, 30))
    assert large.text[:10] == small.text
    assert split_transfer(train, test, seed=1, max_samples=10).transfer.text != small.text


def test_transfer_split_warns_on_test_overlap_and_must_leave_private_data() -> None:
    train = make_dataset([("Hello  World", 0), *((f"row {n}", 1) for n in range(20))])
    split = split_transfer(train, make_dataset([("hello world", 0)]), max_samples=19)
    assert [w.details["count"] for w in split.warnings if w.code == "transfer_overlap"] == [1]
    spare = make_dataset([(f"row {n}", 1) for n in range(5)] * 2)
    with raises(DataError, key="data.transfer.max_samples", value=9):
        split_transfer(spare, make_dataset([("t", 0)]), max_samples=9)


def test_rejects_transfer_set_made_of_test_samples() -> None:
    with raises(DataError, key="data.transfer.from", value="train"):
        split_transfer(make_dataset([("a", 0), ("A", 1)]), make_dataset([(" a ", 0)]))
    with raises(DataError, key="data.transfer.from", value="test"):
        split_transfer(make_dataset([("a", 0)]), make_dataset([("b", 0)]), **{"from": "test"})


def test_external_transfer_set_is_unlabeled_and_preserves_private_data(write) -> None:
    path = write("pool.csv", [("a", 5), ("PRIVATE", 5), ("tested", 5), ("b", 5), ("b", 5)])
    train = make_dataset([("private", 0), ("more", 1)])
    split = split_transfer(train, make_dataset([("Tested", 0)]), source=str(path), max_samples=4)
    assert set(split.transfer.text) == {"a", "b"}
    assert split.transfer.label.tolist() == [-1, -1]
    assert split.private.text == train.text
    assert [(w.code, w.details["count"]) for w in split.warnings] == [
        ("transfer_overlap", 1),
        ("transfer_overlap", 1),
        ("small_transfer_set", 2),
    ]
