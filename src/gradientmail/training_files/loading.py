"""``load_training_data``: tokenizes a file into a cached ``Dataset``, and reports dropped rows."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from operator import truth
from pathlib import Path
from typing import TYPE_CHECKING, Any

import gradientmail
from gradientmail.training_files.columns import PROMPT_AND_COMPLETION, TOKENS, Columns, Row
from gradientmail.training_files.examples import RowLeftOut, to_example
from gradientmail.training_files.sources import RowSource, errors_naming, open_sources, unread_files
from gradientmail.training_files.tokens import NO_LOSS, Tokens, stored_tokens, tokenize

if TYPE_CHECKING:
    from datasets import Dataset

SHOWN_FILES = 10
SHOWN_CHARACTERS = 600


@dataclass(frozen=True)
class TrainingData:
    """The examples of a training file, and what became of its rows."""

    dataset: "Dataset"
    """The columns ``input_ids``, ``labels`` and ``completion_mask``, in the file's order. Give
    TRL's ``SFTTrainer`` ``completion_only_loss=True``: its older versions ignore ``labels``."""
    summary: str
    """Lines to print: the columns, the rows that were cut or left out, and the first example."""


def load_training_data(
    source: "str | Path | Dataset",
    tokenizer: Any,
    *,
    columns: Sequence[str] | None = None,
    max_length: int = 1024,
    encoding: str | None = None,
) -> TrainingData:
    """Read and tokenize chats, prompts with answers, or texts. It needs the package ``datasets``.

    The tokens are kept in the cache of ``datasets``, and made again when a file has changed.

    Args:
        source: a file, a folder of files, a name on the Hugging Face hub, or a ``Dataset``.
        tokenizer: the model's tokenizer, from transformers.
        columns: one column of texts or chats, or those of the prompt and then that of the answer.
            Those of OpenAI's, ShareGPT's, Alpaca's, Dolly's and TRL's formats need no naming.
        max_length: the number of tokens after which an example is cut.
        encoding: the encoding of files without a byte order mark, if it is not UTF-8.

    Raises:
        ValueError: a file is broken or ambiguous. The message gives the cause and the line.
        OSError: a file cannot be opened.

    """
    from datasets import Dataset, Features, Value
    from datasets.exceptions import DatasetGenerationError

    sources = open_sources(source, columns or (), encoding)
    is_file = isinstance(source, str | Path) and Path(source).is_file()
    conversion = _Conversion(sources, tokenizer, max_length, is_file, gradientmail.__version__)
    features = Features(
        input_ids=[Value("int32")],
        labels=[Value("int32")],
        completion_mask=[Value("int8")],
        place=Value("string"),
        remark=Value("string"),
        is_kept=Value("bool"),
    )
    try:
        records: Any = Dataset.from_generator(conversion.records, features)
    except DatasetGenerationError as error:
        raise error.__cause__ or error from None

    kept = records.filter(truth, input_columns="is_kept")
    lines = [f"{opened.name}: {opened.description}" for opened in sources[:SHOWN_FILES]]
    if len(sources) > SHOWN_FILES:
        lines.append(f"and more files, {len(sources):,} in all")
    if unread := unread_files(source, sources):
        lines.append(
            f"{len(unread):,} of the folder's files left out because of their names: "
            f"{unread!r:.500}"
        )
    lines.append(f"{len(kept):,} examples from {len(records):,} rows")
    lines.extend(_count_remarks(records))
    if len(kept) > 0:
        lines.extend(_show_example(kept[0], tokenizer))
    return TrainingData(
        kept.select_columns(["input_ids", "labels", "completion_mask"]), "\n".join(lines)
    )


@dataclass(frozen=True)
class _Conversion:
    """Tokenizes the rows of all sources, as the generator of a ``datasets.Dataset``.

    Its fields are all that the tokens depend on, because ``datasets`` names its cache by their
    hash.
    """

    sources: list[RowSource]
    tokenizer: Any
    max_length: int
    is_file: bool
    version: str

    def records(self) -> Iterator[Row]:
        """Yield a record for every row, also one that is left out, so that the cache has both."""
        is_empty = True
        for source in self.sources:
            with errors_naming(source.name):
                for place, row in source.rows():
                    try:
                        record = self._record(row, source.columns)
                    except Exception as error:  # a chat template may raise anything
                        raise ValueError(f"{place}: {error}") from None
                    record["place"] = place if self.is_file else f"{place} of {source.name}"
                    is_empty = False
                    yield record
        if is_empty:
            raise ValueError(f"{self.sources[0].name}: it has no rows")

    def _record(self, row: Row, columns: Columns) -> Row:
        try:
            tokens = self._tokens(row, columns)
        except RowLeftOut as reason:
            return _left_out(str(reason))
        is_cut = len(tokens.input_ids) > self.max_length
        labels = tokens.labels[: self.max_length]
        if all(label == NO_LOSS for label in labels[1:]):  # nothing predicts the first token
            too_long = f"the prompt fills the {self.max_length:,} tokens of --max-length"
            return _left_out(too_long if is_cut else "no token to train on")
        return {
            "input_ids": tokens.input_ids[: self.max_length],
            "labels": labels,
            "completion_mask": [0 if label == NO_LOSS else 1 for label in labels],
            "remark": f"cut after the {self.max_length:,} tokens of --max-length" if is_cut else "",
            "is_kept": True,
        }

    def _tokens(self, row: Row, columns: Columns) -> Tokens:
        if columns.layout == TOKENS:
            return stored_tokens(row, columns)
        # A data set that was made for TRL may have the template in its prompts already.
        is_made_for_trl = not self.is_file and columns.layout == PROMPT_AND_COMPLETION
        pairs_as_chats = bool(self.tokenizer.chat_template) and not is_made_for_trl
        return tokenize(to_example(row, columns, pairs_as_chats=pairs_as_chats), self.tokenizer)


def _left_out(reason: str) -> Row:
    return {
        "input_ids": [],
        "labels": [],
        "completion_mask": [],
        "remark": f"left out: {reason}",
        "is_kept": False,
    }


def _count_remarks(records: Any) -> Iterator[str]:
    counts = Counter[str]()
    first_places: dict[str, str] = {}
    for batch in records.select_columns(["remark", "place"]).iter(batch_size=10_000):
        for remark, place in zip(batch["remark"], batch["place"], strict=True):
            if remark:
                counts[remark] += 1
                first_places.setdefault(remark, place)
    for remark, count in counts.most_common():
        yield f"  {count:,} {remark} (first in {first_places[remark]})"


def _show_example(record: Row, tokenizer: Any) -> Iterator[str]:
    def shown(tokens: list[int]) -> str:
        text = tokenizer.decode(tokens, clean_up_tokenization_spaces=False)
        if len(text) <= SHOWN_CHARACTERS:
            return repr(text)
        half = SHOWN_CHARACTERS // 2
        return f"{text[:half]!r} ... {text[-half:]!r}"

    learned = [label for label in record["labels"] if label != NO_LOSS]
    yield f"the first example: {shown(record['input_ids'])}"
    yield f"the loss is on: {'all of it' if learned == record['input_ids'] else shown(learned)}"
