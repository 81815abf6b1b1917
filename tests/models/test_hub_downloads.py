"""Downloads, cache layouts and exported models, using the real Hub client and a local server."""

import hashlib
import json
import shutil
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import unquote

import numpy as np
import pytest
import timm
import torch
import transformers
from huggingface_hub import constants, hf_hub_download
from safetensors.torch import save
from timm.models._hub import save_for_hf

import fedscale as fs
from fedscale.config import from_json
from fedscale.models import resolve
from fedscale.models.base import ClipB16
from fedscale.models.language import library
from fedscale.models.pretrained import hub, registry, weights
from tests.models.test_backbone import open_clip_state, same, shrunk  # noqa: F401
from tests.models.test_hub import KNOWN, TINY, drawn
from tests.support import languages


class Handler(BaseHTTPRequestHandler):
    """Serves `server.repos`, which maps repository → revision → file name → bytes."""

    def do_GET(self):
        repo, _, rest = self.path[1:].partition("/resolve/")
        revision, _, name = map(unquote, rest.partition("/"))
        body, status = self.server.repos, 200
        headers = {"X-Repo-Commit": hashlib.sha1(revision.encode()).hexdigest()}
        for key, level in ((repo, "Repo"), (revision, "Revision"), (name, "Entry")):
            if key not in body:
                body, status, headers["X-Error-Code"] = b"", 404, f"{level}NotFound"
                break
            body = body[key]
        headers |= {"ETag": self.server.etag(body).hexdigest(), "Content-Length": len(body)}
        self.send_response(status)
        for key, value in headers.items():
            self.send_header(key, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_HEAD(self):
        self.do_GET()

    def log_message(self, *_):
        pass


def forget_models():
    registry.find.cache_clear()
    resolve.resolve_name.cache_clear()


@pytest.fixture(autouse=True)
def server(tmp_path, monkeypatch):
    """Point the Hub client at a local server and an empty cache."""
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.repos, server.etag = {"tiny/vit": {"main": vit_files()}}, hashlib.sha256
        endpoint = f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, endpoint)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", endpoint)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()
    forget_models()


def vit_files(shift=0):
    state = drawn(KNOWN["vit"]["shapes"])
    state["layernorm.bias"] += shift
    config = json.dumps(KNOWN["vit"]["config"]).encode()
    return {"config.json": config, "model.safetensors": save(state)}


def configure(repo="tiny/vit"):
    """Create a configuration as a new process would, without memoized model descriptions."""
    forget_models()
    return fs.preset("fedprompt", rounds=1, **TINY, **{"backbone.name": f"hf:{repo}"})


def link_to_shared_blob(cache):
    """Rearrange a cache as a Xet download does: snapshot → blobs/<SHA-256> → <Xet hash>."""
    (file,) = cache.glob("models--*/snapshots/*/model.safetensors")
    blob, shared = file.resolve(), cache / "blobs/ab" / ("ab" * 32)
    shared.parent.mkdir(parents=True)
    blob.rename(shared)
    blob.symlink_to(f"../../{shared.relative_to(cache)}")
    return shared


@pytest.mark.slow
@pytest.mark.parametrize("etag", [hashlib.sha256, hashlib.sha1])
def test_run_id_and_result_do_not_depend_on_the_cache_layout(server, tmp_path, monkeypatch, etag):
    server.etag = etag
    runs = [fs.run(configure(), workers=0)]
    link_to_shared_blob(tmp_path / "hub")
    runs += [fs.run(configure(), workers=0) for _ in range(2)]
    shutil.copytree(tmp_path / "hub", tmp_path / "copy", symlinks=False)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "copy"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    runs.append(fs.run(configure(), workers=0))
    expected = hashlib.sha256(vit_files()["model.safetensors"]).hexdigest()
    for run in runs:
        assert run.config.run_id == runs[0].config.run_id
        assert run.config.backbone.sha256 == expected
        assert np.array_equal(run.payload["head.weight"], runs[0].payload["head.weight"])


def test_deleting_a_damaged_shared_blob_repairs_the_cache(tmp_path):
    configure().backbone.arrays()
    shared = link_to_shared_blob(tmp_path / "hub")
    shared.write_bytes(shared.read_bytes()[:-8])
    with pytest.raises(weights.WeightsUnavailableError, match=f"delete {shared} to download"):
        configure().backbone.arrays()
    shared.unlink()
    assert configure().backbone.arrays()


def test_users_are_not_told_to_delete_files_in_their_own_folder(tmp_path):
    for name, content in vit_files().items():
        (tmp_path / name).write_bytes(content)
    run = configure(tmp_path)
    (tmp_path / "model.safetensors").write_bytes(b"changed")
    with pytest.raises(weights.WeightsUnavailableError, match="has changed; restore "):
        run.backbone.arrays()


@pytest.mark.parametrize("shrunk", ["clip_b16"], indirect=True)
def test_clip_falls_back_to_open_clip_weights(server, monkeypatch, shrunk):  # noqa: F811
    spec = ClipB16().network
    model = weights.build_random(spec, 5)
    content = save(open_clip_state(model))
    server.repos[spec.repo] = {"main": {"open_clip_model.safetensors": content}}
    assert hub.download_size(spec.repo, spec.file) == len(content)
    assert same(ClipB16().module(), model)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert weights.available(spec)[0] and same(ClipB16().module(), model)


def test_pickled_timm_weights_are_replaced_by_their_safetensors_version(monkeypatch):
    config = timm.models.PretrainedCfg(
        hf_hub_id="a/b", hf_hub_filename="open_clip_pytorch_model.bin"
    )
    monkeypatch.setattr(timm, "get_pretrained_cfg", lambda _: config)
    forget_models()
    assert registry.find("timm:test_vit").file == "open_clip_model.safetensors"


def test_an_unknown_timm_tag_gets_a_suggestion():
    with pytest.raises(registry.UnknownModelError, match=r"did you mean timm:resnet18\.a1_in1k"):
        registry.find("timm:resnet18.a1_in1")


@pytest.mark.parametrize("revision", ["v1", "refs/pr/2"])
def test_a_revision_selects_its_weights(server, monkeypatch, revision):
    server.repos["tiny/vit"][revision] = vit_files(shift=1)
    for offline in (False, True):
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", offline)
        main, other = configure().backbone, configure(f"tiny/vit@{revision}").backbone
        assert main.sha256 != other.sha256
        assert np.array_equal(other.arrays()["norm.bias"], main.arrays()["norm.bias"] + 1)
    with pytest.raises(fs.ConfigError, match="hf download tiny/vit --revision v9"):
        configure("tiny/vit@v9")


INVALID = ["a b/c", "a/b@", "a/b@x@y", "a/b@../x", "a/b--c", "a/b/c", "~no-such-user/b", "a" * 300]


@pytest.mark.parametrize(
    ("repo", "message"),
    [
        *((name, "neither a valid repository name nor a folder") for name in INVALID),
        ("tiny/vit@v9", "has no revision v9"),
        ("tiny/absent", "does not exist or is private"),
    ],
    ids=lambda text: text[:20],
)
def test_bad_names_give_one_line_errors(repo, message):
    with pytest.raises(fs.ConfigError, match=message) as error:
        configure(repo)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize("has_processor", [False, True])
def test_a_vision_model_works_offline_after_hf_download(server, monkeypatch, capsys, has_processor):
    files = server.repos["tiny/vit"]["main"]
    if has_processor:
        files["preprocessor_config.json"] = b'{"image_mean": 0.25}'
    for name in files:
        hf_hub_download("tiny/vit", name)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    run = configure()
    assert run.backbone.arrays() and run.backbone.spec.mean[0] == (0.25 if has_processor else 0.5)
    assert ("assuming that tiny/vit has no preproc" in capsys.readouterr().err) != has_processor
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    assert configure().run_id == run.run_id


def test_a_tokenizer_without_optional_files_works_offline(server, monkeypatch):
    vocabulary = "\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *languages.WORDS])
    files = {"config.json": b'{"model_type": "bert"}', "vocab.txt": vocabulary.encode()}
    files["model.safetensors"] = save({"unused": torch.zeros(1)})
    server.repos["tiny/bert"] = {"main": files}
    for name in files:
        hf_hub_download("tiny/bert", name)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert library.load_tokenizer(registry.find("hf:tiny/bert"))("ba be")["input_ids"] == [
        2,
        5,
        6,
        3,
    ]


@pytest.mark.parametrize(
    ("name", "arguments"),
    [("test_resnet", {}), ("test_vit", {"num_classes": 7, "img_size": 32, "depth": 2})],
)
def test_a_timm_export_gives_the_same_features(tmp_path, name, arguments):
    model = timm.create_model(name, **arguments).eval()
    save_for_hf(model, tmp_path / "model@1", safe_serialization=True)
    backbone = fs.preset("fedavg", **{"backbone.name": f"hf:{tmp_path}/model@1"}).backbone
    x = torch.rand(2, 3, 32, 32)
    expected = model.forward_head(model.forward_features(x), pre_logits=True)
    torch.testing.assert_close(backbone.module()(x), expected)
    assert backbone.build((3, 32, 32), 3, backbone.arrays())(x).shape == (2, 3)


@pytest.fixture
def clip(tmp_path):
    """The folder of a tiny CLIP image encoder, without a processor configuration."""
    config = transformers.CLIPVisionConfig(
        hidden_size=16, intermediate_size=32, num_hidden_layers=2, num_attention_heads=2,
        image_size=16, patch_size=8,
    )  # fmt: skip
    transformers.CLIPVisionModel(config).save_pretrained(tmp_path / "clip")
    return tmp_path / "clip"


CUSTOM = {"image_mean": [0.1, 0.2, 0.3], "image_std": [0.4, 0.3, 0.2]}


@pytest.mark.slow_except("nothing-options0-True", "both-options2-True")
@pytest.mark.parametrize(
    ("saved", "options", "corrected"),
    [
        ("nothing", {}, True),
        ("processor", CUSTOM, True),
        ("both", CUSTOM, True),
        ("image processor", CUSTOM, False),
        ("image processor", {"do_normalize": False}, True),
    ],
)
def test_normalization_matches_the_image_processor(clip, saved, options, corrected):
    processor = transformers.CLIPImageProcessor(**options)
    if saved == "both":
        transformers.CLIPImageProcessor().save_pretrained(clip)
    if saved == "image processor":
        processor.save_pretrained(clip)
    elif saved != "nothing":
        transformers.CLIPProcessor(processor, languages.tokenizer(True)).save_pretrained(clip)
        processor = transformers.CLIPImageProcessor.from_pretrained(clip)
    backbone = configure(clip).backbone
    image = np.random.default_rng(0).integers(256, size=(224, 224, 3), dtype=np.uint8)
    expected = processor(image, return_tensors="pt")["pixel_values"][0].permute(1, 2, 0)
    spec = backbone.spec
    np.testing.assert_allclose((image / 255 - spec.mean) / spec.std, expected, atol=1e-5)
    assert bool(backbone.correction) == corrected


@pytest.mark.slow
def test_wrongly_normalized_runs_are_not_reused_but_their_models_still_load(clip, tmp_path):
    current = configure(clip)
    stored = json.loads(current.json_text())
    stored["backbone"]["code"] = ""
    legacy = from_json(json.dumps(stored))
    assert legacy.run_id != current.run_id == from_json(current.json_text()).run_id
    for config, std in ((legacy, 0.5), (current, 0.26862954)):
        fs.save_model(fs.run(config, workers=0), tmp_path / f"{std}.safetensors")
        assert fs.load_model(tmp_path / f"{std}.safetensors").image_format["std"][0] == std
