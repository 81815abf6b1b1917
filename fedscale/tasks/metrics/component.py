"""Additional evaluation metrics, such as F1, a scikit-learn metric or a user's function.

A `Metric` is a component of a run (`Part`) whose `columns` name the results that it adds. If the
user gives a plain function instead, `_wrap_function` creates a `Metric` subclass for it from one of
three adapters, which differ in the first two arguments that they pass:

- `_Function` passes the labels and the predictions, as in `f(y_true, y_pred)`.
- `_NamedInputFunction` passes what the parameter names ask for, as in `f(probs, labels)`.
- `_SklearnScoreFunction` passes the scores that a scikit-learn metric such as ROC AUC expects.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Mapping, Sequence, Set
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, ClassVar, Literal

import numpy as np

from fedscale.core.factories import CallableComponent, component_from_callable, parameters
from fedscale.core.part import ConfigError, Part, RunSettings
from fedscale.tasks.measures import check_direction
from fedscale.tasks.metrics import options
from fedscale.tasks.metrics.by_site import SiteMetric, macro_f1, vectorized
from fedscale.tasks.metrics.inputs import (
    INPUTS,
    LABEL_NAMES,
    SKLEARN_SCORE_METRICS,
    call_sklearn,
    predictions,
)

_USE_TENSORS = (
    "a metric function gets NumPy arrays, but torchmetrics needs tensors; use a function "
    "such as def score(labels, probs): return metric(torch.tensor(probs), torch.tensor(labels))"
)
_BY_VALUE = "labels_as"
"""The derived setting of a scikit-learn metric for which numeric labels and class indices give
different results. It is then "values", which enters the run ID."""
_RowMetric = Callable[[np.ndarray], dict[str, float]]


class Metric(Part):
    """Base class for custom metrics, which are computed for each client at every evaluation.

    Examples:
        >>> import numpy as np
        >>> import fedscale as fs
        >>> class Mistakes(fs.Metric):
        ...     columns = ("mistakes",)
        ...     greater_is_better = False
        ...
        ...     def measure(self, labels, logits):
        ...         return {"mistakes": (logits.argmax(1) != labels).sum()}
        >>> Mistakes().numbers(np.array([0, 0]), np.eye(2))
        {'mistakes': 1.0}
    """

    slot: ClassVar[str] = "metric"  # the field of a run's configuration that holds this component
    # If the user's value is not a `Metric` subclass, the error message continues with this text.
    others: ClassVar[str] = "and not a function"
    greater_is_better: ClassVar[bool | Mapping[str, bool] | None] = None
    """Whether a search maximizes the metric; a dict gives one value per column. None infers the
    direction from the column name."""

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return `("metric",)` if no extra metric was chosen, so that its settings are left out."""
        # An instance of this base class itself stands for a run without an extra metric.
        return ("metric",) if type(self) is Metric else ()

    def check(self, run: RunSettings) -> None:
        """Validate `greater_is_better`, which tells hyperparameter search whether to maximize."""
        check_direction(self.greater_is_better, self.columns)

    def measure(self, labels: np.ndarray, logits: np.ndarray) -> Mapping[str, float]:
        """Evaluate one client's model and return a value for each name in `columns`.

        Args:
            labels: Test labels: (B,) int64 for classification, otherwise the task's targets.
            logits: (B, K) float32 model outputs.
        """
        raise NotImplementedError(
            f"the metric {type(self).__name__} must implement measure(labels, logits), which "
            "returns a dict of metric values"
        )

    def numbers(self, labels: np.ndarray, logits: np.ndarray) -> dict[str, float]:
        """Compute the metric with `measure` and return a validated {column name: float} dict.

        Raises:
            ValueError: The result does not have exactly one number for each name in `columns`.
        """
        values = self.measure(labels, logits)
        if not isinstance(values, Mapping) or set(values) != set(self.columns):
            keys_or_type = (
                ", ".join(map(str, values))
                if isinstance(values, Mapping)
                else type(values).__name__
            )
            raise ValueError(
                f"the custom metric's measure() returned {keys_or_type}; return a dict with the "
                f"keys {', '.join(self.columns)}"
            )
        for name, value in values.items():
            # An array or a tensor with `ndim` 0 counts as a number too. The default of 1 rejects
            # values without that attribute, such as lists.
            is_scalar = isinstance(value, int | float | np.number) or not getattr(value, "ndim", 1)
            if not is_scalar:
                raise ValueError(
                    f"the metric {name} is {type(value).__name__}, not a number; return a single "
                    "scalar, for example the mean over samples or classes"
                )
        return {name: float(values[name]) for name in self.columns}

    def _on_rows(self, labels: np.ndarray, logits: np.ndarray) -> _RowMetric:
        """Return a function that computes the metric on some rows of these samples."""
        return lambda rows: self.numbers(labels[rows], logits[rows])

    def _vectorized(self, num_classes: int) -> SiteMetric | None:
        """Return a function that measures many sites at once, if any. Regression has 0 classes."""
        return None

    def _for_classes(self, names: Sequence[str]) -> Metric:
        """Return the metric for a dataset whose class indices stand for these names."""
        return self

    def _for_labels(self, names: Sequence[str]) -> Metric:
        """Return the metric of a run that predicts one of these classes for each sample.

        Raises:
            ValueError: An option names no class, or it is unclear which class is the positive one.
        """
        return self

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Return a `Metric` subclass that wraps `found` if it is a function; otherwise None."""
        # The configuration calls this method if the user's value, `found`, is not a component.
        if str(getattr(_unwrap(found), "__module__", "")).startswith("torchmetrics."):
            raise ConfigError(_USE_TENSORS)
        return _wrap_function(found) if isinstance(_unwrap(found), FunctionType) else None


class F1(Metric):
    """Macro F1: the mean of 2·TP / (2·TP + FP + FN) over classes that occur or are predicted."""

    key: ClassVar[str] = "f1"
    needs: ClassVar[Set[str]] = {"classes"}
    columns: ClassVar[tuple[str, ...]] = ("f1",)

    def measure(self, labels: np.ndarray, logits: np.ndarray) -> Mapping[str, float]:
        """Return the macro-averaged F1 score."""
        predicted = logits.argmax(1)
        classes = logits.shape[1]
        # For each class, `total` is 2·TP + FP + FN and `correct` is TP.
        total = np.bincount(labels, minlength=classes) + np.bincount(predicted, minlength=classes)
        correct = np.bincount(labels[labels == predicted], minlength=classes)
        return {"f1": float(np.mean(2 * correct[total > 0] / total[total > 0]))}

    def _vectorized(self, num_classes: int) -> SiteMetric | None:
        return macro_f1 if type(self) is F1 else None


def _unwrap(function: Any) -> Any:
    """Return the function inside a `functools.partial`, or else `function` itself."""
    return function.func if isinstance(function, partial) else function


def _is_sklearn(function: Any) -> bool:
    return str(_unwrap(function).__module__).startswith("sklearn.")


def _has_passed_arrays_to_torchmetrics(error: Exception) -> bool:
    return any(
        frame.f_globals.get("__name__", "").startswith("torchmetrics.")
        and any(isinstance(value, np.ndarray) for value in frame.f_locals.values())
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def _labels_come_second(names: list[str]) -> bool:
    """Return whether a function's parameter `names` are ordered as in `f(preds, target)`."""
    # `LABEL_NAMES` has the usual names of the labels, such as "y_true" and "target".
    return len(names) >= 2 and names[0] not in LABEL_NAMES and names[1] in LABEL_NAMES


@lru_cache(maxsize=256)
def _wrap_function(function: Any) -> type[Metric]:
    """Wrap a metric function in a `Metric` subclass that records it under the function's name.

    The adapter's name is part of the run ID, so results that were computed from predicted classes
    are never reused for continuous scores, or the other way round.
    """
    inner = _unwrap(function)
    names = list(parameters(function))
    # `INPUTS` maps parameter names such as "probs", "logits" and "y_score" to the functions that
    # compute these arguments from the labels and the logits.
    asks_for_scores = any(name in INPUTS for name in names[:2])
    adapter: type[_Function]
    if _is_sklearn(function) and inner.__name__ in SKLEARN_SCORE_METRICS:
        adapter = _SklearnScoreFunction
    elif asks_for_scores or _labels_come_second(names):
        adapter = _NamedInputFunction
    else:
        adapter = _Function
    # The user may have set `greater_is_better` as an attribute of the function or of its partial.
    declared = getattr(function, "greater_is_better", getattr(inner, "greater_is_better", None))
    # This creates a subclass of the adapter with the two class attributes below. The function's
    # optional parameters become its settings, except those that `measure` supplies itself.
    supplied = (*names[:2], "logits")
    further = {name: value for name, value in parameters(function).items() if name not in INPUTS}
    option_types = options.option_types(further, _is_sklearn(function))
    derived = (_BY_VALUE,) if _is_sklearn(function) else ()
    wrapper: type[Metric] = component_from_callable(
        adapter,
        function,
        supplied,
        option_types | dict.fromkeys(derived, Literal["", "values"]),
        columns=(inner.__name__,),
        greater_is_better=declared,
        derived=derived,
    )
    return wrapper


class _Function(CallableComponent, Metric):
    """Adapter that turns a function of (labels, predictions) into a `Metric`."""

    # `CallableComponent` provides `source`, a tuple whose only item is the user's function, and
    # `options`, the keyword arguments that the user's settings give to that function.

    _class_names: tuple[str, ...] = ()

    def check(self, run: RunSettings) -> None:
        super().check(run)
        (function,) = self.source
        # The first parameter must take the labels; `cohen_kappa_score` calls it y1.
        label_names = {*LABEL_NAMES, "y1"}
        if _is_sklearn(function) and next(iter(parameters(function)), "") not in label_names:
            raise ValueError(
                f"the function {self.columns[0]} does not compare labels with predictions; choose "
                "a metric that does, such as sklearn.metrics:roc_auc_score"
            )
        for name in self.loose - self.model_fields_set:
            parameter = parameters(function).get(name)
            if parameter and parameter.default is parameter.empty:
                raise ValueError(
                    f"{self.as_setting}: this function has no default for {name}; set "
                    f"metric.{name}=VALUE"
                )

    @property
    def _is_by_value(self) -> bool:
        return _BY_VALUE in self.derived and bool(getattr(self, _BY_VALUE))

    @property
    def _computes_with_labels(self) -> bool:
        """Whether this is a regression metric, such as the mean absolute error of ratings."""
        return str(_unwrap(self.source[0]).__module__).endswith("_regression")

    @property
    def _given_options(self) -> dict[str, Any]:
        """The keyword arguments of a `functools.partial`, and those of the settings."""
        return {**getattr(self.source[0], "keywords", {}), **self.options}

    def _for_classes(self, names: Sequence[str]) -> Metric:
        if not _is_sklearn(self.source[0]):
            return self
        bound = self.model_copy()
        bound._class_names = tuple(names)
        return bound

    def _for_labels(self, names: Sequence[str]) -> Metric:
        if not _is_sklearn(self.source[0]):
            return self
        self._check_positive_class(names)
        values = options.class_values(names)
        by_value = self._label_options(names, by_value=True)
        differs = False
        if values is not None and not np.array_equal(values, np.arange(len(names))):
            given = self._given_options
            has_other_indices = any(
                not np.array_equal(given[name], index) for name, index in by_value.items()
            )
            differs = has_other_indices or self._computes_with_labels
        if differs == self._is_by_value:
            return self
        marked = self.model_copy(update={_BY_VALUE: "values" if differs else ""})
        if not differs:
            marked.model_fields_set.discard(_BY_VALUE)
        return marked

    def _has_positive_class(self, num_classes: int) -> bool:
        given = self._given_options
        is_averaged = given.get("average", "binary") != "binary"
        ignores_option = is_averaged and self.columns[0] not in SKLEARN_SCORE_METRICS
        return num_classes == 2 and given.get("pos_label") is not None and not ignores_option

    def _check_positive_class(self, names: Sequence[str]) -> None:
        """Refuse scikit-learn's default `pos_label`, 1, if that is not a label of the data."""
        keywords = getattr(self.source[0], "keywords", {})
        is_stated = "pos_label" in {*self.model_fields_set, *keywords}
        if is_stated or not self._has_positive_class(len(names)):
            return
        values = options.class_values(names)
        if options.has_plain_positive_class(names) or (values is not None and 1 in values):
            return
        raise ValueError(
            f"{self.as_setting}: it is unclear which class is the positive one; set "
            f"metric.pos_label={names[0][:40]} or metric.pos_label={names[1][:40]}"
        )

    def _label_options(self, names: Sequence[str], by_value: bool) -> dict[str, Any]:
        """Return the options that name classes, with class indices in place of the labels."""
        given = self._given_options
        index_of = partial(options.class_index, names=names, by_value=by_value)
        indices: dict[str, Any] = {}
        if self._has_positive_class(len(names)):
            indices["pos_label"] = index_of("pos_label", given["pos_label"])
        if given.get("labels") is not None:
            listed = options.listed_labels(given["labels"])
            indices["labels"] = [index_of("labels", label) for label in listed]
        return indices

    @property
    def _call_options(self) -> dict[str, Any]:
        """The keyword arguments of each call."""
        if not _is_sklearn(self.source[0]):
            return self.options
        # A setting holds NaN as a text.
        given = {name: np.nan if value == "nan" else value for name, value in self.options.items()}
        if not self._class_names:
            return given
        return given | self._label_options(self._class_names, self._is_by_value)

    def _arguments(self, labels: np.ndarray, logits: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the function's first two arguments."""
        predicted = predictions(labels, logits)
        if self._is_by_value and self._computes_with_labels and self._class_names:
            values = np.array(self._class_names, float)
            return values[labels], values[predicted]
        return labels, predicted

    def _extra_arguments(self, labels: np.ndarray, logits: np.ndarray) -> dict[str, np.ndarray]:
        (function,) = self.source
        # A function may ask for more inputs after its first two, as `f(y, predicted, probs)` does.
        # It always gets `logits`, but any other of the `INPUTS` only if that has no default.
        return {
            name: INPUTS[name](labels, logits)
            for name, parameter in list(parameters(function).items())[2:]
            if name == "logits" or (name in INPUTS and parameter.default is parameter.empty)
        }

    def measure(self, labels: np.ndarray, logits: np.ndarray) -> Mapping[str, float]:
        (function,) = self.source
        extra = self._extra_arguments(labels, logits)
        try:
            value = function(*self._arguments(labels, logits), **extra, **self._call_options)
        except (AttributeError, TypeError, ValueError) as error:
            if _has_passed_arrays_to_torchmetrics(error):
                raise ValueError(_USE_TENSORS) from error
            raise
        return {self.columns[0]: value}

    def _on_rows(self, labels: np.ndarray, logits: np.ndarray) -> _RowMetric:
        # All samples are converted together, because a few regression targets can look binary.
        first, second = self._arguments(labels, logits)
        extra = self._extra_arguments(labels, logits)
        function = partial(self.source[0], **self._call_options)

        def measure(rows: np.ndarray) -> dict[str, float]:
            selected = {name: values[rows] for name, values in extra.items()}
            return {self.columns[0]: float(function(first[rows], second[rows], **selected))}

        return measure

    def _vectorized(self, num_classes: int) -> SiteMetric | None:
        (function,) = self.source
        inner = _unwrap(function)
        # A user's wrapper can have the name and module of a scikit-learn function.
        original: Any = getattr(sys.modules.get("sklearn.metrics"), inner.__name__, None)
        if original is None or inner is not original:
            return None
        defaults = parameters(inner)
        given = getattr(function, "keywords", {}) | self._call_options
        changed = {
            name: value
            for name, value in given.items()
            if repr(value) != repr(defaults[name].default)
        }
        return vectorized(inner.__name__, changed, num_classes)


class _NamedInputFunction(_Function):
    """Adapter for a metric function whose inputs are chosen by its parameter names.

    It handles functions that take probabilities or logits, and functions that take the labels as
    their second argument.
    """

    def _arguments(self, labels: np.ndarray, logits: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        names = list(parameters(self.source[0]))
        if names[0] in INPUTS or _labels_come_second(names):
            # A first parameter with an unknown name, such as `preds`, gets the predictions.
            convert = INPUTS.get(names[0], predictions)
            return convert(labels, logits), labels  # as in f(probs, y) or f(preds, target)
        # Otherwise, `_wrap_function` has chosen this adapter because the second name is in
        # `INPUTS`.
        convert = INPUTS[names[1]]
        return labels, convert(labels, logits)  # as in f(y, probs)


class _SklearnScoreFunction(_Function):
    """Adapter for a scikit-learn metric that takes probabilities or scores, such as ROC AUC."""

    def measure(self, labels: np.ndarray, logits: np.ndarray) -> Mapping[str, float]:
        (function,) = self.source
        (name,) = self.columns
        # `call_sklearn` adapts the scores to options such as `average`, so it needs the values of
        # all options, including those that are left at their defaults.
        defaults = {key: value.default for key, value in list(parameters(function).items())[2:]}
        return {name: call_sklearn(function, name, labels, logits, defaults | self._call_options)}

    def _on_rows(self, labels: np.ndarray, logits: np.ndarray) -> _RowMetric:
        return Metric._on_rows(self, labels, logits)
