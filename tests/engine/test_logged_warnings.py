"""`fs.run` and `fedscale run` show each of a run's warnings once, as soon as it is known."""

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep.options import run_command
from tests.support import tabular

TOO_MUCH_NOISE = "larger than all its updates together"


class Warns(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        client.warn("100% late" if client.round == 4 else "early")
        return client.loss(outputs, y)


class Fails(fs.Algorithm):
    def client_update(self, client, message):
        assert client.round < 3, "a late failure"
        return super().client_update(client, message)


def test_every_run_logs_each_warning_once(caplog):
    for runs in (1, 2):
        fs.run(tabular.config(Warns, eval_every=1))
        assert caplog.text.count("early") == caplog.text.count("100% late") == runs


def test_too_much_privacy_noise_is_logged_before_the_run_ends(caplog):
    with pytest.raises(Exception, match="a late failure"):
        fs.run(tabular.config(Fails, **{"privacy.name": "gaussian", "privacy.noise": 9}))
    assert caplog.text.count(TOO_MUCH_NOISE) == 1


def test_the_command_prints_a_warning_instead_of_logging_it(caplog, capsys):
    small = "data.name=synthetic backbone.name=linear data.clients=4 rounds=1 local.steps=1"
    assert not run_command(cli, f"run fedavg {small} privacy.noise=9".split())
    assert capsys.readouterr().out.count(TOO_MUCH_NOISE) == 1
    assert TOO_MUCH_NOISE not in caplog.text
