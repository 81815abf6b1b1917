"""DP-SGD on a language model's LoRA adapters."""

import pytest

import fedscale as fs
from tests.support.dp_sgd import assert_round_equals, sample_loop


@pytest.mark.slow
def test_adapters_equal_those_of_a_per_sample_loop(configure):
    settings = {"privacy.name": "dp_sgd", "privacy.noise": 0, "privacy.clip": 0.05, "local.lr": 1}
    assert_round_equals(sample_loop, configure("llama", settings))


@pytest.mark.slow
def test_a_private_adapter_is_exported_without_hashes(configure, tmp_path):
    config = configure("llama", {"privacy.name": "dp_sgd", "privacy.noise": 1})
    run = fs.run(config)
    fs.save_model(run, tmp_path / "model.safetensors")
    fs.export_adapter(run, tmp_path / "from_run")
    fs.export_adapter(tmp_path / "model.safetensors", tmp_path / "from_file")
    exported = [tmp_path / "model.safetensors", *tmp_path.glob("from_*/*")]
    content = b"".join(path.read_bytes() for path in exported)
    for digest in (config.data.sha256, config.privacy.sha256, config.run_id.split("-")[-1]):
        assert digest[:12].encode() not in content


@pytest.mark.slow
def test_a_personal_adapter_without_noise_is_not_exported(configure, tmp_path):
    settings = {"privacy.noise": 1, "merge.head": "local"}
    with pytest.raises(fs.ConfigError, match="personal models"):
        fs.export_adapter(fs.run(configure("bert", settings)), tmp_path / "adapter")
