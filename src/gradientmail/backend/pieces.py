"""The part of a sharded tensor that one rank or device holds."""

from typing import Any, NamedTuple


class Piece(NamedTuple):
    """The rectangular part (a *box*) of a sharded tensor that one rank or device holds."""

    offsets: tuple[int, ...]
    shape: tuple[int, ...]

    def of(self, whole: Any) -> Any:
        """The view of this box in ``whole``."""
        if self.shape == whole.shape:
            return whole
        return whole[self.slices()]

    def within(self, rows: slice | None) -> "Piece":
        """The part of this box in these rows of the tensor, as a box in them. It may be empty."""
        if rows is None:
            return self
        shared = range(rows.stop - rows.start)[_counted_from(rows.start, self.slices()[0])]
        return Piece((shared.start, *self.offsets[1:]), (len(shared), *self.shape[1:]))

    def own_rows(self, rows: slice) -> slice:
        """The index that takes these rows of the tensor from an array of just this box."""
        return _counted_from(self.offsets[0], rows)

    def overlaps(self, other: "Piece") -> bool:
        """Whether two boxes that are not empty share an element."""
        sides = zip(self.slices(), other.slices(), strict=True)
        return all(ours.start < theirs.stop and theirs.start < ours.stop for ours, theirs in sides)

    def slices(self) -> tuple[slice, ...]:
        """The range of this box in each dimension."""
        sides = zip(self.offsets, self.shape, strict=True)
        return tuple(slice(start, start + size) for start, size in sides)


def _counted_from(first: int, rows: slice) -> slice:
    return slice(max(rows.start - first, 0), max(rows.stop - first, 0))
