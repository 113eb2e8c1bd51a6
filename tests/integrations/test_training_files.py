"""Files as people save them, and the exact text that a model is then trained on."""

import csv
import gzip
import io
import json
import tempfile
import tracemalloc
from datetime import date
from pathlib import Path

import pandas as pd
import pytest
from datasets import Dataset, DatasetDict
from tests.integrations import kit
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

from gradientmail.training_files import load_training_data, loading
from gradientmail.training_files.sources import open_sources

TEMPLATE = (
    "{% if tools %}{{ tools | tojson }}{% endif %}{{ greeting }}"
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}"
    "{% if 'tool_calls' in m %}{{ m.tool_calls | tojson }}{% endif %}<end>{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
PAIRS = [("Café, or “tea”?", "007"), ("NA", "1.50"), ('Say "5 €"', " two\nlines")]
HEADER = ("prompt", "completion")
ROWS = [dict(zip(HEADER, pair, strict=True)) for pair in PAIRS]
CHAT = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
SHAREGPT = [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]


@pytest.fixture(autouse=True)
def _cache(tmp_path, monkeypatch):
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")


def byte_tokenizer(template=TEMPLATE):
    letters = ["<end>", "<s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    core = Tokenizer(models.BPE({letter: n for n, letter in enumerate(letters)}, []))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 1)])
    core.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<end>", chat_template=template)


def write(name, content):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return name


def read(source, **options):
    tokenizer = byte_tokenizer()
    data = load_training_data(source, tokenizer, **options)
    return [tokenizer.decode(row["input_ids"]) for row in data.dataset]


def chats(*pairs):
    return [f"[user]{question}<end>[assistant]{answer}<end>" for question, answer in pairs]


def lines(*rows):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


def table(*rows, **dialect):
    text = io.StringIO()
    csv.writer(text, **dialect).writerows(rows)
    return text.getvalue()


CSV = table(HEADER, *PAIRS)
TSV = table(HEADER, *PAIRS, delimiter="\t")
SAME_PAIRS = {
    "a.jsonl": lines(*ROWS),
    "a.jsonl.gz": gzip.compress(lines(*ROWS).encode()),
    "windows.jsonl": "\ufeff" + lines(*ROWS).replace("\n", "\r\n\r\n"),
    "indented.jsonl": "\n".join(json.dumps(row, indent=1) for row in ROWS),
    "lines.json": lines(*ROWS),
    "array.json": json.dumps(ROWS, indent=1),
    "alpaca.json": json.dumps([{"instruction": q, "input": "", "output": a} for q, a in PAIRS]),
    "response.csv": table(("prompt", "response"), *PAIRS),
    "dolly.jsonl": lines(*({"instruction": q, "context": "", "response": a} for q, a in PAIRS)),
    "faq [v2].CSV": CSV,
    "big_endian.csv": ("\ufeff" + CSV).encode("utf-16-be"),
    "powershell.jsonl.gz": gzip.compress(lines(*ROWS).encode("utf-16")),
    "excel_utf8.csv": CSV.encode("utf-8-sig"),
    "excel_unicode.txt": TSV.encode("utf-16"),
    "excel.tsv": TSV,
    "all_quoted.tsv": table(HEADER, *PAIRS, delimiter="\t", quoting=csv.QUOTE_ALL),
    "old_mac.csv": CSV.replace("\r\n", "\r"),
    "semicolons.csv": "sep=;\n" + table(HEADER, *PAIRS, ("", ""), delimiter=";"),
    "title.csv": "Conversations,\nExported,today\n,\n" + CSV,
    "capitals.csv": table(("Prompt", "COMPLETION "), *PAIRS),
    "index.csv": table(("", *HEADER), *((n, *pair) for n, pair in enumerate(PAIRS))),
    "concatenated.csv": "".join("\ufeff" + table(HEADER, pair) for pair in PAIRS),
}


@pytest.mark.parametrize("name", SAME_PAIRS)
def test_a_file_gives_the_same_examples_however_it_is_saved(name):
    assert read(write(name, SAME_PAIRS[name])) == chats(*PAIRS)


SAVERS = {
    "pandas.json": lambda rows, path: pd.DataFrame(rows).to_json(path),
    "pandas.jsonl": lambda rows, path: pd.DataFrame(rows, index=[10, 9]).to_json(path, indent=1),
    "pandas.csv": lambda rows, path: pd.DataFrame(rows).to_csv(path),
    "pandas.parquet": lambda rows, path: pd.DataFrame(rows).to_parquet(path),
    "datasets.json": lambda rows, path: Dataset.from_list(rows).to_json(path),
    "datasets.csv": lambda rows, path: Dataset.from_list(rows).to_csv(path),
    "lists.json": lambda rows, path: write(path, json.dumps(Dataset.from_list(rows).to_dict())),
    "saved": lambda rows, path: Dataset.from_list(rows).save_to_disk(path),
    "splits": lambda rows, path: DatasetDict(
        test=Dataset.from_list(rows[:1]), train=Dataset.from_list(rows)
    ).save_to_disk(path),
}


@pytest.mark.parametrize("name", SAVERS)
def test_what_pandas_and_datasets_save_by_default_is_read(name):
    def saved(*rows):
        path = f"{tempfile.mkdtemp(dir='.')}/{name}"
        SAVERS[name](list(rows), path)
        return read(path)

    dolly = {"instruction": "a", "context": "b", "response": "007", "about": {"id": 1}}
    assert saved(dolly, dolly | {"context": None}) == chats(("a\n\nb", "007"), ("a", "007"))
    awkward = 'it\'s "{1} {2}",\n3 4'
    long_chat = [CHAT[0] | {"content": awkward}, CHAT[1]]
    assert saved({"messages": CHAT}, {"messages": long_chat}) == chats(("a", "b"), (awkward, "b"))


@pytest.mark.parametrize(
    "content",
    [
        lines({"input_ids": [3, 4, 5], "labels": [-100, -100, 5]}),
        lines({"input_ids": [[3, 4, 5]], "labels": [[-100, -100, 5]]}),
        lines({"input_ids": "[3 4 5]", "labels": "[-100 -100    5]"}),
    ],
    ids=["row", "columns", "printed by NumPy"],
)
def test_a_list_of_tokens_is_one_example(content):
    (row,) = load_training_data(write("a.json", content), byte_tokenizer()).dataset
    assert (row["input_ids"], row["labels"]) == ([3, 4, 5], [-100, -100, 5])


def test_the_cells_of_labelled_columns_are_matched_by_their_labels():
    columns = {"prompt": {"7": "a", "3": "c", "4": "e"}, "completion": {"3": "d", "7": "b"}}
    assert read(write("a.json", lines(columns))) == chats(("a", "b"), ("c", "d"))
    row = {"prompt": {"x": 1}, "completion": {"y": 2}}
    assert read(write("b.json", lines(row))) == chats(('{"x": 1}', '{"y": 2}'))


def test_a_json_value_is_trained_on_as_written():
    texts = ["007", "2015-03-14", "null", "1.50"]
    values = ["72", "2.5", "19.90", "1e3", "0", "false", "[]", '{"é": [1.10, null]}']
    values.append('[{"from": "Rome", "role": "pilot"}]')
    written = [*map(json.dumps, texts), *values]
    write("a.jsonl", "".join(f'{{"prompt": "q", "completion": {cell}}}\n' for cell in written))
    assert read("a.jsonl") == chats(*(("q", answer) for answer in texts + values))


def test_a_key_may_first_appear_in_a_late_row():
    early = {"instruction": "a", "output": "b"}
    write("a.jsonl", lines(*[early] * 1001, early | {"input": "c", "system": "d"}))
    assert read("a.jsonl")[-1] == "[system]d<end>[user]a\n\nc<end>[assistant]b<end>"


def test_quotes_are_text_in_a_file_that_was_joined_with_tabs():
    pairs = [('"Open', "a"), ('5"', '"Hello"'), ('"Hi," she said', '{"a": ""}')]
    write("a.tsv", "\n".join(map("\t".join, [HEADER, *pairs])))
    assert read("a.tsv") == chats(*pairs)


def test_a_table_may_have_spaces_after_its_commas():
    assert read(write("a.csv", 'prompt, completion\na, "b, c"')) == chats(("a", "b, c"))


SAME_CHAT = {
    "openai.jsonl": lines({"messages": CHAT, "prompt": "other"}),
    "sharegpt.jsonl": lines({"conversations": SHAREGPT}),
    "halves.jsonl": lines({"prompt": CHAT[:1], "completion": SHAREGPT[1:]}),
    "chat_and_text.jsonl": lines({"prompt": CHAT[:1], "completion": "b"}),
    "parts.jsonl": lines(
        {"messages": [{"role": "User", "content": [{"type": "text", "text": "a"}]}, CHAT[1]]}
    ),
    "json.csv": table(["Our chats"], ["Messages"], [json.dumps(CHAT)]),
    "pandas.csv": table(["id", "conversations"], [1, SHAREGPT]),
    "json.tsv": f"id\ttext\n1\t{json.dumps(SHAREGPT)}",
}


@pytest.mark.parametrize("name", SAME_CHAT)
def test_a_chat_has_the_roles_of_the_template(name):
    assert read(write(name, SAME_CHAT[name])) == chats(("a", "b"))


def test_tools_and_their_calls_keep_their_own_keys():
    def row(arguments):
        call = {"role": "assistant", "content": None, "tool_calls": [arguments]}
        return {"messages": [CHAT[0], call]}

    extras = {"tools": '[{"name": "f"}]', "chat_template_kwargs": {"greeting": "Hi"}}
    assert read(write("a.jsonl", lines(row({"x": 1}), row({"y": "007"}) | extras))) == [
        '[user]a<end>[assistant][{"x": 1}]<end>',
        '[{"name": "f"}]Hi[user]a<end>[assistant][{"y": "007"}]<end>',
    ]


def test_parquet_plain_text_and_a_data_set_are_read():
    dataset = Dataset.from_list([{"q": 72, "due": date(2015, 3, 14), "talk": SHAREGPT}])
    dataset.to_parquet("a.parquet")
    for source in (dataset, Path("a.parquet").rename("a [1].parquet")):
        assert read(source, columns=["q", "due"]) == chats(("72", "2015-03-14"))
        assert read(source, columns=["talk"]) == chats(("a", "b"))
    write("a.txt", '\ufefftext\r\n \r\n\r\n"a\tb')
    assert read("a.txt") == ["<s>text<end>", '<s>"a\tb<end>']


def test_a_folder_gives_its_training_files_in_order():
    write("data [1]/b/more.jsonl", lines({"Q": "b", "A": 72}))
    write("data [1]/a.csv", "q,a\na,007\n")
    for other in ("test.csv", ".old/a.csv", "notes.txt", "dataset_info.json"):
        write(f"data [1]/{other}", "q,a\nnot,this\n")
    assert read("data [1]", columns=["q", "a"]) == chats(("a", "007"), ("b", "72"))
    write("data [1]/train-01.csv", "q,a\nonly,this\n")
    assert read("data [1]", columns=["q", "a"]) == chats(("only", "this"))


def test_the_files_that_a_folder_does_not_give_are_named():
    for name in ("staff training.csv", "billing.csv", "old/more.xlsx", ".DS_Store"):
        write(f"data/{name}", "text\na\n")
    assert load_training_data("data", byte_tokenizer()).summary.splitlines()[:3] == [
        "data/staff training.csv: the columns ['text']",
        "2 of the folder's files left out because of their names: ['billing.csv', 'old/more.xlsx']",
        "1 examples from 1 rows",
    ]


def test_the_card_of_a_folder_names_its_training_files():
    write("data/README.md", "---\nconfigs:\n- config_name: default\n  data_files: b.csv\n---\n")
    write("data/a.csv", "text\nother\n")
    write("data/b.csv", "text\n007\n")
    assert read("data") == ["<s>007<end>"]


def test_the_prompts_of_a_folder_get_no_second_template():
    write("data/train.jsonl", lines({"prompt": "[user]a", "completion": "b"}))
    assert read("data") == ["<s>[user]ab<end>"]


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Привет", "cp1251"),
        ("你好世界", "gbk"),
        ("こんにちは。", "cp932"),
        ("Proszę iść prosto, później w lewo.", "cp1250"),
        ("Jděte rovně, přes řeku a doleva.", "cp1250"),
        ("Először menjen előre, a fűtött épületig.", "cp1250"),
        ("Düz gidin, sağa dönün, ışıkları geçin.", "cp1254"),
        ("café", "cp1252"),
        ("café", "mac_roman"),
        ("café", "cp850"),
    ],
)
def test_a_code_page_must_be_named(text, encoding):
    write("a.csv", table(HEADER, ("a", text)).encode(encoding))
    with pytest.raises(ValueError, match=r"line 2 .*--encoding"):
        read("a.csv")
    assert read("a.csv", encoding=encoding) == chats(("a", text))


def test_a_byte_order_mark_overrules_the_named_encoding():
    for number, encoding in enumerate(["cp1252", "utf-8-sig", "utf-16"]):
        write(f"data/{number}.csv", "text\ncafé\n".encode(encoding))
    assert read("data", encoding="cp1252") == ["<s>café<end>"] * 3


BROKEN = {
    "long.csv": (CSV + "a,b,c\n", "line 6 has 3 cells"),
    "open_quote.csv": (CSV + 'a,"b\nc,d\n', "line 6 .*quote"),
    "twice.csv": ("text,text\na,b\n", "2 columns 'text'"),
    "unknown.csv": ("Title\nq;kind\na;text\nb;code\n", r"\['q', 'kind'\].*--columns"),
    "header.csv": ("text\n", "no rows"),
    "mixed.csv": (CSV.encode() + "é,b\n".encode("cp1252"), "line 6 is not UTF-8"),
    "late.txt": (b"a\n" * 99 + "é".encode("cp1252"), "line 100 is not UTF-8.*--encoding"),
    "unmarked.txt": ("Здравствуйте все".encode("utf-16-le"), "line 1 .*UTF-16.*--encoding"),
    "damaged.txt.gz": (gzip.compress(b"a")[:10] + b"\xff" * 20, "decompressing"),
    "plain.txt.gz": ("a line\n", "Not a gzipped file"),
    "plain.txt.xz": ("a line of some length\n", "format not supported"),
    "chat.csv": (table(["text"], [json.dumps(CHAT)[:-5]]), "line 2: .*not JSON"),
    "cut.jsonl": (lines(*ROWS)[:-5], "line 3 is not JSON"),
    "comma.json": ('[\n{"text": "a"}\n{"text": "b"}]', "line 3 is not JSON"),
    "uneven.json": (lines({"prompt": ["a", "b"], "completion": ["c"]}), "'completion': 1"),
    "shortened.csv": ("input_ids\n[3 4 5 ... 7 8 9]\n", "line 2: .*not JSON"),
    "number.jsonl": (lines(ROWS[0], 5), "line 2 is 5"),
    "role.jsonl": (
        lines({"messages": CHAT}, {"messages": [{"from": "Bob", "value": "a"}]}),
        "line 2: the role 'Bob'",
    ),
    "keys.jsonl": (lines({"messages": [{"role": "user", "text": "a"}]}), "line 1: .*'content'"),
}


@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_file_is_refused_with_the_cause_and_the_line(name):
    content, said = BROKEN[name]
    with pytest.raises(ValueError, match=f"^{name}: .*{said}"):
        read(write(name, content))


def test_every_row_is_accounted_for_also_from_the_cache(monkeypatch):
    long = "x" * 140_000  # past the default limit of the module csv
    write("a.csv", table(HEADER, ("a", " "), ("a", "b"), ("a", long), ("x" * 50, "b"), ("a",)))
    first = load_training_data("a.csv", byte_tokenizer(), max_length=40)
    assert [len(row["input_ids"]) for row in first.dataset] == [21, 40]
    assert first.summary.splitlines()[1:] == [
        "2 examples from 5 rows",
        "  2 left out: nothing in 'completion' (first in line 2)",
        "  1 cut after the 40 tokens of --max-length (first in line 4)",
        "  1 left out: the prompt fills the 40 tokens of --max-length (first in line 5)",
        "the first example: '[user]a<end>[assistant]b<end>'",
        "the loss is on: 'b<end>'",
    ]
    monkeypatch.delattr(loading, "tokenize")
    assert load_training_data("a.csv", byte_tokenizer(), max_length=40).summary == first.summary


def test_an_answer_to_no_question_and_a_chat_without_an_answer_are_left_out():
    assert read(write("a.csv", table(HEADER, ("", "c"), ("a", "b")))) == chats(("a", "b"))
    write("a.jsonl", lines({"messages": CHAT[:1]}, {"messages": []}, {"messages": CHAT}))
    assert read("a.jsonl") == chats(("a", "b"))


@pytest.mark.parametrize("blank", ["", " \n", None])
def test_a_row_with_an_empty_message_of_the_user_is_left_out_in_every_layout(blank):
    silent = [{"role": "user", "content": blank}]
    layouts = [
        ("messages", [*CHAT, *silent, CHAT[1]], CHAT, {}),
        ("conversations", [{"from": "human", "value": blank}, SHAREGPT[1]], SHAREGPT, {}),
        ("prompt", silent, CHAT[:1], {"completion": CHAT[1:]}),
        ("prompt", blank, "a", {"response": "b"}),
        ("instruction", blank, "a", {"context": blank, "response": "b"}),
    ]
    for column, empty, whole, rest in layouts:
        write("a.jsonl", lines({column: empty, **rest}, {column: whole, **rest}))
        assert read("a.jsonl") == chats(("a", "b"))


def test_another_file_or_template_is_not_served_from_the_cache():
    for answer in "bc":
        assert read(write("a.csv", table(HEADER, ("a", answer)))) == chats(("a", answer))
    assert "'<s>ac<end>'" in load_training_data("a.csv", byte_tokenizer(None)).summary


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", "a.tsv"])
def test_a_file_is_not_held_in_memory(name):
    row = lines({"text": "x" * 2000}) if name == "a.jsonl" else "1\t" + "x" * 2000 + "\n"
    write(name, ("" if name == "a.jsonl" else "id\ttext\n") + row * 3000)
    tracemalloc.start()
    try:
        (source,) = open_sources(name, wanted=(), encoding=None)
        count = sum(1 for _ in source.rows())
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count == 3000
    assert peak < Path(name).stat().st_size / 5


@pytest.mark.parametrize(
    "row",
    [
        {"text": "a"},
        {"text": "a<end>"},
        {"messages": CHAT},
        {"prompt": "a", "completion": "b"},
        {"prompt": CHAT[:1], "completion": CHAT[1:]},
    ],
)
def test_the_trainer_gets_the_batch_that_trl_would_make(row):
    assert our_batch(row) == trainers_batch(Dataset.from_list([row]))


@pytest.mark.parametrize("mask", [{"labels": [-100, 4, -100]}, {"assistant_masks": [0, 1, 0]}])
def test_the_trainer_keeps_the_mask_of_stored_tokens(mask):
    assert our_batch({"input_ids": [3, 4, 5], **mask}) == ([[3, 4, 5]], [[-100, 4, -100]])


def our_batch(row):
    data = load_training_data(Dataset.from_list([row]), byte_tokenizer())
    return trainers_batch(data.dataset, completion_only_loss=True)


def trainers_batch(dataset, **options):
    config = SFTConfig("out", use_cpu=True, bf16=False, report_to="none", **options)
    trainer = SFTTrainer(
        kit.language_model(), config, train_dataset=dataset, processing_class=byte_tokenizer()
    )
    (tensors,) = trainer.get_train_dataloader()
    return tensors["input_ids"].tolist(), tensors["labels"].tolist()
