"""Short forms for the tests of folders."""

import asyncio
import os


def put(box, key, data=b"x"):
    return asyncio.run(box.put_if_absent(key, data))


def get(box, key):
    found = asyncio.run(box.get(key))
    return None if found is None else bytes(found)


def keys(box, prefix="", after=""):
    return list(asyncio.run(box.list(prefix, after=after)))


def delete(box, *doomed):
    asyncio.run(box.delete(doomed))


def refuse(code):
    """A system call that fails."""

    def call(*_, **__):
        raise OSError(code, os.strerror(code))

    return call


def names(folder):
    return sorted(path.name for path in folder.iterdir())
