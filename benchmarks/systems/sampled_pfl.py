"""Run a case of population.py in pfl-research, in one process."""

import asyncio

import sampled
import torch
import torch.nn.functional as F
from lockstep import Case, Meter, serve
from pfl.aggregate.simulate import SimulatedBackend
from pfl.aggregate.weighting import WeightByUser
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.pytorch import PyTorchTensorDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel


def run(case: Case, meter: Meter) -> dict[str, float]:
    """Run FedAvg without evaluation."""
    baseline = sampled.load(case)
    meter.start()
    net = baseline.model
    net.loss = lambda x, y, eval=False: F.cross_entropy(net(x), y)
    net.metrics = lambda x, y, eval=False: {}

    class RoundTimer(TrainingProcessCallback):
        def after_central_iteration(self, aggregate_metrics, model, *, central_iteration):
            meter.end_round()
            return False, Metrics()

    data = FederatedDataset(
        lambda client: PyTorchTensorDataset(baseline.data(client), user_id=str(client)),
        get_user_sampler("random", range(case.clients)),
    )
    asyncio.set_event_loop(asyncio.new_event_loop())  # pfl-research expects one to exist.
    FederatedAveraging().run(
        algorithm_params=NNAlgorithmParams(
            central_num_iterations=case.rounds,
            evaluation_frequency=10**6,
            train_cohort_size=case.cohort,
            val_cohort_size=0,
        ),
        backend=SimulatedBackend(data, data, postprocessors=[WeightByUser()]),
        model=PyTorchModel(net, torch.optim.SGD, torch.optim.SGD(net.parameters(), lr=1.0)),
        model_train_params=NNTrainHyperParams(
            local_num_epochs=1,
            local_learning_rate=baseline.lr,
            local_batch_size=baseline.batch_size,
        ),
        model_eval_params=NNEvalHyperParams(local_batch_size=sampled.SAMPLES),
        callbacks=[RoundTimer()],
        send_metrics_to_platform=False,
    )
    return baseline.report(net.state_dict())


if __name__ == "__main__":
    serve(run)
