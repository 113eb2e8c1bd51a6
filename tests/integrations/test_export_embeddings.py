"""sentence-transformers loads exactly the trained model from an export, or it is refused."""

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.integrations import kit
from tests.integrations.test_export_like import assert_same, saved, train_and_export

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _encoder(tmp_path, monkeypatch):
    pytest.importorskip("sentence_transformers")
    monkeypatch.chdir(tmp_path)
    saved("BertModel")
    kit.tokenizer().save_pretrained("base")


def build(layout):
    import peft
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import modules

    def tower(heads):
        dense = (modules.Dense(16, 16) for _ in range(heads))
        return [modules.Transformer("base"), modules.Pooling(16), *dense]

    if layout == "two towers":
        parts = [modules.Router.for_query_document(tower(2), tower(0)), modules.Dense(16, 16)]
    elif layout == "one tower for both":
        shared = tower(0)
        parts = [modules.Router.for_query_document([*shared, modules.Dense(16, 16)], shared)]
    elif layout == "no head":
        parts = tower(0)
    else:
        parts = [*tower(2), modules.LayerNorm(16), modules.Normalize()]
    model = SentenceTransformer(modules=parts, device="cpu")
    if layout == "frozen head":
        model[2].requires_grad_(False)
    if layout == "frozen encoder":
        model[0].requires_grad_(False)
    if layout == "adapter":
        model.add_adapter(peft.LoraConfig(r=2))
    model.save_pretrained("start", create_model_card=False)
    return model


def assert_loads_as(model):
    loaded = type(model)("out", device="cpu")
    assert_same(loaded, model)
    for encode in ("encode_query", "encode_document"):
        found, expected = (getattr(each, encode)("a b c") for each in (loaded, model))
        assert found.tolist() == expected.tolist()


@pytest.mark.parametrize(
    "layout",
    [
        "no head",
        "equal heads",
        "frozen head",
        "frozen encoder",
        "adapter",
        "two towers",
        "one tower for both",
    ],
)
def test_each_module_is_loaded_as_trained(layout):
    model = build(layout)
    assert train_and_export(model, "start") == 0
    assert_loads_as(model)


def test_heads_that_the_run_does_not_know_are_copied():
    model = build("equal heads")
    assert train_and_export(model[0].auto_model, "start") == 0
    assert_loads_as(model)


def test_the_checkpoints_in_a_trainers_folder_are_no_part_of_the_model():
    model = build("equal heads")
    shutil.copytree("start", "start/checkpoint-2")
    assert train_and_export(model, "start") == 0
    assert_loads_as(model)
    assert not Path("out/checkpoint-2").exists()


@pytest.mark.parametrize(
    ("like", "said"),
    [
        ("base", "2.linear.bias"),
        ("without a head", "3.linear.bias"),
        ("pickled", "pytorch_model.bin"),
    ],
)
def test_a_folder_that_has_no_place_for_a_module_is_refused(like, said, capsys):
    model = build("equal heads")
    shutil.copytree("start", "without a head", ignore=shutil.ignore_patterns("3_Dense"))
    head = Path(shutil.copytree("start", "pickled"), "2_Dense/model.safetensors")
    torch.save(load_file(head), head.with_name("pytorch_model.bin"))
    head.unlink()
    assert train_and_export(model, like) == 2
    assert said in capsys.readouterr().err
    assert not Path("out").exists()
