"""The hash of a source file follows what the file does, and nothing else."""

import tracemalloc

import pytest

from gradientmail.utils.code_digests import code_digest


@pytest.fixture
def digest(tmp_path):
    def of(source):
        (tmp_path / "module.py").write_text(source)
        return code_digest(tmp_path / "module.py")

    return of


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("x = 1", "x = 1.0"),
        ("x = 1", "x = True"),
        ("x = None", "x = ''"),
        ("x = 'a b'", "x = 'a  b'"),
        ("x[a:]", "x[:a]"),
        ("f([a], b)", "f([a, b])"),
        ("{**a, b: c}", "{b: a, **c}"),
        ("if a:\n b\n c", "if a:\n b\nc"),
        ("Cosine(restart=True)", "Cosine(restart=False)"),
        ("gm.Session(m, ema_decay=0.9)", "gm.Session(m, ema_decay=0.99)"),
    ],
)
def test_other_code_has_another_hash(digest, one, other):
    assert digest(one) != digest(other)


@pytest.mark.parametrize("name", ["gm.Session", "GradientMailCallback"])
def test_the_answer_to_a_refusal_is_no_edit(digest, name):
    assert digest(f"{name}(a)") == digest(f"{name}(a, restart=True, changes=['code'])")


def test_the_hash_is_the_same_on_every_python(digest):
    source = "def f(x, *, y=1):\n    return f'{x:{y}}é'\nclass A: z: int = 2\n"
    assert digest(source) == "12fcb6820e07"


def test_a_long_line_takes_memory_in_proportion(digest):
    source = f"WORDS = { {f'word{number}': number for number in range(3000)} }"
    tracemalloc.start()
    digest(source)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 200 * len(source)
