"""Run the workload in pfl-research under torchrun. Usage: pfl_research.py WORKLOAD RESULT"""

import asyncio
import os
import sys
import time

import torch
import torch.nn.functional as F
import workload
from pfl.aggregate.simulate import SimulatedBackend
from pfl.aggregate.weighting import WeightByUser
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.pytorch import PyTorchTensorDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
from pfl.metrics import Metrics, Weighted
from pfl.model.pytorch import PyTorchModel


class Net(workload.Net):
    """The model with the methods that pfl requires."""

    def loss(self, x, y, eval=False):
        """Return the mean cross-entropy."""
        return F.cross_entropy(self(x), y)

    @torch.no_grad()
    def metrics(self, x, y, eval=False):
        """Return the loss as a metric."""
        return {"loss": Weighted(self.loss(x, y).item() * len(y), len(y))}


class RoundTimer(TrainingProcessCallback):
    """A callback that records when each round ends."""

    def __init__(self):
        self.times = []

    def after_central_iteration(self, aggregate_metrics, model, *, central_iteration):
        """Record the time and continue training."""
        self.times.append(time.perf_counter())
        return False, Metrics()


def main(path, result):
    """Run all rounds."""
    work, timer, net = workload.load(path), RoundTimer(), Net()
    net.load_state_dict({name: torch.from_numpy(v) for name, v in work.first.items()})
    model = PyTorchModel(net, torch.optim.SGD, torch.optim.SGD(net.parameters(), lr=1.0))

    def user(client):
        return PyTorchTensorDataset(work.data(len(timer.times), client), user_id=str(client))

    data = FederatedDataset(user, get_user_sampler("minimize_reuse", range(work.clients)))
    asyncio.set_event_loop(asyncio.new_event_loop())  # pfl-research expects one to exist.
    FederatedAveraging().run(
        algorithm_params=NNAlgorithmParams(
            central_num_iterations=work.rounds,
            evaluation_frequency=10**6,
            train_cohort_size=work.clients,
            val_cohort_size=0,
        ),
        backend=SimulatedBackend(data, data, postprocessors=[WeightByUser()]),
        model=model,
        model_train_params=NNTrainHyperParams(
            local_num_epochs=1, local_learning_rate=work.lr, local_batch_size=work.batch
        ),
        model_eval_params=NNEvalHyperParams(local_batch_size=work.order.shape[2]),
        callbacks=[timer],
        send_metrics_to_platform=False,
    )
    if int(os.environ.get("RANK", 0)) == 0:
        workload.save(result, timer.times, workload.arrays(net))
    if torch.distributed.is_initialized():  # An open process group can abort at exit.
        torch.distributed.barrier()
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
