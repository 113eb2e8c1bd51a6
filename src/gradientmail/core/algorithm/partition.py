"""Assigns parameters to fragments. The same tensors and options give the same result."""

import heapq
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from gradientmail.core.algorithm import option_checks
from gradientmail.utils.schema import TensorSpec

type FragmentNames = tuple[tuple[str, ...], ...]
"""For each fragment, in order, the sorted names of its tensors."""


@dataclass(frozen=True, slots=True)
class ByBytes:
    """Balances fragments by size: each tensor, largest first, goes to the smallest fragment."""

    kind = "by_bytes"


@dataclass(frozen=True, slots=True)
class Strided:
    """Assigns blocks (layers) to fragments round-robin, so each gets layers from all depths.

    Each tensor's name is searched for ``block_pattern``, whose first group is the block's number.
    """

    kind = "strided"
    block_pattern: str = r"\.(\d+)\."

    def __post_init__(self) -> None:
        """Raise ``ValueError`` unless the pattern is a regular expression with a group."""
        option_checks.text("block_pattern", self.block_pattern)
        try:
            groups = re.compile(self.block_pattern).groups
        except (re.error, OverflowError, RecursionError) as error:
            raise ValueError(
                f"block_pattern={self.block_pattern!r} is not a regular expression: {error}"
            ) from None
        if groups < 1:
            raise ValueError(
                f"block_pattern={self.block_pattern!r} has no group; put parentheses around the "
                r"block's number, as in '\.(\d+)\.'"
            )


def partition(
    schema: Sequence[TensorSpec], rule: ByBytes | Strided, fragments: int
) -> FragmentNames:
    """Assign each tensor of ``schema`` to one of at most ``fragments`` fragments, none empty.

    ``ByBytes`` takes the tensors from largest to smallest, with ties ordered by name. It puts each
    into the fragment that has the fewest bytes so far; on a tie, the lowest index wins.

    ``Strided`` first assigns the blocks, in numerical order, to the fragments in turn.
    It then adds the remaining tensors as ``ByBytes`` does.

    Raises ``ValueError`` for an empty schema, and for a block number that is not an integer.
    """
    if not schema:
        raise ValueError("there is no parameter to split into fragments")
    parts: list[list[str]] = [[] for _ in range(min(fragments, len(schema)))]
    sizes = [0] * len(parts)
    rest: Iterable[TensorSpec] = schema
    if isinstance(rule, Strided):
        rest = _place_blocks(schema, rule.block_pattern, parts, sizes)
    smallest = [(size, index) for index, size in enumerate(sizes)]
    heapq.heapify(smallest)
    for spec in sorted(rest, key=lambda spec: (-spec.nbytes, spec.name)):
        size, index = smallest[0]
        parts[index].append(spec.name)
        heapq.heapreplace(smallest, (size + spec.nbytes, index))
    return tuple(tuple(sorted(names)) for names in parts if names)


def _place_blocks(
    schema: Sequence[TensorSpec], block_pattern: str, parts: list[list[str]], sizes: list[int]
) -> list[TensorSpec]:
    """Add the tensors of blocks to ``parts``, and their bytes to ``sizes``. Return the others."""
    pattern = re.compile(block_pattern)
    blocks: dict[int, list[TensorSpec]] = defaultdict(list)
    rest = []
    for spec in schema:
        number = _block_number(pattern, spec.name)
        if number is None:
            rest.append(spec)
        else:
            blocks[number].append(spec)
    for turn, number in enumerate(sorted(blocks)):
        index = turn % len(parts)
        parts[index].extend(spec.name for spec in blocks[number])
        sizes[index] += sum(spec.nbytes for spec in blocks[number])
    return rest


def _block_number(pattern: re.Pattern[str], name: str) -> int | None:
    match = pattern.search(name)
    if match is None or match[1] is None:
        return None
    try:
        return int(match[1])
    except ValueError:
        raise ValueError(
            f"block_pattern={pattern.pattern!r} finds {match[1]!r} in the parameter {name!r}, "
            "which is not a whole number; let its first group match digits only"
        ) from None
