"""Which of a client's personal models is scored."""

import pytest
import torch

import fedscale as fs
from fedscale.engine import problems
from tests.support import tabular


@pytest.mark.parametrize("monitor", ["loss", "score"])
def test_each_local_client_keeps_its_best_round_and_the_loss_breaks_ties(monitor):
    class Recording(fs.Algorithm.class_for("local_only")):
        def client_update(self, client, message):
            super().client_update(client, message)
            client.state[client.round] = [*client.model.state_dict().values()]
            return {}

    keys = {"backbone.name": "linear", "rounds": 6, "local.lr": 3, "regime.participation": 1}
    keys |= {"early_stopping.monitor": monitor, "early_stopping.fraction": 0.4, "eval_every": 6}
    config = tabular.config("local_only", 4, **keys)
    history = fs.run(config.replace({"algorithm": Recording()}))
    run = fs.run(config)
    dataset = config.data.load()
    partition, _ = problems.partition_data(config, dataset)
    x, y = map(torch.as_tensor, tabular.dataset(40)[0])
    chosen = set()
    for client in range(4):
        rows = partition.validation[client].copy()
        state = history.client_state(client)
        logits = [torch.nn.functional.linear(x[rows], *state[round]) for round in range(1, 7)]
        losses = [torch.nn.functional.cross_entropy(outputs, y[rows]) for outputs in logits]
        errors = [int((outputs.argmax(1) != y[rows]).sum()) for outputs in logits]
        ranks = losses if monitor == "loss" else list(zip(errors, losses, strict=True))
        best = ranks.index(min(ranks))
        torch.testing.assert_close(fs.load_model(run, client)(x[rows]), logits[best])
        chosen.add(best)
    assert len(chosen) > 1


@pytest.mark.parametrize("method", ["fedavg_ft", "fedbabu"])
@pytest.mark.parametrize("schedule", [{"local.lr_schedule": "cosine"}, {"local.decay": 0.3}])
def test_fine_tuning_uses_the_undecayed_rate(method, schedule):
    config = tabular.config(method, 4, **schedule, **{"backbone.name": "mlp", "eval_every": 4})

    x = torch.as_tensor(tabular.dataset(40)[0][0])

    def logits(changes):
        return fs.load_model(fs.run(config.replace(changes)), 0)(x)

    default = logits({})
    torch.testing.assert_close(default, logits({"algorithm.finetune_lr": config.local.lr}))
    assert not torch.allclose(default, logits({"algorithm.restart_lr": False}), atol=0.01)
