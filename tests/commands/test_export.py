"""The files that ``gradientmail export`` writes, read by the format's own library."""

import json
import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from tests.promises.programs import PROGRAMS
from tests.promises.test_recorded_programs import RECORDED
from tests.session.models import QUICK
from torch import nn

import gradientmail as gm
from gradientmail.utils import safetensors_file

MODULES = json.dumps([{"path": ""}, {"path": "1_Pooling"}])
SPECTRAL_NORMS = [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm]


def net():
    return nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2))


def train(model, steps=0, folder="run"):
    """Each trained parameter goes up by one in a step, and each step is a round."""
    algorithm = gm.DiLoCo(2, 2, overlap_steps=0, outer_lr=1.0, outer_momentum=0.0)
    with gm.Session(model, folder, algorithm=algorithm, callbacks=(), **QUICK) as session:
        for _ in range(steps):
            for parameter in model.parameters():
                parameter.data += parameter.requires_grad
            session.step(samples=1)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    train(model := net(), 12, folder := tmp_path_factory.mktemp("trained"))
    gm.align(model, folder)
    return folder, model.state_dict()


@pytest.fixture
def newest(trained):
    """The parameters of the run in the folder ``run``, which has 12 rounds."""
    shutil.copytree(trained[0], "run")
    return dict(trained[1])


def write(files):
    """Create files from texts, and from dicts of tensors."""
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(content) if isinstance(content, str) else save_file(content, name)


def names_in(folder):
    return {str(x.relative_to(folder)) for x in Path(folder).rglob("*") if not x.is_dir()}


def assert_holds(file, tensors):
    torch.testing.assert_close(load_file(file), dict(tensors), rtol=0, atol=0)


# The run's parameters


def test_a_file_has_the_newest_parameters(newest, cli):
    assert cli("export run m.safetensors").status == 0
    assert_holds("m.safetensors", newest)
    with safe_open("m.safetensors", "pt") as file:
        assert file.metadata() == {"format": "pt", "gradientmail.round": "11"}
    assert sorted(path.name for path in Path().iterdir()) == ["m.safetensors", "run"]


def test_a_file_has_tied_parameters_and_shared_modules_under_each_name(cli):
    def tied():
        model = nn.Sequential(nn.Embedding(5, 4), twice := nn.Linear(4, 4), twice, nn.Linear(4, 5))
        model[3].weight = model[0].weight
        return model

    train(model := tied(), 2)
    assert [cli(f"export run {out}").status for out in ("m.safetensors", "out") * 2] == [0] * 4
    (fresh := tied()).load_state_dict(load_file("m.safetensors"))
    torch.testing.assert_close(fresh.state_dict(), model.state_dict())
    assert_holds("out/model.safetensors", model.named_parameters())


def test_an_earlier_round_can_be_exported_while_it_is_kept(newest, cli):
    assert cli("export run m.safetensors --round 10").status == 0
    found = load_file("m.safetensors")
    assert sorted(round(float((newest[n] - found[n]).max())) for n in found) == [0, 0, 2, 2]
    assert [cli(f"export run m.safetensors --round {n}").status for n in (2, 99)] == [1, 2]
    assert_holds("m.safetensors", found)


def test_a_large_model_has_several_files_and_an_index(newest, cli, monkeypatch):
    assert cli("export run out").status == 0  # this file would be loaded instead
    monkeypatch.setattr(safetensors_file, "SHARD_BYTES", 60)
    assert cli("export run out").status == 0
    index = json.loads(Path("out/model.safetensors.index.json").read_text())
    assert index["metadata"]["total_size"] == sum(x.numel() * 4 for x in newest.values())
    assert names_in("out") == {*index["weight_map"].values(), "model.safetensors.index.json"}
    found = {name: load_file(f"out/{file}")[name] for name, file in index["weight_map"].items()}
    torch.testing.assert_close(found, newest)


@pytest.mark.parametrize("recorded", RECORDED, ids=lambda path: "-".join(path.parts[-2:]))
@pytest.mark.one_case
def test_the_runs_of_releases_are_exported(recorded, cli):
    assert cli(f"export {recorded / 'run'} m.safetensors").status == 0
    found = load_file("m.safetensors")
    expected = json.loads((recorded / "reached.json").read_text())["newest"][1]
    parameters = PROGRAMS[recorded.name].net().named_parameters()
    frozen = {name for name, parameter in parameters if not parameter.requires_grad}
    holds_frozen = (recorded / "run/blobs/states").exists()
    assert found.keys() == expected.keys() - (set() if holds_frozen else frozen)
    for name, tensor in found.items():
        assert tensor.flatten().tolist() == pytest.approx(expected[name], rel=1e-5), name


def test_a_run_that_sweeps_during_the_export_gives_its_newer_parameters(newest, cli, monkeypatch):
    shutil.copytree("run", "later")
    train(model := net(), 8, "later")
    gm.align(model, "later")

    def overtaken(box, key, get=gm.FilesystemMailbox.get):
        if key.startswith("blobs/") and Path("later").exists():
            shutil.rmtree("run")
            Path("later").rename("run")
        return get(box, key)

    monkeypatch.setattr(gm.FilesystemMailbox, "get", overtaken)
    assert "warning" in cli("export run out").err
    assert_holds("out/model.safetensors", model.state_dict())


def test_one_damaged_download_does_not_fail_the_export(newest, cli, monkeypatch):
    damaged = set()

    async def flaky(box, key, get=gm.FilesystemMailbox.get):
        data = await get(box, key)
        if key.startswith("blobs/") and key not in damaged:
            damaged.add(key)
            return bytes(len(data))
        return data

    monkeypatch.setattr(gm.FilesystemMailbox, "get", flaky)
    for line in ("export run m.safetensors", "verify run --backend none"):
        damaged.clear()
        assert (cli(line).status, bool(damaged)) == (0, True)
    assert_holds("m.safetensors", newest)


@pytest.mark.parametrize("damaged", ["blobs/rounds/0000000010/*", "rounds/0000000010.json"])
def test_the_round_before_damage_can_be_exported(damaged, newest, cli):
    assert cli("export run before.safetensors --round 9").status == 0
    for path in Path("run").glob(damaged):
        path.write_bytes(b"cut")
    ended = cli("export run after.safetensors")
    assert (ended.status, "0000000010" in ended.err) == (1, True)
    assert cli("export run after.safetensors --round 9").status == 0
    assert_holds("after.safetensors", load_file("before.safetensors"))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("norm", SPECTRAL_NORMS)
@pytest.mark.one_case
def test_export_and_align_normalize_the_vectors_of_spectral_norm_and_no_others(norm, dtype, cli):
    model, fresh = (norm(nn.Linear(3, 4)).to(dtype) for _ in range(2))
    wanted = {name: buffer.clone() for name, buffer in model.named_buffers()}
    for module in (model, fresh):
        module.register_buffer("gate_u", torch.tensor([0.0, 1.0], dtype=dtype))
    wanted["gate_u"] = model.gate_u / 2
    options = {"algorithm": gm.DiLoCo(1, overlap_steps=0), "buffers": "average", **QUICK}
    with gm.Session(model, "run", **options) as session:
        for buffer in model.buffers():
            buffer.mul_(0.5)  # as short as a mean of vectors that point apart
        session.step(samples=1)
    assert cli("export run m.safetensors").status == 0
    gm.align(fresh, "run", buffers="average")
    for found in (load_file("m.safetensors"), dict(fresh.named_buffers())):
        torch.testing.assert_close({name: found[name] for name in wanted}, wanted)


# The tensors of --like


def partly_frozen():
    """A run with a frozen layer and batch norm, whose model is saved in the folder ``base``."""
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.BatchNorm1d(2))
    write({"base/model.safetensors": model.state_dict()})
    train(model, 2)
    gm.align(model, "run")
    return model.state_dict()


def test_untrained_tensors_are_named_or_copied(cli):
    whole = partly_frozen()
    assert "0.bias, 0.weight" in cli("export run part").err
    assert cli("export run out --like base").err == ""
    assert_holds("out/model.safetensors", whole)


def test_a_frozen_weight_that_the_folder_lacks_is_named(cli):
    saved = partly_frozen()
    del saved["0.weight"]
    write({"base/model.safetensors": saved, "empty/config.json": "{}"})
    endings = [cli(f"export run out --like {like}") for like in ("empty", "base")]
    assert [(ending.status, "0.weight" in ending.err) for ending in endings] == [
        (2, True),
        (0, True),
    ]


@pytest.mark.parametrize("dtype", [torch.int64, torch.bool, torch.float64, torch.bfloat16])
def test_untrained_tensors_of_another_model_get_a_warning(dtype, cli):
    for like in ("other", "own"):
        (model := net()).register_buffer("mask", (torch.randn(2000) * 2).round().to(dtype))
        write({f"{like}/model.safetensors": model.state_dict()})
    train(model)
    warned = ["mask" in cli(f"export run out --like {like}").err for like in ("other", "own")]
    assert warned == [True, False]


@pytest.mark.parametrize(
    ("saved_as", "exported_as"),
    [
        ("body.{}", "body.{}"),
        ("{}_on_disk", "{}"),  # as many elements under other names
    ],
)
def test_no_old_copy_of_a_trained_tensor_stays(saved_as, exported_as, newest, cli):
    old = net().state_dict()
    write({"like/model.safetensors": {saved_as.format(x): old[x] for x in old}})
    assert cli("export run out --like like").status == 0
    assert_holds("out/model.safetensors", {exported_as.format(x): newest[x] for x in newest})


def test_an_old_checkpoint_has_other_names_for_layer_norm(cli):
    train(model := nn.ModuleDict({"LayerNorm": nn.LayerNorm(2)}))
    pooler = {"pooler": torch.ones(3)}
    old = {"LayerNorm.gamma": torch.rand(2), "LayerNorm.beta": torch.rand(2)}
    write({"like/model.safetensors": old | pooler})
    assert cli("export run out --like like").status == 0
    assert_holds("out/model.safetensors", model.state_dict() | pooler)


@pytest.mark.parametrize(
    ("changes", "status", "copied"),
    [
        ({"frozen.0.weight": torch.ones(4, 3)}, 0, ["frozen.0.weight"]),
        ({"lm_head.weight": "0.weight"}, 0, []),
        ({"1.weight": None, "1.bias": None}, 0, []),
        ({"1.weight": None, "1.bias": None, "head.weight": torch.ones(3, 4)}, 2, None),
        ({"1.weight": torch.ones(3, 4)}, 2, None),
    ],
    ids=["more", "a tied copy", "no head", "another head", "another shape"],
)
def test_a_folder_that_differs_from_the_run_is_completed_or_refused(
    changes, status, copied, newest, cli
):
    saved = dict(net().state_dict())
    saved |= {name: saved[x].clone() if isinstance(x, str) else x for name, x in changes.items()}
    write({"like/model.safetensors": {name: x for name, x in saved.items() if x is not None}})
    assert cli("export run out --like like").status == status
    if status:
        assert not Path("out").exists()
    else:
        assert_holds("out/model.safetensors", newest | {name: saved[name] for name in copied})


@pytest.mark.parametrize("lost", [None, "model-2-of-2.safetensors", "model.safetensors.index.json"])
def test_shards_are_read_by_their_index(lost, newest, cli):
    extra = {"extra": torch.ones(1)}
    shards = {"model-1-of-2.safetensors": net().state_dict(), "model-2-of-2.safetensors": extra}
    index = {"weight_map": {name: file for file, held in shards.items() for name in held}}
    files = shards | {"model.safetensors.index.json": json.dumps(index)}
    write({f"like/{name}": content for name, content in files.items() if name != lost})
    write({"like/model-3-of-3.safetensors": {"extra": torch.zeros(1)}})
    assert cli("export run out --like like").status == bool(lost)
    if lost:
        assert not Path("out").exists()
    else:
        assert_holds("out/model.safetensors", newest | extra)


@pytest.mark.parametrize(
    "file",
    ["2_Dense/model.safetensors", "2/model.safetensors", "2.safetensors"],
)
def test_tensors_go_back_into_the_files_that_they_came_from(file, cli):
    train(model := nn.ModuleDict({"0": net(), "2": nn.Linear(2, 3)}), 2)
    write({"like/model.safetensors": net().state_dict()})
    write({f"like/{file}": nn.Linear(2, 3).state_dict()})
    write({"like/checkpoint-2/model.safetensors": net().state_dict()})
    assert [cli("export run out --like like").status for _ in range(2)] == [0, 0]
    assert names_in("out") == {"model.safetensors", file}
    assert_holds("out/model.safetensors", model["0"].state_dict())
    assert_holds(f"out/{file}", model["2"].state_dict())
    assert cli("export run one.safetensors --like like").status == 2


def test_a_tensor_that_two_modules_share_is_trained_in_both_files(cli):
    model = nn.ModuleDict({"head": nn.Linear(4, 2), "body": net()})
    model["body"][1].weight = model["head"].weight
    write({"like/model.safetensors": model["body"].state_dict()})
    write({"like/head/model.safetensors": model["head"].state_dict()})
    train(model, 2)
    assert cli("export run out --like like").status == 0
    assert_holds("out/model.safetensors", model["body"].state_dict())
    assert_holds("out/head/model.safetensors", model["head"].state_dict())


def test_a_copy_of_the_model_in_a_subfolder_does_not_take_its_tensors(cli):
    train(model := nn.ModuleDict({"net": net()}), 2)
    write({f"like/{folder}/model.safetensors": net().state_dict() for folder in (".", "net")})
    assert cli("export run out --like like").status == 0
    assert_holds("out/model.safetensors", model["net"].state_dict())


def test_a_folder_whose_weights_are_all_in_subfolders_gets_none_at_its_top(cli):
    train(model := nn.ModuleDict({"unet": net()}), 2)
    weights = "diffusion_pytorch_model.safetensors"
    write({f"like/{name}/{weights}": net().state_dict() for name in ("unet", "vae")})
    write({"like/model_index.json": '{"unet": [], "vae": []}'})
    assert cli("export run out --like like").status == 0
    assert names_in("out") == names_in("like")
    assert_holds(f"out/unet/{weights}", model["unet"].state_dict())
    assert_holds(f"out/vae/{weights}", load_file(f"like/vae/{weights}"))
    train(net(), 2, "bare")  # nothing says which of the two this is
    assert cli("export bare other --like like").status == 2


# The other files of --like, and those of the target


@pytest.mark.parametrize(
    ("weights", "others"),
    [
        ("model", ["config.json", "additional_chat_templates/a.jinja", "1_Pooling/config.json"]),
        ("diffusion_pytorch_model", ["config.json"]),
        ("adapter_model", ["adapter_config.json"]),
        ("adapters", ["adapter_config.json"]),
    ],
)
def test_the_layout_of_a_library_is_kept(weights, others, newest, cli):
    left_out = ["old.bin", "model.onnx_data", "manifest.json", ".env", "checkpoint-5/config.json"]
    left_out += ["_gradientmail-0a1b", "_gradientmail-0a1b.notes", "gradientmail.json"]
    write({f"like/{name}": "{}" for name in others + left_out})
    write({"like/modules.json": MODULES})
    write({f"like/{weights}.safetensors": net().state_dict()})
    assert cli("export run out --like like").status == 0
    assert names_in("out") == {f"{weights}.safetensors", "modules.json", *others}
    assert_holds(f"out/{weights}.safetensors", newest)


def test_a_broken_adapter_config_is_named(newest, cli):
    write({"like/adapter_config.json": "{", "like/adapter_model.safetensors": net().state_dict()})
    assert "like/adapter_config.json" in cli("export run out --like like").err


@pytest.mark.parametrize("code", ["", "auto_map", "custom_pipelines"])
def test_an_export_loses_no_file_and_loads_as_its_model(code, newest, cli):
    replaced = ["dict.txt", "1_Pooling/config.json", "tokenizer.model"]
    own = ["README.md"]
    (replaced if code else own).append("layers.py")
    for folder in ("like", "out"):
        write({f"{folder}/{name}": folder for name in replaced + own})
        write({f"{folder}/config.json": json.dumps({code: {}})})
        write({f"{folder}/modules.json": MODULES})
    write({"like/model.safetensors": net().state_dict()})
    write({"out/dict.txt.~1~": "earlier"})
    first, second = (cli("export run out --like like") for _ in range(2))
    assert ("dict.txt.~2~" in first.err, ".~" in second.err) == (True, False)
    backups = ["dict.txt.~2~", "1_Pooling/config.json.~1~", "tokenizer_model.~1~"]
    backups += ["layers.py.~1~"] * bool(code)
    expected = dict.fromkeys(replaced, "like") | dict.fromkeys(own + backups, "out")
    texts = names_in("out") - {"config.json", "modules.json", "model.safetensors"}
    assert {x: Path("out", x).read_text() for x in texts} == expected | {"dict.txt.~1~": "earlier"}


@pytest.mark.parametrize(
    ("new", "old", "status"),
    [
        ("vocab.json", "tokenizer.json", 2),
        ("tokenizer_config.json", "chat_template.jinja", 2),
        ("spiece.model", "added_tokens.json", 2),
        ("chat_template.jinja", "additional_chat_templates/tool_use.jinja", 2),
        ("config.json", "tokenizer.json", 0),
        ("tokenizer.json", "generation_config.json", 0),
        ("latest", "latest/notes.txt", 1),
    ],
)
def test_two_tokenizers_are_not_mixed(new, old, status, newest, cli):
    write({f"like/{new}": "new", f"out/{old}": "old"})
    assert cli("export run out --like like").status == status
    assert names_in("out") == ({old} if status else {old, new, "model.safetensors"})


def contents_of(folder):
    return {name: Path(folder, name).read_bytes() for name in names_in(folder)}


def test_the_weights_of_another_model_are_renamed(newest, cli):
    listed = ["part.safetensors", "../outside.safetensors"]
    others = ["model-best.safetensors", "model-00001-of-00002.safetensors", "model.safetensors"]
    write({f"out/{name}": {"other": torch.rand(1)} for name in listed + others})
    index = {"weight_map": dict(zip("ab", listed, strict=True))}
    write({"out/model.safetensors.index.json": json.dumps(index)})
    before = contents_of("out")
    assert "part.safetensors.~1~" in cli("export run out").err
    assert_holds("out/model.safetensors", newest)
    after = contents_of("out")
    del after["model.safetensors"]
    assert after.pop("model-best.safetensors") == before.pop("model-best.safetensors")
    assert after == {f"{name}.~1~": content for name, content in before.items()}
    assert Path("outside.safetensors").exists()


def test_an_export_replaces_an_earlier_one_without_a_backup(newest, cli, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(safetensors_file, "SHARD_BYTES", 60)
        assert [cli("export run out").status for _ in range(2)] == [0, 0]
    assert cli("export run out").status == 0
    assert names_in("out") == {"model.safetensors"}


@pytest.mark.parametrize("out", ["base", "base/model.safetensors"])
@pytest.mark.parametrize("saved_as", ["{}", "{}_on_disk"])
@pytest.mark.one_case
def test_an_export_does_not_destroy_frozen_tensors(out, saved_as, cli):
    saved = {saved_as.format(name): tensor for name, tensor in partly_frozen().items()}
    write({"base/model.safetensors": saved})
    assert cli(f"export run {out}").status == 2
    assert_holds("base/model.safetensors", saved)


def test_an_export_of_a_part_does_not_replace_the_whole_model(newest, cli):
    write({"m.safetensors": {f"head.{x}": newest[x] for x in newest} | {"body": torch.ones(2)}})
    assert cli("export run m.safetensors").status == 2


def test_an_export_renames_a_file_in_its_way_and_replaces_an_earlier_export(cli):
    partly_frozen()
    write({"m.safetensors": "half"})
    assert [cli("export run m.safetensors").status for _ in range(2)] == [0, 0]
    assert [path.read_text() for path in Path().glob("*~")] == ["half"]


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ("like --like like", 2),
        ("out.pt", 2),
        ("folder.safetensors", 2),
        ("adapter", 2),
        ("adapter --like like", 2),
        ("diffusers", 2),
        ("modules", 2),
        ("adapter --like mistyped", 1),
        ("like/config.json", 1),
        ("like/config.json/a/b", 1),
    ],
)
def test_mistakes_write_nothing(arguments, status, newest, cli):
    files = ["like/config.json", "folder.safetensors/a", "adapter/adapter_config.json"]
    files += ["modules/modules.json"]
    write(dict.fromkeys([*files, "diffusers/diffusion_pytorch_model.safetensors"], "{}"))
    before = set(Path().rglob("*"))
    ended = cli(f"export run {arguments}")
    assert (ended.status, set(Path().rglob("*"))) == (status, before)
    assert ".gradientmail" not in ended.err


def test_a_full_disk_is_named_and_leaves_nothing(newest, cli, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(28, "No space left")))
    assert "out: No space left" in cli("export run out").err
    assert list(Path().iterdir()) == [Path("run")]
