"""Print a chat model's answer to one question.

    python examples/ask.py runs/adapter "File this under 23 May 2021."

The folder holds a model or a LoRA adapter, with its tokenizer.
"""

import argparse

from transformers import AutoModelForCausalLM, AutoTokenizer


def main() -> None:
    """Answer with the most likely tokens."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder")
    parser.add_argument("question")
    args = parser.parse_args()

    tokenizer = AutoTokenizer.from_pretrained(args.folder)
    model = AutoModelForCausalLM.from_pretrained(args.folder)
    chat = [{"role": "user", "content": args.question}]
    inputs = tokenizer.apply_chat_template(
        chat, add_generation_prompt=True, return_dict=True, return_tensors="pt"
    )
    tokens = model.generate(**inputs, max_new_tokens=64, do_sample=False)
    prompt_length = inputs["input_ids"].shape[1]
    print(tokenizer.decode(tokens[0, prompt_length:], skip_special_tokens=True))


if __name__ == "__main__":
    main()
