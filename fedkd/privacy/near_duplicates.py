"""Public rows that nearly repeat private ones: a way to ask whether a record was trained on."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from scipy import sparse
from sklearn.feature_extraction.text import HashingVectorizer

from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.errors import PolicyError, expected
from fedkd.protocol.release import fingerprint
from fedkd.scenario.privacy import PrivacyPolicy

SIMILARITY_THRESHOLD = 0.8
_BLOCK = 1024


def count_near_duplicates(public: Sequence[str], private: Sequence[str]) -> int:
    """Return how many public texts nearly repeat a private one.

    That is where the Jaccard similarity of their sets of words and pairs of words, hashed, is 0.8
    or more (Broder 1997, with words for shingles).
    """
    if not public or not private:
        return 0
    hashing = HashingVectorizer(ngram_range=(1, 2), binary=True, norm=None, alternate_sign=False)
    public_sets = sparse.csr_matrix(hashing.transform(list(public)))
    private_sets = sparse.csr_matrix(hashing.transform(list(private)))
    private_sizes = np.asarray(private_sets.sum(axis=1)).ravel()
    count = 0
    for start in range(0, public_sets.shape[0], _BLOCK):
        block = public_sets[start : start + _BLOCK]
        common = (block @ private_sets.T).tocoo()
        sizes = np.asarray(block.sum(axis=1)).ravel()
        union = sizes[common.row] + private_sizes[common.col] - common.data
        count += len(np.unique(common.row[common.data >= SIMILARITY_THRESHOLD * union]))
    return count


def check_near_duplicates(policy: PrivacyPolicy, folder: Path, public: Sequence[str]) -> None:
    """Raise :class:`PolicyError` where more public texts than allowed nearly repeat private ones.

    Args:
        policy: the client's.
        folder: the client's own.
        public: texts of the transfer set.
    """
    most = policy.max_near_duplicate_fraction
    if most is not None and near_duplicate_fraction(folder, public) > most:
        raise PolicyError(
            expected(
                "transfer set",
                "rows that nearly repeat private ones",
                f"hold at most a share of max_near_duplicate_fraction={most:g} of them",
                "another transfer set",
            )
        )


def near_duplicate_fraction(folder: Path, public: Sequence[str]) -> float:
    """Return the share of public texts that nearly repeat a row of the client in ``folder``.

    It is computed once for a public set and kept in the client's cache.
    """
    private = read_rows(folder / "private.jsonl")["text"]
    name = hashlib.sha256((fingerprint(public) + fingerprint(private)).encode()).hexdigest()[:16]
    file = folder / "cache" / f"near-duplicates-{name}.json"
    if not file.is_file():
        write_json(file, count_near_duplicates(public, private) / max(len(public), 1))
    return float(read_json(file))
