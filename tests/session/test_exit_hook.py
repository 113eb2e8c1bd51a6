"""An exit status that the library sets costs a process nothing else."""

import subprocess
import sys

import pytest

PROGRAM = """\
import atexit, ctypes, multiprocessing, sys, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from gradientmail.session.exit_hook import ExitHook

kept = []

def save():
    time.sleep(0.2)
    Path("thread").write_text("done")

def node(is_last):
    atexit.register(Path("atexit").write_text, "done")
    kept.extend([open("file", "w"), ThreadPoolExecutor(1)])
    kept[0].write("done")
    library = ctypes.CDLL(None)
    library.fopen.restype = ctypes.c_void_p
    library.fputs(b"done", ctypes.c_void_p(library.fopen(b"stream", b"w")))
    ExitHook(lambda error: sys.exit(4), is_last=is_last)
    kept[1].submit(save)

if __name__ == "__main__":
    how, is_last = sys.argv[1], sys.argv[2] == "True"
    if how == "main":
        node(is_last)
    else:
        child = multiprocessing.get_context(how).Process(target=node, args=(is_last,))
        child.start()
        child.join()
        sys.exit(child.exitcode)
"""


@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("how", ["main", "spawn", "fork"])
def test_threads_handlers_and_files_are_completed(tmp_path, how, is_last):
    (tmp_path / "node.py").write_text(PROGRAM)
    command = [sys.executable, "node.py", how, str(is_last)]
    assert subprocess.run(command, cwd=tmp_path, check=False).returncode == 4
    # Python itself gives a forked child only its threads.
    names = ["thread"] if how == "fork" else ["thread", "atexit", "file", "stream"]
    assert [(tmp_path / name).read_text() for name in names] == ["done"] * len(names)
