"""`fedscale run` ends with the privacy guarantee of its model."""

from fedscale.cli.main import cli
from fedscale.sweep.options import run_command

RUN = ["run", "fedavg", "data.name=synthetic", "backbone.name=linear", "data.clients=4", "rounds=1"]


def test_a_private_run_states_its_unit_and_budget(capsys):
    assert run_command(cli, [*RUN, "privacy.name=dp_sgd", "privacy.epsilon=2"]) == 0
    guarantee = "sample-level differential privacy (unit: one training sample; ε = 2; δ = 1e-05;"
    assert f"privacy: {guarantee}" in capsys.readouterr().out
