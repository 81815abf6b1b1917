"""The names under which run IDs hash the public definitions and the built-in components.

A custom component's ID covers the names of the definitions that it uses. Add an entry when one of
them moves, and never change a value. The old paths cannot be imported.
"""

from fedscale._introspection.classes import PACKAGE

HASHED_AS = {
    "_saved.models.export_adapter": "engine.saved_models.export_adapter",
    "_saved.models.load_model": "engine.saved_models.load_model",
    "_saved.models.save_model": "engine.saved_models.save_model",
    "_saved.runs.load_run": "engine.api.load_run",
    "algorithms._runtime.addressing.To": "algorithms._addressing.To",
    "algorithms._runtime.averaging.average": "algorithms._averaging.average",
    "algorithms._runtime.base.Algorithm": "algorithms._base.Algorithm",
    "algorithms._runtime.parties.Client": "algorithms._parties.Client",
    "algorithms._runtime.parties.Server": "algorithms._parties.Server",
    "algorithms._runtime.parties.Update": "algorithms._parties.Update",
    "data.component.Data": "data.part.Data",
    "engine.errors.DivergedError": "engine.errors.Diverged",
    "engine.pools.WorkerLostError": "engine.pools.WorkerLost",
    "engine.pools.WorkerStartError": "engine.pools.NotStarted",
    "graphs.topology.NotConnectedError": "graphs.topology.NotConnected",
    "metrics._component.F1": "heads.metric.F1",
    "metrics._component.Metric": "heads.metric.Metric",
    "metrics._component._Function": "heads.metric._Function",
    "metrics._component._NamedInputFunction": "heads.metric._NamedInputFunction",
    "metrics._component._SklearnScoreFunction": "heads.metric._SklearnScoreFunction",
    "models.base.BackboneWithWeights": "models.base.Stored",
    "models.factories.CallableComponent": "models.made.Called",
    "models.full.augment.crops_and_flips": "models.whole.augment.crops_and_flips",
    "models.full.custom.FactoryBackbone": "models.whole.own.Made",
    "models.full.custom.InstanceBackbone": "models.whole.own.Given",
    "models.full.custom.ModuleBackbone": "models.whole.own.Own",
    "models.full.lstm.LSTM": "models.whole.lstm.LSTM",
    "models.full.lstm._LeafLSTM": "models.whole.lstm._LeafLSTM",
    "models.full.mlp.Linear": "models.whole.mlp.Linear",
    "models.full.mlp.MLP": "models.whole.mlp.MLP",
    "models.language.component.Language": "models.language.part.Language",
    "models.named.HuggingFaceBackbone": "models.named.OfHub",
    "models.named.HuggingFaceVisionBackbone": "models.named.OfHubForPictures",
    "models.named.PretrainedBackbone": "models.named.Published",
    "models.named.PretrainedVisionBackbone": "models.named.Named",
    "steps.step.Step": "part.Step",
    "tasks.causal_lm.Tokens": "tasks.tokens.Tokens",
    "tasks.classification.Classification": "tasks.classes.Classes",
    "tasks.regression.Regression": "tasks.numbers.Numbers",
}


def stable_name(module: str, qualname: str) -> str:
    """Return the dotted name of a definition, or of a member of it, as run IDs spell it."""
    package, _, path = module.partition(".")
    name, dot, member = qualname.partition(".")
    if package == PACKAGE and (hashed := HASHED_AS.get(f"{path}.{name}")):
        return f"{PACKAGE}.{hashed}{dot}{member}"
    return f"{module}.{qualname}"
