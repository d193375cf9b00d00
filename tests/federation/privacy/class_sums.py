"""The exact class sums of projected features."""

from fedkd.generators.prototypes import ClassSumKind


def class_sums(features, labels, num_classes, projection):
    kind = ClassSumKind(num_classes, projection.matrix.shape[1])
    return kind.compute(projection.directions(features), labels, None)["sums"]
