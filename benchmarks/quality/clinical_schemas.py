"""Handwritten schemas of two clinical datasets, with ranges from clinical knowledge alone."""

from typing import Any

Field = dict[str, Any]


def _number(name: str, valid: tuple[int, int], typical: tuple[int, int], **more: Any) -> Field:
    constraints = {"minimum": valid[0], "maximum": valid[1]}
    field = {"name": name, "type": "number", "constraints": constraints}
    return field | {"typicalRange": list(typical), **more}


def _categories(names: str, *levels: int | str) -> list[Field]:
    kind = "integer" if isinstance(levels[0], int) else "string"
    constraints = {"enum": list(levels)}
    return [{"name": name, "type": kind, "constraints": constraints} for name in names.split()]


_ZERO_IS_MISSING = ["", "?", "0"]
SCHEMAS = {
    "heart_disease": [
        _number("age", (18, 100), (35, 75)),
        _number("trestbps", (60, 250), (100, 170), missingValues=_ZERO_IS_MISSING),
        _number("chol", (50, 700), (150, 350), missingValues=_ZERO_IS_MISSING),
        _number("thalach", (50, 220), (90, 190)),
        _number("oldpeak", (-4, 8), (0, 4)),
        *_categories("sex fbs exang", 0, 1),
        *_categories("cp", 1, 2, 3, 4),
        *_categories("restecg", 0, 1, 2),
        *_categories("slope", 1, 2, 3),
        *_categories("ca", 0, 1, 2, 3),
        *_categories("thal", 3, 6, 7),
    ],
    "gusto": [
        _number("age", (18, 110), (40, 80)),
        _number("ste", (0, 12), (0, 8)),
        _number("pulse", (0, 250), (50, 110)),
        _number("sysbp", (0, 300), (90, 170)),
        _number("height", (120, 220), (155, 190)),
        _number("weight", (30, 220), (55, 110)),
        *_categories("sho hig dia hyp hrt ttr ant", 0, 1),
        *_categories("htn pan fam prevcvd prevcabg", 1, 2),
        *_categories("sex", "male", "female"),
        *_categories("Killip", "I", "II", "III", "IV"),
        *_categories("miloc", "Inferior", "Anterior", "Other"),
        *_categories("pmi", "no", "yes"),
        *_categories("smk", "never", "quit", "current"),
        *_categories("tx", "SK", "tPA", "SK+tPA"),
    ],
}
LABELS = {"heart_disease": "disease", "gusto": "day30"}
