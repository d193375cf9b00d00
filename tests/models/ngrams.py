"""A reference implementation of the n-grams of bag-of-words models."""

import re

from sklearn.feature_extraction.text import HashingVectorizer


def reference_ngrams(text: str, max_n: int = 2) -> list[str]:
    """scikit-learn's n-grams of words and symbols, plus the four-letter prefixes."""
    vectorizer = HashingVectorizer(token_pattern=r"\w+|\S", ngram_range=(1, max_n))
    prefixes = [f"{prefix}-" for prefix in re.findall(r"\b\w{4}", text.lower())]
    return vectorizer.build_analyzer()(text) + prefixes


def reference_trigrams(text: str) -> list[str]:
    """scikit-learn's character trigrams of the padded words, except in Chinese characters."""
    words = re.findall(r"\b[^\W\d_\u4e00-\u9fff]+\b", text.lower())
    analyze = HashingVectorizer(analyzer="char", ngram_range=(3, 3)).build_analyzer()
    return [trigram for word in words for trigram in analyze(f"<<{word}>"[:32])]
