"""Spells a store's place and options as the URL that ``open_mailbox`` reads."""

from collections.abc import Mapping

_IN_PATH = str.maketrans({"%": "%25", "?": "%3F", "#": "%23"})
_IN_QUERY = str.maketrans({"%": "%25", "&": "%26", "#": "%23"})


def url_of(server: str, path: str, options: Mapping[str, object]) -> str:
    """Append ``path``, and the ``options`` that have a value, to ``scheme://host/``."""
    given = {name: str(value) for name, value in options.items() if value}
    query = "&".join(f"{name}={value.translate(_IN_QUERY)}" for name, value in given.items())
    return f"{server}{path.translate(_IN_PATH)}{'?' if query else ''}{query}"
