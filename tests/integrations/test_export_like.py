"""transformers loads exactly the trained model from an export, or the export is refused."""

import pytest
import torch
from tests.session.models import QUICK

import gradientmail as gm
from gradientmail.commands import main

pytestmark = pytest.mark.filterwarnings("ignore")
SIZES = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "num_local_experts": 2,
    "image_size": 8,
    "patch_size": 4,
}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saved(name):
    import transformers

    kind = getattr(transformers, name)
    model = kind(kind.config_class(**SIZES))
    model.save_pretrained("base")
    return model


def train_and_export(model, like="base"):
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0)
    with gm.Session(model, "run", algorithm=algorithm, callbacks=(), **QUICK) as session:
        for parameter in model.parameters():
            parameter.data += parameter.requires_grad * torch.randn_like(parameter)
        session.step(samples=1)
    return main(["export", "run", "out", "--like", like])


def assert_same(loaded, model):
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("held", [False, True], ids=["plain", "inside a module, partly frozen"])
@pytest.mark.parametrize(
    "name",
    [
        "LlamaForCausalLM",
        "BertForMaskedLM",
        "GPTNeoXForCausalLM",
        "MixtralForCausalLM",
        "ViTForImageClassification",
    ],
)
def test_a_model_whose_names_differ_on_disk_loads_as_trained(name, held, capsys):
    model = saved(name)
    next(model.parameters()).requires_grad_(not held)
    assert train_and_export(torch.nn.ModuleDict({"net": model}) if held else model) == 0
    assert "warning" not in capsys.readouterr().err
    assert_same(type(model).from_pretrained("out"), model)


@pytest.mark.parametrize("base", ["BertForMaskedLM", "BertModel"])
def test_a_model_with_a_new_head_loads_as_trained(base):
    """A folder with another head is refused, since that may be the run's under other names."""
    from transformers import BertForSequenceClassification

    saved(base)
    model = BertForSequenceClassification.from_pretrained("base")
    if base == "BertForMaskedLM":
        assert train_and_export(model) == 2
        model.save_pretrained("base")
    assert train_and_export(model) == 0
    assert_same(type(model).from_pretrained("out"), model)


def test_a_new_head_inside_a_module_loads_as_trained():
    import transformers

    if transformers.__version__.startswith("4."):
        pytest.skip("it does not load a head that is saved beside a bare base model")
    saved("BertModel")
    model = transformers.BertForSequenceClassification.from_pretrained("base")
    assert train_and_export(torch.nn.ModuleDict({"net": model})) == 0
    assert_same(type(model).from_pretrained("out"), model)


def test_an_adapter_is_exported_as_an_adapter(capsys):
    import peft

    base = saved("LlamaForCausalLM")
    model = peft.get_peft_model(base, peft.LoraConfig(r=2, modules_to_save=["lm_head"]))
    model.save_pretrained("adapter")
    assert train_and_export(model) == 2
    assert "the run trains an adapter" in capsys.readouterr().err
    assert train_and_export(model, "adapter") == 0
    assert_same(peft.PeftModel.from_pretrained(type(base).from_pretrained("base"), "out"), model)


def test_the_advice_for_an_adapter_never_leads_to_the_base_model(capsys):
    import peft

    model = peft.get_peft_model(saved("LlamaForCausalLM"), peft.LoraConfig(r=2))
    assert train_and_export(model) == 2
    assert "adapter_config.json" in capsys.readouterr().err
    assert main(["export", "run", "out"]) == 0
    said = "".join(capsys.readouterr())
    assert "adapter_config.json" in said
    assert "embed_tokens" not in said
    assert " config.json" not in said


def test_frozen_tensors_that_the_folder_lacks_are_named(tmp_path, capsys):
    model = saved("LlamaForCausalLM")
    model.model.embed_tokens.requires_grad_(False)
    (tmp_path / "base/model.safetensors").unlink()
    assert train_and_export(model) == 2
    assert "model.embed_tokens.weight" in capsys.readouterr().err


def test_frozen_experts_that_transformers_fuses_are_not_dropped(capsys):
    model = saved("MixtralForCausalLM")
    if not hasattr(model.model.layers[0], "mlp"):
        pytest.skip("this version of transformers fuses no experts")
    model.model.layers[0].mlp.experts.requires_grad_(False)
    assert train_and_export(model) == 2
    assert "experts" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("kind", "options", "status"),
    [
        ("LoraConfig", {"use_dora": True}, 0),
        ("PromptTuningConfig", {"num_virtual_tokens": 2}, 0),
        ("PrefixTuningConfig", {"num_virtual_tokens": 2}, 0),
        ("PromptEncoderConfig", {"num_virtual_tokens": 2}, 2),
        ("LoraConfig", {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}, 2),
    ],
)
def test_an_adapter_is_exported_as_peft_saves_it_or_refused(kind, options, status, monkeypatch):
    import peft

    if not all(hasattr(getattr(peft, kind), name) for name in options):
        pytest.skip("this version of PEFT lacks the option")
    monkeypatch.setitem(SIZES, "tie_word_embeddings", True)
    base = saved("LlamaForCausalLM")
    model = peft.get_peft_model(base, getattr(peft, kind)(task_type="CAUSAL_LM", **options))
    model.save_pretrained("adapter")
    assert train_and_export(model, "adapter") == status
    if not status:
        loaded = peft.PeftModel.from_pretrained(type(base).from_pretrained("base"), "out")
        assert_same(loaded, model)


def test_a_frozen_table_that_transformers_renames_is_not_dropped(monkeypatch):
    monkeypatch.setitem(SIZES, "use_relative_position_bias", True)
    model = saved("BeitForImageClassification")
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("lambda_1" not in name)
        parameter.data += 1
    model.save_pretrained("base")
    if train_and_export(model) == 0:  # an older transformers does not rename it
        assert_same(type(model).from_pretrained("out"), model)


@pytest.mark.each_value
@pytest.mark.parametrize("held", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("stored", [torch.float32, torch.bfloat16, torch.float16])
def test_frozen_tensors_of_another_model_get_a_warning(capsys, monkeypatch, held, stored):
    monkeypatch.setitem(SIZES, "vocab_size", 300)
    saved("LlamaForCausalLM").to(stored).save_pretrained("other")
    model = saved("LlamaForCausalLM").to(stored)
    model.save_pretrained("base")
    model.to(held).model.requires_grad_(False)
    assert train_and_export(model) == 0
    assert "warning" not in capsys.readouterr().err
    assert train_and_export(model, "other") == 0
    assert "warning: the untrained model.embed_tokens" in capsys.readouterr().err


def test_a_frozen_random_half_of_an_adapter_is_compared(capsys):
    import peft

    for like in ("other", "adapter"):
        model = peft.get_peft_model(saved("LlamaForCausalLM"), peft.LoraConfig(r=2))
        model.save_pretrained(like)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("lora_B" in name)
    for like in ("other", "adapter"):
        assert train_and_export(model, like) == 0
        assert ("lora_A" in capsys.readouterr().err) == (like == "other")


def test_a_second_adapter_does_not_get_the_configuration_of_the_first(capsys):
    import peft

    model = peft.get_peft_model(saved("LlamaForCausalLM"), peft.LoraConfig(r=2))
    model.add_adapter("second", peft.LoraConfig(r=2, lora_alpha=32))
    model.set_adapter("second")
    model.save_pretrained("adapter")
    assert train_and_export(model, "adapter") == 2
    assert "pass adapter/second as --like" in capsys.readouterr().err
    assert train_and_export(model, "adapter/second") == 0


def test_a_table_that_is_rebuilt_at_loading_is_not_missed(capsys):
    from transformers import XGLMConfig, XGLMForCausalLM

    sizes = {"vocab_size": 32, "d_model": 16, "ffn_dim": 16, "num_layers": 1, "attention_heads": 2}
    model = XGLMForCausalLM(XGLMConfig(**sizes))
    model.save_pretrained("base")
    assert train_and_export(model) == 0
    assert "lacks" not in capsys.readouterr().err


def test_resized_embeddings_in_an_adapter_are_compared(capsys):
    import peft

    for like in ("other", "adapter"):
        model = peft.get_peft_model(saved("LlamaForCausalLM"), peft.LoraConfig(r=2))
        model.save_pretrained(like, save_embedding_layers=True)
    for like in ("other", "adapter"):
        assert train_and_export(model, like) == 0
        assert ("embed_tokens" in capsys.readouterr().err) == (like == "other")


def test_a_frozen_teacher_is_not_exported_in_place_of_its_student(capsys):
    teacher = saved("BertModel").requires_grad_(False)
    student = type(teacher).from_pretrained("base", add_pooling_layer=False)
    assert train_and_export(torch.nn.ModuleDict({"teacher": teacher, "student": student})) == 2
    assert "a student and its teacher" in capsys.readouterr().err
