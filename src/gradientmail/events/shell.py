"""Spells a ``gradientmail`` command so that it can be pasted into a shell."""

import shlex


class Blank(str):
    """A part of a command that the user has to fill in. It is shown without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


THIS_RUN = Blank("<this run's address>")


def advised_in_shell(command: str, address: str = "", /, *arguments: str, **options: object) -> str:
    """Spell a call of ``command`` for a shell. The arguments are those of ``advice.advised``."""
    positional = map(_positional, (address or THIS_RUN, *arguments))
    flags = (as_flag(name, value) for name, value in options.items())
    return " ".join(["gradientmail", command, *positional, *flags])


def as_flag(name: str, value: object) -> str:
    """Spell the option ``name`` as a flag with this value. True stands for none."""
    flag = f"--{name.replace('_', '-')}"
    if value is True:
        return flag
    if isinstance(value, dict):
        return " ".join([flag, *(f"{key}={_quoted(each)}" for key, each in value.items())])
    if str(value).startswith("-"):  # it would be taken for another flag
        return f"{flag}={_quoted(value)}"
    return f"{flag} {_quoted(value)}"


def _positional(argument: str) -> str:
    """Only a relative path can begin like a flag."""
    return _quoted(f"./{argument}" if argument.startswith("-") else argument)


def _quoted(value: object) -> str:
    return value if isinstance(value, Blank) else shlex.quote(str(value))
