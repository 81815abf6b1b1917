"""Pretraining of `skills`: synthetic scenes, training loop and weights file."""

import numpy as np
import pytest
import torch
from click.testing import CliRunner

from fedscale.core.seeds import stream
from fedscale.data import scenes as catalogued
from fedscale.models.base import Nano, Skills
from fedscale.models.pretrained import weights
from tools.pretraining import formula, scenes, skills
from tools.pretraining.skills import Recipe, Student

TINY = Recipe(steps=2, part=3, objects=40, warmup=1)


@pytest.fixture(scope="module")
def objects():
    return scenes.objects(formula.make_shapes(0), 0, 1000)


@pytest.fixture(scope="module")
def batch(objects):
    return scenes.compose(objects, stream(0, "pretrain", 1), 4000)


def relevant(batch):
    """Return a mask (B, 10) of the attributes that select each scene's target."""
    named = np.zeros((len(batch.count), scenes.ATTRIBUTES), bool)
    for row, (marks, count) in enumerate(zip(batch.relevant, batch.count, strict=True)):
        named[row, marks[:count]] = True
    return named


@pytest.mark.slow
def test_exactly_one_object_has_relevant_attributes(batch):
    assert batch.images.shape == (4000, 3, 32, 32)
    assert batch.images.min() >= 0 and batch.images.max() <= 1
    assert (batch.marks[..., : scenes.HUES].sum(2) == 1).all(), "an object has one hue"
    matches = (batch.marks.numpy() & relevant(batch)[:, None]).any(2)
    assert (matches.sum(1) == 1).all()
    assert np.array_equal(matches.argmax(1), batch.place.numpy())
    assert set(batch.count) == {1, 2, 3, 4}


@pytest.mark.slow
@pytest.mark.parametrize("mark", range(scenes.HUES))
def test_hue_alone_does_not_reveal_the_target(batch, mark):
    """An object with a unique hue is the target about as often as chance predicts."""
    has = batch.marks[..., mark]
    alone = has.sum(1) == 1
    target_rate = (has.float().argmax(1) == batch.place)[alone].float().mean()
    assert 0.15 < target_rate < 0.4


@pytest.mark.slow
def test_scenes_depend_only_on_the_random_stream(objects):
    first, second = (scenes.compose(objects, stream(0, "pretrain", 5), 8) for _ in range(2))
    other = scenes.compose(objects, stream(0, "pretrain", 6), 8)
    assert torch.equal(first.images, second.images) and torch.equal(first.marks, second.marks)
    assert not torch.equal(first.images, other.images)


@pytest.mark.slow
def test_objects_differ_from_the_evaluation_images(objects):
    generated = objects.grey.flatten(1).float() / 255
    for train in (True, False):
        theirs = torch.from_numpy(catalogued._objects(train)[0]).flatten(1).float() / 255
        nearest = torch.cdist(generated, theirs).min(1).values / 16
        visible = generated.std(1) > 0.1
        assert nearest[visible].min() > 0.02, "root mean square difference of grey levels"


def test_cls_only_block_matches_the_full_block():
    student = Student(0)
    x = torch.randn(3, 21, 192, generator=torch.Generator().manual_seed(0))
    block = student.body.blocks[-1]
    assert torch.allclose(skills._apply_block_to_cls(block, x), block(x)[:, 0], atol=1e-5)


def test_quadrants_are_means_of_their_patches():
    patches = torch.arange(16.0).view(1, 16, 1)
    means = skills._quadrants(torch.cat([torch.full((1, 5, 1), 99.0), patches], 1))
    assert means.flatten().tolist() == [2.5, 4.5, 10.5, 12.5]


@pytest.mark.slow
def test_tokens_cover_every_relevant_attribute(batch):
    student = Student(0)
    tokens = student.tokens(batch, 8, 0.0, stream(0, "pretrain", 2)).detach()
    assert tokens.shape == (4000, 8, 192)
    learnt = student.marks.detach().flatten(0, 1)
    mark = (tokens.flatten(0, 1) @ learnt.T).argmax(1).view(4000, 8).numpy() // skills.VARIANTS
    assert set(map(bytes, tokens[:9].flatten(0, 1).numpy())) <= set(map(bytes, learnt.numpy()))
    named = np.zeros((4000, scenes.ATTRIBUTES), bool)
    np.put_along_axis(named, mark, True, 1)
    assert np.array_equal(named, relevant(batch))


@pytest.mark.slow
def test_training_does_not_depend_on_threads():
    before = torch.random.get_rng_state(), torch.get_num_threads()
    one, two = (skills.train(TINY, threads=count).state_dict() for count in (1, 2))
    assert all(torch.equal(one[key], two[key]) for key in one)
    assert not torch.equal(one["cls_token"], Nano().module().cls_token)
    assert torch.equal(before[0], torch.random.get_rng_state())
    assert before[1] == torch.get_num_threads()


def test_learning_rate_warms_up_and_decays_to_zero():
    recipe = Recipe(steps=1000, warmup=100)
    rates = [recipe.rate(step) for step in range(1, 1001)]
    assert np.argmax(rates) == 99 and rates[-1] == pytest.approx(0, abs=1e-12)


@pytest.mark.slow
def test_command_writes_loadable_weights_with_metadata(tmp_path, monkeypatch, objects):
    monkeypatch.setattr(scenes, "objects", lambda *_: objects)
    out = tmp_path / "new" / "w.safetensors"
    done = CliRunner().invoke(skills.main, ["--steps", "1", "--seed", "3", "--out", str(out)])
    assert done.exit_code == 0, done.output
    notes = weights.read_metadata(out)
    assert notes["steps"] == "1 of 1" and notes["seed"] == "3"
    assert "--steps 1 --seed 3" in notes["command"] and notes["torch"] == torch.__version__
    assert Skills(weights=str(out)).module().pos_embed.dtype == torch.float32


def test_bundled_weights_match_the_recipe():
    file = weights.ASSETS / "skills.safetensors"
    notes = weights.read_metadata(file)
    recipe = Recipe()
    assert notes["command"].endswith(f"skills --steps {recipe.steps} --seed {recipe.seed}")
    assert notes["steps"] == f"{recipe.steps} of {recipe.steps}"
    assert file.stat().st_size < 5 * 2**20
    shipped, start = Skills().module().state_dict(), Nano().module().state_dict()
    assert shipped.keys() == start.keys()
    # Training started from `nano`, so the weights are still correlated.
    key = "blocks.0.mlp.fc1.weight"
    both = torch.stack([shipped[key].flatten(), start[key].flatten()])
    assert 0.2 < torch.corrcoef(both)[0, 1] < 0.999
