"""Finds the existing names that a mistyped or shortened one may stand for."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from heapq import nsmallest
from typing import Final

_MAX_SUGGESTIONS: Final = 3
_MAX_COMPARED_CHARS: Final = 100
_ALWAYS_COMPARED_NAMES: Final = 8
_MAX_COMPARED_PAIRS: Final = 2_000
_PAIRS_LOST_BY_TYPOS: Final = 6
_MIN_SIMILARITY: Final = 0.66
_MAX_GAP_TO_BEST: Final = 0.05


def find_similar(name: str, existing: Iterable[str]) -> list[str]:
    """Returns the nearest names first. A name also resembles those that have it as a part, as
    `documents.page` has `page`."""
    from difflib import SequenceMatcher

    word = name[-_MAX_COMPARED_CHARS:].casefold()
    scores = {}
    for each in {*existing} - {name, ""}:
        other = each[-_MAX_COMPARED_CHARS:].casefold()
        (module, _, last), (other_module, _, other_last) = (
            word.rpartition("."),
            other.rpartition("."),
        )
        # A common module makes no two tasks similar.
        ours, theirs = (last, other_last) if module == other_module else (word, other)
        score = 0.9 if last == other_last else 0.0
        for part in {theirs, *re.split("[.:/]", theirs)}:
            matcher = SequenceMatcher(None, part, ours)
            if matcher.quick_ratio() >= _MIN_SIMILARITY:
                score = max(score, matcher.ratio())
        scores[each] = score
    lowest = max(_MIN_SIMILARITY, max(scores.values(), default=0) - _MAX_GAP_TO_BEST)
    near = (each for each, score in scores.items() if score >= lowest)
    return nsmallest(_MAX_SUGGESTIONS, near, key=lambda each: (-scores[each], each))


def preselect(name: str, existing: Collection[str]) -> Collection[str]:
    """Bounds the cost of `find_similar`, which grows with the square of a name's length. Of many
    names, it keeps those that have most of the name's pairs of letters."""
    word = name[-_MAX_COMPARED_CHARS:].casefold()
    count = max(_MAX_COMPARED_PAIRS // max(len(word), 8) ** 2, _MAX_SUGGESTIONS)
    if len(existing) <= max(count, _ALWAYS_COMPARED_NAMES):
        return existing
    pairs = [word[start : start + 2] for start in range(len(word) - 1)]
    shared = {each: sum(map(each.casefold().__contains__, pairs)) for each in existing}
    fewest = len(pairs) * _MIN_SIMILARITY - _PAIRS_LOST_BY_TYPOS
    near = (each for each in existing if shared[each] >= fewest)
    return nsmallest(count, near, key=lambda each: (-shared[each], len(each), each))


def find_misspelled(word: str, known: Iterable[str], min_similarity: float) -> str | None:
    """Returns the known word that `word` is most likely a misspelling of, such as an option."""
    from difflib import get_close_matches

    return next(iter(get_close_matches(word, known, n=1, cutoff=min_similarity)), None)


def describe_similar(name: str, existing: Iterable[str]) -> str:
    """Returns a question such as "did you mean 'orders'?", or "" if no name is similar."""
    similar = find_similar(name, existing)
    return f"did you mean {' or '.join(map(repr, similar))}?" if similar else ""
