"""A small language model, made-up text, and a ``Trainer`` of transformers for them."""

import torch
import transformers
from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA, IS_TINY

VOCABULARY = 32 if IS_TINY else 256
LENGTH = 16 if IS_TINY else 64
BATCH = 8 if IS_TINY else 16
EPOCHS = 2
BATCHES = 100 if IS_TINY else 250
RATE = 3e-3 if IS_TINY else 5e-4


def texts(count, seed):
    """Return texts in which one of four tokens follows each token. The best loss is about 1.4."""
    shape = VOCABULARY, 4
    successors = torch.randint(VOCABULARY, shape, generator=torch.Generator().manual_seed(0))
    random = torch.Generator().manual_seed(seed)
    tokens = [torch.randint(VOCABULARY, (count,), generator=random)]
    for _ in range(LENGTH - 1):
        tokens.append(successors[tokens[-1], torch.randint(4, (count,), generator=random)])
    return torch.stack(tokens, 1)


def llama():
    """Return a model on the CPU. At full size it has 8.7 M parameters."""
    torch.manual_seed(0)
    width = 64 if IS_TINY else 512
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=width,
        intermediate_size=4 * width,
        num_hidden_layers=1 if IS_TINY else 2,
        num_attention_heads=4,
        max_position_embeddings=LENGTH,
        use_cache=False,
    )
    return transformers.LlamaForCausalLM(config)


@torch.no_grad()
def held_out_loss(model):
    """Return the loss on texts that no one trains on. The model is left in eval mode."""
    tokens = texts(64, seed=2).to(model.device)
    return model.eval()(input_ids=tokens, labels=tokens).loss.item()


class Pace(transformers.TrainerCallback):
    """Calls ``Role.pace`` after each step."""

    def __init__(self, me):
        self._me = me

    def on_step_end(self, args, state, control, **others):
        self._me.pace()


def fit(me, model, *, has_callback=True, learning_rate=RATE, **options):
    """Train, and record the result. The ``options`` are ``TrainingArguments``."""
    me.first_loss = held_out_loss(model)
    callbacks = [Pace(me)]
    if me.is_node and has_callback:
        from gradientmail.integrations.transformers import GradientMailCallback

        callbacks.append(GradientMailCallback(me.mailbox, total_samples="trainer"))
    arguments = transformers.TrainingArguments(
        "out",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        learning_rate=learning_rate,
        warmup_steps=20,
        logging_steps=50,
        disable_tqdm=True,
        report_to="none",
        use_cpu=not IS_CUDA,
        **options,
    )
    data = [{"input_ids": row, "labels": row} for row in texts(BATCHES * BATCH, seed=1)]
    trainer = transformers.Trainer(
        model.train(), arguments, train_dataset=data, callbacks=callbacks
    )
    me.meet("start")
    trainer.train()
    assert model.device.type == DEVICE, model.device
    toy.finish(me, model, held_out_loss(model))
