"""Tokenizes an example as TRL's ``SFTTrainer`` does, and marks the tokens that have a loss."""

from typing import Any, NamedTuple

from gradientmail.training_files.columns import TOKEN_MASKS, Columns, Row
from gradientmail.training_files.examples import ChatExample, TextExample, structured

NO_LOSS = -100
"""The label that PyTorch's cross entropy ignores."""


class Tokens(NamedTuple):
    """An example's token ids and labels. A label is the token's id, or ``NO_LOSS`` to ignore it."""

    input_ids: list[int]
    labels: list[int]


def tokenize(example: TextExample | ChatExample, tokenizer: Any) -> Tokens:
    """Tokenize an example, so that its completion has a loss and its prompt has none."""
    if isinstance(example, ChatExample):
        prompt, whole = _apply_template(example, tokenizer)
    else:
        prompt = example.prompt
        end = tokenizer.eos_token or ""
        whole = prompt + example.completion.removesuffix(end) + end

    def encode(text: str) -> list[int]:
        # A template writes the special tokens itself.
        is_plain = isinstance(example, TextExample)
        return tokenizer.encode(text, add_special_tokens=is_plain, verbose=False)

    input_ids = encode(whole)
    labels = list(input_ids)
    if prompt:
        # A token may span the end of the prompt. It then belongs to the completion.
        for position, token in enumerate(encode(prompt)[: len(input_ids)]):
            if token != input_ids[position]:
                break
            labels[position] = NO_LOSS
    return Tokens(input_ids, labels)


def _apply_template(example: ChatExample, tokenizer: Any) -> tuple[str, str]:
    """The text of the prompt alone, and that of the whole chat."""
    if not tokenizer.chat_template:
        raise ValueError("it is a chat, so the model needs a chat template: use an Instruct model")
    apply = tokenizer.apply_chat_template
    options = example.template_options | {"tokenize": False}
    prompt = apply(example.prompt, add_generation_prompt=True, **options) if example.prompt else ""
    return prompt, apply(example.prompt + example.completion, **options)


def stored_tokens(row: Row, columns: Columns) -> Tokens:
    """The tokens of a row that is tokenized already, with its own labels or masks."""
    input_ids = list[int](structured(row.get(columns.main[0])) or ())
    extras = {usual: structured(row.get(name)) for usual, name in columns.extras.items()}
    labels = extras.get("labels") or input_ids
    for mask in filter(None, map(extras.get, TOKEN_MASKS)):
        labels = [label if counts else NO_LOSS for label, counts in zip(labels, mask, strict=True)]
    return Tokens(input_ids, labels)
