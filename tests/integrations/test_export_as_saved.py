"""An export computes what the folder of ``trainer.save_model`` does."""

from pathlib import Path

import pytest
import torch
import transformers as T
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from tests.integrations import kit
from tests.integrations.kit import RUN
from tests.integrations.test_transformers import ARGUMENTS

from gradientmail.commands import main
from gradientmail.integrations.transformers import GradientMailCallback

SIZES = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}


def tokens():
    return {"input_ids": torch.arange(3, 11), "labels": torch.arange(3, 11)}


def text():
    """Its tokenizer comes only through the collator."""
    config = T.BertConfig(vocab_size=len(kit.WORDS), num_hidden_layers=2, **SIZES)
    collator = T.DataCollatorWithPadding(kit.tokenizer())
    row = {"input_ids": [3, 4, 5], "labels": 1}
    return T.BertForSequenceClassification(config), row, {"data_collator": collator}


def experts():
    """Transformers splits its fused experts when it saves them."""
    sizes = {"num_hidden_layers": 2, "num_key_value_heads": 2, "num_local_experts": 2}
    config = T.MixtralConfig(vocab_size=len(kit.WORDS), **sizes, **SIZES)
    return T.MixtralForCausalLM(config), tokens(), {"processing_class": kit.tokenizer()}


def vision():
    """Transformers renames its layers when it saves them."""
    config = T.ViTConfig(image_size=8, patch_size=4, num_hidden_layers=2, **SIZES)
    row = {"pixel_values": torch.randn(3, 8, 8), "labels": 1}
    processor = T.ViTImageProcessor(size={"height": 8, "width": 8}, image_mean=[0.1, 0.2, 0.3])
    return T.ViTForImageClassification(config), row, {"processing_class": processor}


def speech():
    sizes = {"conv_dim": (8,), "conv_kernel": (4,), "conv_stride": (4,), "num_hidden_layers": 2}
    config = T.Wav2Vec2Config(
        num_conv_pos_embedding_groups=2, mask_time_prob=0, layerdrop=0, **sizes, **SIZES
    )
    row = {"input_values": torch.randn(64), "labels": 1}
    processor = T.Wav2Vec2FeatureExtractor(do_normalize=False)
    return T.Wav2Vec2ForSequenceClassification(config), row, {"processing_class": processor}


def train(model, row, **parts):
    arguments = T.TrainingArguments(**ARGUMENTS | {"max_steps": 2, "save_strategy": "no"})
    callback = GradientMailCallback(RUN, total_samples="trainer", poll_interval=0.01)
    trainer = T.Trainer(model, arguments, train_dataset=[row] * 4, callbacks=[callback], **parts)
    trainer.train()
    trainer.save_model("saved")


def computed(kind, folder, row):
    """The folder's logits for ``row``, and what its processor makes of a raw input."""
    if Path(folder, "adapter_config.json").exists():
        model = PeftModel.from_pretrained(kind.from_pretrained("base"), folder)
    else:
        model = kind.from_pretrained(folder)
    name = next(iter(row))
    logits = model.eval()(**{name: torch.as_tensor(row[name])[None]}).logits
    auto, raw = {
        "input_ids": (T.AutoTokenizer, "a b c"),
        "pixel_values": (T.ViTImageProcessor, torch.linspace(0, 1, 300).view(3, 10, 10)),
        "input_values": (T.AutoFeatureExtractor, [0.1, 0.5, 0.2]),
    }[name]
    return logits, auto.from_pretrained(folder)(raw, return_tensors="pt")[name]


@pytest.mark.parametrize("trained", ["whole", "partly frozen", "adapter"])
@pytest.mark.parametrize("build", [text, experts, vision, speech])
def test_an_export_computes_what_the_saved_model_does(build, trained):
    torch.manual_seed(0)
    fresh, row, parts = build()
    kind = type(fresh)
    fresh.save_pretrained("base")
    parts.get("processing_class", kit.tokenizer()).save_pretrained("base")
    model = kind.from_pretrained("base")
    untrained, _ = computed(kind, "base", row)
    if trained == "partly frozen":
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(".0." not in name)
    elif trained == "adapter":
        model = get_peft_model(model, LoraConfig(r=2, target_modules=r".*\.(q_proj|query)"))
    train(model, row, **parts)
    expected = computed(kind, "saved", row)
    assert not torch.equal(expected[0], untrained)
    for like in ("", "saved", *(["base"] if trained != "adapter" else [])):
        assert main(["export", RUN, f"out-{like}", *(["--like", like] if like else [])]) == 0
        torch.testing.assert_close(computed(kind, f"out-{like}", row), expected, rtol=0, atol=0)


def test_an_export_has_the_subfolders_of_a_processor_but_no_checkpoint():
    inner = kit.tokenizer()
    inner.add_tokens(["inner"])
    processor = T.InstructBlipProcessor(T.BlipImageProcessor(), kit.tokenizer(), inner)
    train(kit.language_model(), tokens(), processing_class=processor)
    kit.language_model().save_pretrained("saved/checkpoint-1")
    kit.tokenizer().save_pretrained("saved/checkpoint-1")
    for out, like in (("alone", []), ("like", ["--like", "saved"])):
        assert main(["export", RUN, out, *like]) == 0
        loaded = T.InstructBlipProcessor.from_pretrained(out)
        assert "inner" in loaded.qformer_tokenizer.get_vocab()
        assert not Path(out, "checkpoint-1").exists()


class Plain(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(16, 4)

    def forward(self, input_ids, **_):
        return {"loss": self.table(input_ids).square().mean()}


def test_a_plain_module_is_exported_with_its_tokenizer():
    train(Plain(), tokens(), processing_class=kit.tokenizer())
    assert main(["export", RUN, "out-plain"]) == 0
    assert T.AutoTokenizer.from_pretrained("out-plain")("a b").input_ids == [3, 4]
    assert kit.same(load_file("out-plain/model.safetensors"), load_file("saved/model.safetensors"))
