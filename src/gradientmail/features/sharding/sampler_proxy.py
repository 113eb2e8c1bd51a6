"""Temporarily replaces a ``DataLoader``'s sampler, so that one pass reads this node's batches.

A ``DataLoader`` refuses a new sampler, because its running iterators would not follow. So a
proxy is written into its ``__dict__``, and removed as soon as the pass has started.
"""

from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakValueDictionary, ref

from gradientmail.features.sharding.samplers import sampler_attribute


class SamplerProxy:
    """Replaces a ``DataLoader``'s sampler for one pass, to yield this node's batches of indices.

    At any other time, it behaves as the original sampler.
    """

    def __init__(self, loader: Any) -> None:
        self.loader = ref(loader)
        """Weak, since the loader holds its persistent workers, and they hold this object."""
        self._attribute = sampler_attribute(loader)
        self._sampler = getattr(loader, self._attribute)
        self._keys: Callable[[], Iterator[Any]] | None = None
        self._overrides: dict[str, object] = {self._attribute: self}
        self._replaced: dict[str, object] = {}
        if loader.persistent_workers and not self._reaches_workers(loader):
            self._overrides["persistent_workers"] = False

    def _reaches_workers(self, loader: Any) -> bool:
        """Start the persistent workers; return False if they were already running their sampler."""
        self.install(lambda: iter(()))
        try:
            next(iter(loader), None)
            return self._keys is None
        finally:
            self.withdraw()

    def install(self, keys: Callable[[], Iterator[Any]]) -> None:
        """Let the loader's next pass make one batch from each item of ``keys()``."""
        self.withdraw()
        attributes = vars(self.loader())
        self._keys = keys
        self._replaced = {name: attributes[name] for name in self._overrides}
        attributes.update(self._overrides)

    def withdraw(self) -> None:
        """Put the loader's own sampler back."""
        if (loader := self.loader()) is not None:
            vars(loader).update(self._replaced)
        self._replaced = {}
        self._keys = None

    def __iter__(self) -> Iterator[Any]:
        keys = self._keys
        self.withdraw()
        lists = self._sampler if keys is None else keys()
        del keys  # it refers to the loader
        yield from lists

    def __len__(self) -> int:
        return len(self._sampler)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)

    @property
    def __class__(self) -> type:
        """The sampler's class, because wrappers find the batch sampler with ``isinstance``."""
        return type(self._sampler)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle as the original sampler, for a spawned worker whose data refers to the loader."""
        return next, (iter([self._sampler]),)


_by_loader = WeakValueDictionary[int, SamplerProxy]()


def proxy_for(loader: Any) -> SamplerProxy:
    """Return the loader's proxy. It is reused, because persistent workers keep theirs."""
    proxy = _by_loader.get(id(loader))
    if proxy is None or proxy.loader() is not loader:  # a former loader had this id
        proxy = SamplerProxy(loader)
        _by_loader[id(loader)] = proxy
    return proxy
