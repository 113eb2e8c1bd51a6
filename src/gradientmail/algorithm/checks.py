"""Checks for the options that the published design lacks, like those in ``option_checks``."""

from gradientmail.core.algorithm.option_checks import OptionCheck, flag, positive_number


def positive_or(*words: str | None) -> OptionCheck:
    """Return a check that accepts a finite number over 0, or one of ``words``."""

    def check(name: str, value: object) -> object:
        if isinstance(value, str | None) and value in words:
            return value
        try:
            return positive_number(name, value)
        except ValueError as error:
            raise ValueError(f"{error}, or one of {', '.join(map(repr, words))}") from None

    return check


def optional_flag(name: str, value: object) -> bool | None:
    """Check for True, False or None."""
    return None if value is None else flag(name, value)


def optional_name(name: str, value: object) -> str | None:
    """Check for a string that is not empty, or None."""
    if value is None or (isinstance(value, str) and value):
        return value
    raise ValueError(f"{name}={value!r} is neither a name nor None")


def option_names(name: str, value: object) -> tuple[str, ...] | None:
    """Check for the list that ``DiLoCo.auto`` makes, or None."""
    if value is None:
        return None
    if not isinstance(value, (list, tuple)):
        raise ValueError(f"{name}={value!r} is not a list; call DiLoCo.auto()")  # noqa: TRY004
    return tuple(value)
