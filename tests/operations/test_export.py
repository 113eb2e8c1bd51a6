"""The files that ``gradientmail export`` writes, read by the format's own library."""

import errno
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from tests.promises.test_recorded_programs import RECORDED
from tests.session.models import QUICK, net

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.operations import export as module


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """A run of some rounds in which every parameter goes up by one a step."""
    model = net()
    with gm.Session(
        model,
        tmp_path / "run",
        algorithm=gm.DiLoCo(2, 2, overlap_steps=0, outer_lr=1.0, outer_momentum=0.0),
        callbacks=(),
        **QUICK,
    ) as session:
        for _ in range(12):
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(1)
            session.step(samples=1)
    return tmp_path / "run"


def aligned(run: Path) -> dict[str, torch.Tensor]:
    model = net()
    gm.align(model, run)
    return {name: value.detach() for name, value in model.named_parameters()}


def same(left: Mapping[str, torch.Tensor], right: Mapping[str, torch.Tensor]) -> bool:
    return left.keys() == right.keys() and all(torch.equal(left[n], right[n]) for n in left)


def test_a_file_has_the_newest_parameters(
    run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "model.safetensors"
    assert main(["export", str(run), str(out)]) == 0
    assert "4 tensors as of round 11" in capsys.readouterr().out
    assert same(load_file(out), aligned(run))
    with safe_open(out, "pt") as file:
        assert file.metadata() == {"format": "pt", "gradientmail.round": "11"}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["model.safetensors", "run"]


def test_an_earlier_round_while_it_is_kept(
    run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "model.safetensors"
    assert main(["export", str(run), str(out), "--round", "10"]) == 0
    found, newest = load_file(out), aligned(run)
    assert sorted(float((newest[n] - found[n]).max()) for n in found) == [0.0, 0.0, 2.0, 2.0]
    before = out.read_bytes()
    assert main(["export", str(run), str(out), "--round", "2"]) == 1
    assert "is gone: parameters are kept for two rounds" in capsys.readouterr().err
    assert main(["export", str(run), str(out), "--round", "99"]) == 2
    assert out.read_bytes() == before
    assert sorted(path.name for path in tmp_path.iterdir()) == ["model.safetensors", "run"]


def test_a_folder_takes_the_rest_from_the_model_it_began_with(run: Path, tmp_path: Path) -> None:
    """A frozen tensor is copied, even if its name ends like that of a trained one."""
    like, out = tmp_path / "like", tmp_path / "out"
    like.mkdir()
    name, frozen = next(iter(aligned(run).items()))
    save_file({f"frozen.{name}": frozen, **net().state_dict()}, like / "model.safetensors")
    (like / "config.json").write_text("{}")
    (like / "old.bin").write_text("old")
    assert main(["export", str(run), str(out), "--like", str(like)]) == 0
    assert sorted(path.name for path in out.iterdir()) == ["config.json", "model.safetensors"]
    found = load_file(out / "model.safetensors")
    assert torch.equal(found.pop(f"frozen.{name}"), frozen)
    assert same(found, aligned(run))
    assert main(["export", str(run), str(out), "--like", str(tmp_path / "none")]) == 1


def test_a_large_model_has_several_files_and_an_index(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = tmp_path / "out"
    assert main(["export", str(run), str(out)]) == 0  # this file would be loaded instead
    monkeypatch.setattr(module, "SHARD_BYTES", 100)
    assert main(["export", str(run), str(out)]) == 0
    index = json.loads((out / "model.safetensors.index.json").read_text())
    expected = aligned(run)
    assert index["metadata"]["total_size"] == sum(x.numel() * 4 for x in expected.values())
    files = set(index["weight_map"].values())
    assert len(files) > 1
    found = {name: load_file(out / file)[name] for name, file in index["weight_map"].items()}
    assert same(found, expected)
    assert {path.name for path in out.iterdir()} == {*files, "model.safetensors.index.json"}


def test_runs_of_version_010(tmp_path: Path) -> None:
    """Other dtypes and compressed payloads, too."""
    for path in RECORDED.glob("*/run"):
        out = tmp_path / f"{path.parent.name}.safetensors"
        assert main(["export", str(path), str(out)]) == 0
        newest = json.loads((path.parent / "reached.json").read_text())["newest"][1]
        found = load_file(out)
        assert found.keys() == newest.keys()
        for name, values in newest.items():
            assert found[name].flatten().tolist() == pytest.approx(values, rel=1e-5), name


def test_where_no_run_is(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["export", str(tmp_path), str(tmp_path / "x.safetensors")]) == 1
    assert "there is no run in" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_a_run_that_sweeps_meanwhile(run, tmp_path, monkeypatch, capsys):
    find = module._Commits.find

    async def find_then_train(commits):
        await find(commits)
        with gm.Session(model := net(), run, callbacks=(), **QUICK) as session:
            for _ in range(8):
                next(model.parameters()).data.add_(1)
                session.step(samples=1)

    monkeypatch.setattr(module._Commits, "find", find_then_train)
    assert main(["export", str(run), str(tmp_path / "out")]) == 0
    assert same(load_file(tmp_path / "out/model.safetensors"), aligned(run))
    assert "the run went on" in capsys.readouterr().err


def test_mistakes_write_nothing(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("like").mkdir()
    save_file({"other": torch.ones(3)}, "like/model.safetensors")
    for arguments in ("like --like like", "out --like like", "out.pt"):
        assert main(["export", "run", *arguments.split()]) == 2
    assert sorted(path.name for path in tmp_path.iterdir()) == ["like", "run"]
    assert list(load_file("like/model.safetensors")) == ["other"]


def shards(like, names, *, indexed):
    """Save ``net`` in the first shard, and one more tensor in each of the others."""
    like.mkdir()
    held = [net().state_dict(), *({f"extra{n}": torch.ones(1)} for n in range(1, len(names)))]
    for name, tensors in zip(names, held, strict=True):
        save_file(tensors, like / name)
    if indexed:
        files = {key: name for name, tensors in zip(names, held, strict=True) for key in tensors}
        (like / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))


@pytest.mark.parametrize(
    ("form", "indexed"),
    [("model-0000{}-of-00003", True), ("model-0000{}-of-00003", False), ("part{}", True)],
)
def test_a_missing_shard_writes_nothing(run, tmp_path, capsys, form, indexed):
    like, names = tmp_path / "like", [f"{form.format(n)}.safetensors" for n in (1, 2, 3)]
    shards(like, names, indexed=indexed)
    assert main(["export", str(run), str(tmp_path / "whole"), "--like", str(like)]) == 0
    (like / names[1]).unlink()
    assert main(["export", str(run), str(tmp_path / "out"), "--like", str(like)]) == 1
    assert "only 2 of the model's 3 safetensors files" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("unrelated", [False, True])
def test_an_index_without_any_shard_writes_nothing(run, tmp_path, capsys, unrelated):
    like, names = tmp_path / "like", [f"model-0000{n}-of-00002.safetensors" for n in (1, 2)]
    shards(like, names, indexed=True)
    for name in names:
        (like / name).unlink()
    if unrelated:
        save_file({"other": torch.ones(1)}, like / "other.safetensors")
    assert main(["export", str(run), str(tmp_path / "out"), "--like", str(like)]) == 1
    assert "only 0 of the model's 2 safetensors files" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("form", ["model-0000{}-of-00002", "weights.{}"])
def test_an_outdated_index_is_ignored(run, tmp_path, form):
    like, out = tmp_path / "like", tmp_path / "out"
    shards(like, ["1", "2"], indexed=True)
    for name in "12":
        (like / name).rename(like / f"{form.format(name)}.safetensors")
    assert main(["export", str(run), str(out), "--like", str(like)]) == 0
    assert load_file(out / "model.safetensors")["extra1"].tolist() == [1.0]


def test_shards_that_the_index_does_not_name_are_ignored(run, tmp_path):
    like, out = tmp_path / "like", tmp_path / "out"
    shards(like, [f"model-0000{n}-of-00002.safetensors" for n in (1, 2)], indexed=True)
    save_file({"extra1": torch.zeros(1)}, like / "model-00003-of-00003.safetensors")
    assert main(["export", str(run), str(out), "--like", str(like)]) == 0
    assert load_file(out / "model.safetensors")["extra1"].tolist() == [1.0]


def test_a_frozen_tensor_that_the_folder_lacks_gets_a_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    model = torch.nn.Linear(2, 2)
    model.bias.requires_grad_(False)
    gm.Session(model, "run", callbacks=(), **QUICK).close()
    Path("like").mkdir()
    save_file({"weight": model.weight.detach()}, "like/model.safetensors")
    assert main(["export", "run", "out", "--like", "like"]) == 0
    assert "warning: like lacks the untrained bias" in capsys.readouterr().err


def test_all_chat_templates_are_copied_but_no_checkpoint(run, tmp_path):
    like, out = tmp_path / "like", tmp_path / "out"
    for name in ("additional_chat_templates", "checkpoint-5"):
        (like / name).mkdir(parents=True)
    (like / "checkpoint-5/config.json").write_text("{}")
    for text in ("first", "second"):
        (like / "additional_chat_templates/tool_use.jinja").write_text(text)
        assert main(["export", str(run), str(out), "--like", str(like)]) == 0
        assert (out / "additional_chat_templates/tool_use.jinja").read_text() == text
    assert not (out / "checkpoint-5").exists()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize(
    "norm", [torch.nn.utils.spectral_norm, torch.nn.utils.parametrizations.spectral_norm]
)
def test_averaged_vectors_of_spectral_norm_have_length_one(tmp_path, norm, dtype) -> None:
    model, fresh = (norm(torch.nn.Linear(3, 4)).to(dtype) for _ in range(2))
    options = {"algorithm": gm.DiLoCo(1, overlap_steps=0), "buffers": "average", **QUICK}
    wanted = {name: buffer.clone() for name, buffer in model.named_buffers()}
    with gm.Session(model, tmp_path / "run", **options) as session:
        for buffer in model.buffers():
            buffer.mul_(0.5)  # as short as a mean of vectors that point apart
        session.step(samples=1)
    assert main(["export", str(tmp_path / "run"), str(tmp_path / "m.safetensors")]) == 0
    for buffer in fresh.buffers():
        buffer.zero_()  # as after to_empty
    gm.align(fresh, tmp_path / "run", buffers="average")
    for found in (load_file(tmp_path / "m.safetensors"), dict(fresh.named_buffers())):
        torch.testing.assert_close({name: found[name] for name in wanted}, wanted)


def partly_frozen(folder):
    """Train a model with a frozen layer and batch norm, after saving it in ``folder / "base"``."""
    model = torch.nn.Sequential(
        torch.nn.Linear(2, 2).requires_grad_(False), torch.nn.BatchNorm1d(2)
    )
    (folder / "base").mkdir()
    save_file(model.state_dict(), folder / "base/model.safetensors")
    gm.Session(model, folder / "run", callbacks=(), **QUICK).close()
    return str(folder / "run")


def test_an_export_names_the_frozen_weights_that_it_lacks(tmp_path, capsys):
    assert main(["export", partly_frozen(tmp_path), str(tmp_path / "out")]) == 0
    assert "lacks the untrained 0.bias, 0.weight" in capsys.readouterr().err


@pytest.mark.parametrize("out", ["base", "base/model.safetensors"])
def test_an_export_does_not_destroy_the_tensors_that_the_run_lacks(tmp_path, capsys, out):
    assert main(["export", partly_frozen(tmp_path), str(tmp_path / out)]) == 2
    assert "0.bias, 0.weight, 1.num_batches_tracked" in capsys.readouterr().err
    assert len(load_file(tmp_path / "base/model.safetensors")) == 7


def test_an_export_replaces_an_earlier_one_and_a_damaged_file(tmp_path):
    run, out = partly_frozen(tmp_path), tmp_path / "out.safetensors"
    out.write_bytes(b"half")
    assert [main(["export", run, str(out)]) for _ in range(2)] == [0, 0]


def test_an_export_names_the_statistics_that_it_copies(tmp_path, capsys):
    run, like = partly_frozen(tmp_path), str(tmp_path / "base")
    assert main(["export", run, str(tmp_path / "out"), "--like", like]) == 0
    assert "statistics (1.running_mean, 1.running_var)" in capsys.readouterr().err


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_leaves_no_unfinished_files(run, tmp_path, number):
    program = (
        "import signal, sys; from gradientmail.commands import main;"
        "from gradientmail.operations.safetensors_file import Writer;"
        f"signal.signal({number}, signal.SIG_DFL);"
        f"Writer.finish = lambda _: signal.raise_signal({number}); main(sys.argv[1:])"
    )
    command = [sys.executable, "-c", program, "export", str(run), str(tmp_path / "out")]
    assert subprocess.run(command, check=False).returncode == 128 + number
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_a_full_disk_is_named(run, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(module.Writer, "finish", Mock(side_effect=OSError(28, "No space left")))
    assert main(["export", str(run), str(tmp_path / "out")]) == 1
    assert f"{tmp_path / 'out'}: No space left" in capsys.readouterr().err


def test_the_layouts_of_diffusers_and_sentence_transformers_are_kept(run, tmp_path):
    names = {"diffusion_pytorch_model.safetensors", "1_Pooling/config.json"}
    like, out = tmp_path / "like", tmp_path / "out"
    (like / "1_Pooling").mkdir(parents=True)
    (like / "1_Pooling/config.json").write_text("{}")
    save_file(net().state_dict(), like / "diffusion_pytorch_model.safetensors")
    assert main(["export", str(run), str(out), "--like", str(like)]) == 0
    assert {str(path.relative_to(out)) for path in out.rglob("*.*")} == names


def test_an_export_does_not_destroy_frozen_tensors_that_have_other_names_on_disk(tmp_path):
    run, file = partly_frozen(tmp_path), tmp_path / "base/model.safetensors"
    save_file({f"{name}_": value.clone() for name, value in load_file(file).items()}, file)
    assert main(["export", run, str(file.parent)]) == 2


@pytest.mark.parametrize("name", ["adapter_config.json", "diffusion_pytorch_model.safetensors"])
def test_an_export_does_not_hide_behind_old_weights(run, tmp_path, capsys, name):
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / name).write_text("{}")
    assert main(["export", str(run), str(tmp_path / "out")]) == 2
    assert "--like" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "warns"),
    [
        ("lstm.weight_ih_l0", True),
        ("vit.pos_embed", True),
        ("attention.bias", False),
        ("transformer.bias", False),
    ],
)
def test_frozen_weights_are_told_from_masks_by_name(tmp_path, capsys, name, warns):
    model, (part, _, own) = net(), name.partition(".")
    model.add_module(part, torch.nn.Module())
    model.get_submodule(part).register_buffer(own, torch.rand(3, 3))
    gm.Session(model, tmp_path / "run", callbacks=(), **QUICK).close()
    assert main(["export", str(tmp_path / "run"), str(tmp_path / "out")]) == 0
    assert (name in capsys.readouterr().err) == warns


def test_an_export_of_a_part_does_not_replace_the_whole_model(run, tmp_path):
    file = tmp_path / "model.safetensors"
    head = {f"head.{name}": value for name, value in net().state_dict().items()}
    save_file(head | {"body.weight": torch.ones(2)}, file)
    assert main(["export", str(run), str(file)]) == 2
    assert "body.weight" in load_file(file)


def test_two_dots_after_a_link_in_the_target(run, tmp_path):
    (tmp_path / "far/me").mkdir(parents=True)
    (tmp_path / "link").symlink_to(tmp_path / "far/me")
    assert main(["export", str(run), f"{tmp_path}/link/../out"]) == 0
    assert sorted(path.name for path in (tmp_path / "far").iterdir()) == ["me", "out"]


@pytest.mark.parametrize(
    ("other", "status"),
    [("norm.running_mean", 2), ("renamed.frozen", 2), ("lm_head.weight", 0)],
)
def test_a_new_head_does_not_hide_what_an_export_would_delete(run, tmp_path, other, status):
    name, body = next(iter(net().state_dict().items()))
    extra = body.clone() if other == "lm_head.weight" else torch.ones(1)
    save_file({name: body, other: extra}, tmp_path / "model.safetensors")
    assert main(["export", str(run), str(tmp_path / "model.safetensors")]) == status


def test_a_whole_model_is_not_exported_beside_an_old_adapter(run, tmp_path):
    like, out = tmp_path / "like", tmp_path / "out"
    like.mkdir(), out.mkdir()
    save_file(net().state_dict(), like / "model.safetensors")
    (out / "adapter_config.json").write_text("{}")
    assert main(["export", str(run), str(out), "--like", str(like)]) == 2


def test_a_mistyped_like_is_not_blamed_on_the_target(run, tmp_path, capsys):
    (tmp_path / "out").mkdir()
    (tmp_path / "out/adapter_config.json").write_text("{}")
    assert main(["export", str(run), str(tmp_path / "out"), "--like", str(tmp_path / "typo")])
    assert "typo: not a folder" in capsys.readouterr().err


@pytest.mark.parametrize("dtype", [torch.int64, torch.int8, torch.bool, torch.float64])
def test_copied_buffers_of_any_dtype_are_compared(tmp_path, capsys, dtype):
    for like in ("other", "own"):
        model = torch.nn.Linear(2, 2)
        model.register_buffer("mask", (torch.randn(2000) * 2).round().to(dtype))
        (tmp_path / like).mkdir()
        save_file(model.state_dict(), tmp_path / like / "model.safetensors")
    gm.Session(model, tmp_path / "run", callbacks=()).close()
    for like in ("other", "own"):
        paths = [str(tmp_path / name) for name in ("run", "out", like)]
        assert main(["export", *paths[:2], "--like", paths[2]]) == 0
        assert ("untrained mask" in capsys.readouterr().err) == (like == "other")


def test_an_adapter_of_mlx_lm_keeps_its_file_name(run, tmp_path):
    (like := tmp_path / "like").mkdir()
    (like / "adapter_config.json").write_text("{}")
    save_file(aligned(run), like / "adapters.safetensors")
    assert main(["export", str(run), str(tmp_path / "out"), "--like", str(like)]) == 0
    assert same(load_file(tmp_path / "out/adapters.safetensors"), aligned(run))


def test_the_manifest_of_another_run_is_not_copied(run, tmp_path):
    """The first stage of a training saved its model into its own run's folder."""
    like, manifest = tmp_path / "like", (run / "manifest.json").read_bytes()
    like.mkdir()
    save_file(net().state_dict(), like / "model.safetensors")
    for name in (
        "manifest.json",
        "model.onnx_data",
        "model.onnx.data",
        "a.safetensors.bak",
        "a.keras",
    ):
        (like / name).write_text("{}")
    for out in (run, tmp_path / "out"):
        assert main(["export", str(run), str(out), "--like", str(like)]) == 0
    assert (run / "manifest.json").read_bytes() == manifest
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["model.safetensors"]


def two_folders(tmp_path, names):
    """``like`` with a model and ``out`` without. Each of ``names`` holds the name of its folder."""
    like, out = tmp_path / "like", tmp_path / "out"
    for path in (folder / name for folder in (like, out) for name in names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(path.relative_to(tmp_path).parts[0])
    save_file(net().state_dict(), like / "model.safetensors")
    return like, out


@pytest.mark.parametrize("code", ["", "auto_map", "custom_pipelines"])
def test_an_export_loses_no_file_and_loads_as_its_model(run, tmp_path, capsys, code):
    replaced = ["vocab-src.json", "dict.txt", "ds_config.json", "1_Pooling/config.json"]
    own = [".env", "LICENSE", "README.md"]
    (replaced if code else own).append("layers.py")
    like, out = two_folders(tmp_path, replaced + own)
    for folder in (like, out):
        (folder / "config.json").write_text(json.dumps({code: {}}))
    (out / "dict.txt.~1~").write_text("earlier")
    (like / "NOTES.md").touch()
    (out / "NOTES.md").symlink_to("not-fetched")
    for _ in range(2):
        assert main(["export", str(run), str(out), "--like", str(like)]) == 0
    assert {(out / name).read_text() for name in replaced} == {"like"}
    assert {(out / name).read_text() for name in own} == {"out"}
    assert (out / "NOTES.md").is_symlink()
    backups = {str(path.relative_to(out)): path.read_text() for path in out.rglob("*~")}
    assert backups == {f"{name}.~1~": "out" for name in replaced} | {
        "dict.txt.~1~": "earlier",
        "dict.txt.~2~": "out",
    }
    said = capsys.readouterr().err
    assert said.count("renamed to 1_Pooling/config.json.~1~, dict.txt.~2~") == 1
    assert all(f"{name}.~" in said for name in replaced)
    assert "keeps its own .env, LICENSE, NOTES.md" in said


@pytest.mark.parametrize(
    ("name", "text", "old", "gives_way"),
    [
        ("tokenizer_config.json", '{"chat_template": "new"}', "chat_template.jinja", True),
        ("tokenizer_config.json", "{}", "chat_template.jinja", False),
        ("vocab.json", "{}", "tokenizer.json", True),
        ("spm.model", "", "tokenizer.json", True),
        ("vocab.txt", "", "tokenizer.model", True),
        ("vocab.txt", "", "tokenizer.model.v3", True),
        ("vocab.json", "{}", "tokenizer_config.json", True),
        ("tokenizer.json", "{}", "chat_template.jinja", True),
        ("chat_template.jinja", "new", "chat_template.json", True),
        ("chat_template.json", "{}", "chat_template.jinja", True),
        ("chat_template.jinja", "new", "additional_chat_templates/tool_use.jinja", True),
        ("chat_template.jinja", "new", "tokenizer.json", False),
        ("tokenizer_config.json", "{}", "tokenizer.json", False),
        ("preprocessor_config.json", "{}", "processor_config.json", True),
        ("config.json", "{}", "generation_config.json", False),
    ],
)
def test_an_old_file_gives_way_only_if_it_hides_a_new_one(
    run, tmp_path, name, text, old, gives_way
):
    like, out = two_folders(tmp_path, [name])
    (like / name).write_text(text)
    for stays in (not gives_way, True):  # the second time, the user has put it beside the export
        (out / old).parent.mkdir(exist_ok=True)
        (out / old).write_text("out")
        assert main(["export", str(run), str(out), "--like", str(like)]) == 0
        assert (out / old).exists() == stays
    assert (out / f"{old.replace('tokenizer.', 'tokenizer_')}.~1~").exists() == gives_way


def test_an_earlier_tokenizer_with_the_same_vocabulary_gives_way(run, tmp_path):
    like, out = two_folders(tmp_path, ["tokenizer_config.json", "vocab.txt"])
    (out / "vocab.txt").write_text("like")
    (out / "tokenizer.json").write_text("with added tokens")
    assert main(["export", str(run), str(out), "--like", str(like)]) == 0
    assert [path.name for path in out.glob("tokenizer?json*")] == ["tokenizer_json.~1~"]


def test_a_folder_in_the_way_stops_the_export_before_any_change(run, tmp_path, capsys):
    like, out = two_folders(tmp_path, ["config.json"])
    (like / "latest").touch()
    (out / "latest").mkdir()
    assert main(["export", str(run), str(out), "--like", str(like)]) == 1
    assert sorted(path.name for path in out.iterdir()) == ["config.json", "latest"]
    assert (out / "config.json").read_text() == "out"


def test_two_exports_at_once_lose_no_file(run, tmp_path, monkeypatch):
    like, out = two_folders(tmp_path, ["config.json"])
    command, replace = ["export", str(run), str(out), "--like", str(like)], os.replace

    def overtaken(source, target):
        if str(target).endswith("~"):
            monkeypatch.undo()
            with ThreadPoolExecutor() as other:
                assert other.submit(main, command).result() == 0
        replace(source, target)

    monkeypatch.setattr(os, "replace", overtaken)
    monkeypatch.setattr(os, "rename", overtaken)
    assert main(command) == 0
    assert (out / "config.json").read_text() == "like"
    assert "out" in {path.read_text() for path in out.glob("*~")}


def test_the_shards_of_an_earlier_model_go_by_index_and_by_number(run, tmp_path):
    like, out = two_folders(tmp_path, ["config.json"])
    names = ["model.safetensors-1-of-2.safetensors", "../outside.safetensors"]
    for name in (*names, "model-best-of-3.safetensors", "model-00001-of-00002.safetensors"):
        save_file({"other": torch.ones(1)}, out / name)
    index = {"weight_map": dict(zip("ab", names, strict=True))}
    (out / "model.safetensors.index.json").write_text(json.dumps(index))
    assert main(["export", str(run), str(out), "--like", str(like)]) == 0
    left = {path.name for path in out.glob("model*")}
    assert left == {"model.safetensors", "model-best-of-3.safetensors"}
    assert (tmp_path / "outside.safetensors").exists()


def test_a_private_file_is_copied_as_private(run, tmp_path):
    like, _ = two_folders(tmp_path, [".env", "config.json"])
    (like / ".env").chmod(0o600)
    (like / "config.json").chmod(0o444)
    assert main(["export", str(run), str(tmp_path / "new"), "--like", str(like)]) == 0
    assert (tmp_path / "new/.env").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "new/config.json").stat().st_mode & 0o200


class DamagesFirstDownloads(WrappedMailbox):
    def __init__(self, inner):
        super().__init__(inner)
        self.damaged = set()

    async def around(self, call, act):
        answer = await act()
        if answer is not None and call.key.startswith("blobs/") and call.key not in self.damaged:
            self.damaged.add(call.key)
            return bytes(answer)[:-1] + bytes([bytes(answer)[-1] ^ 1])
        return answer


def test_one_damaged_download_is_no_damaged_run(run, tmp_path, monkeypatch, capsys):
    """The advice for a damaged run is to delete rounds."""
    assert main(["verify", str(run)]) == 0
    intact, expected = capsys.readouterr().out, aligned(run)
    real = gm.FilesystemMailbox.get

    class Plain(gm.FilesystemMailbox):
        get = real

    def flaky():
        link = DamagesFirstDownloads(Plain(run))
        monkeypatch.setattr(gm.FilesystemMailbox, "get", lambda _, key: link.get(key))
        return link

    flaky()
    assert same(aligned(run), expected)
    flaky()
    assert main(["export", str(run), str(tmp_path / "m.safetensors")]) == 0
    assert same(load_file(tmp_path / "m.safetensors"), expected)
    capsys.readouterr()
    link = flaky()
    assert main(["verify", str(run)]) == 0
    assert capsys.readouterr().out == intact
    assert link.damaged


def test_a_trainers_output_folder_is_not_taken_for_a_model(run, tmp_path, capsys):
    (tmp_path / "like/checkpoint-20").mkdir(parents=True)
    (tmp_path / "like/checkpoint-20/config.json").write_text("{}")
    assert main(["export", str(run), str(tmp_path / "out"), "--like", str(tmp_path / "like")]) == 0
    said = capsys.readouterr()
    assert "like holds no configuration and no safetensors files" in said.err
    assert "such as checkpoint-20" in said.err
    assert "--like MODEL_FOLDER" not in said.out


@pytest.mark.parametrize("number", [10, 11])
def test_a_damaged_commit_is_named_with_a_way_out(run, tmp_path, capsys, number):
    for path in (run / f"blobs/rounds/{number:010d}").iterdir():
        path.write_bytes(b"cut")
    command = ["export", str(run), str(tmp_path / "m.safetensors")]
    assert main(command) == 1
    said = capsys.readouterr().err
    assert "docs/damaged-mailbox.md" in said
    assert f"--round {number - 1}" in said
    assert main([*command, "--round", str(number - 1)]) == 0


def test_a_round_before_a_damaged_record_can_be_exported(run, tmp_path, capsys):
    before, after = tmp_path / "before.safetensors", tmp_path / "after.safetensors"
    assert main(["export", str(run), str(before), "--round", "9"]) == 0
    (run / "rounds/0000000010.json").write_text("{")
    assert main(["export", str(run), str(after)]) == 1
    assert main(["export", str(run), str(after), "--round", "10"]) == 1
    capsys.readouterr()
    assert main(["export", str(run), str(after), "--round", "9"]) == 0
    assert same(load_file(after), load_file(before))
    assert "warning: rounds/0000000010.json" in capsys.readouterr().err


@pytest.mark.parametrize("command", [["export"], ["report", "-o"]])
def test_an_output_that_is_a_mount_point_is_named(run, tmp_path, monkeypatch, capsys, command):
    out, replace = tmp_path / "m.safetensors", os.replace

    def busy(source, target):
        if Path(target) == out:
            raise OSError(errno.EBUSY, "Device or resource busy", str(source), None, str(target))
        replace(source, target)

    monkeypatch.setattr(os, "replace", busy)
    assert main([command[0], str(run), *command[1:], str(out)]) == 1
    said = capsys.readouterr().err
    assert said.startswith(f"gradientmail: {out}: Device or resource busy")
    assert "mount its folder" in said


def test_a_folder_without_weights_is_named_if_the_run_has_frozen_ones(tmp_path, capsys):
    model = net()
    next(model.parameters()).requires_grad_(False)
    gm.Session(model, tmp_path / "run").close()
    like = tmp_path / "like"
    for step in (500, 1000):
        (like / f"checkpoint-{step}").mkdir(parents=True)
        (like / f"checkpoint-{step}/config.json").write_text("{}")
    command = ["export", str(tmp_path / "run"), str(tmp_path / "out"), "--like", str(like)]
    assert main(command) == 2
    assert "such as checkpoint-1000" in capsys.readouterr().err
    (like / "config.json").write_text("{}")
    assert main(command) == 2
    assert "like holds no safetensors files" in capsys.readouterr().err


def test_a_folder_with_only_a_tokenizer_gives_no_configuration(run, tmp_path, capsys):
    like, _ = two_folders(tmp_path, ["tokenizer_config.json"])
    assert main(["export", str(run), str(tmp_path / "new"), "--like", str(like)]) == 0
    assert "also needs the configuration" in capsys.readouterr().out
