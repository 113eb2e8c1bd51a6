"""Which tensors a new run cuts, and where."""

from random import Random

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.algorithm.auto import resolve
from gradientmail.algorithm.cutting import fragment_specs
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import SliceSpec, read_slices, stored_schema, whole_schema


def schema_of(shapes):
    return tuple(TensorSpec(name, "F32", shape) for name, shape in sorted(shapes.items()))


def transformer(symbols, width, layers):
    block = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width), (width,)]
    shapes = {f"h.{index // 5}.{index % 5}": shape for index, shape in enumerate(block * layers)}
    return schema_of(shapes | {"embed": (symbols, width)})


GPT2 = transformer(50257, 768, 12)


def new_run(schema, options=None, buffers=()):
    options = resolve(options or gm.DiLoCo.auto(), schema, buffers)
    return options, fragment_specs(schema, options, buffers)


def slices_in(fragments):
    return [spec for specs in fragments for spec in specs if isinstance(spec, SliceSpec)]


@pytest.mark.parametrize(
    ("schema", "count"),
    [
        (GPT2, 11),
        (transformer(128256, 2048, 16), 24),
        (transformer(262144, 640, 18), 16),
        (schema_of({"users": (10**6, 32), "items": (10**5, 32), "bias": ()}), 8),
        (schema_of({"flat": (10**8,)}), 10),
    ],
)
def test_real_shapes_get_their_usual_number_of_equal_fragments(schema, count):
    _, fragments = new_run(schema)
    sizes = [sum(spec.nbytes for spec in specs) for specs in fragments]
    assert sizes == pytest.approx([np.mean(sizes)] * count, rel=0.1)


def test_only_the_embedding_is_cut_and_between_blocks():
    slices = slices_in(new_run(GPT2)[1])
    assert {(spec.whole.name, spec.start % 64) for spec in slices} == {("embed", 0)}


@pytest.mark.parametrize(
    ("schema", "options", "buffers"),
    [
        (transformer(5000, 64, 2), None, ()),
        (transformer(128, 768, 20), None, ()),
        (GPT2, gm.DiLoCo(), ()),
        (GPT2, gm.DiLoCo.auto(cut_tensors=False), ()),
        (GPT2, gm.DiLoCo.auto(partition=gm.Strided()), ()),
        (GPT2, None, ("embed",)),
        ((*GPT2, TensorSpec("w[0:2]", "F32", (2,))), None, ()),
    ],
    ids=["tiny", "even", "plain", "off", "strided", "buffer", "named like a slice"],
)
def test_a_run_without_slices_stores_nothing_new(schema, options, buffers):
    options, fragments = new_run(schema, options, buffers)
    assert not slices_in(fragments)
    assert "cut_tensors" not in options.to_json()


def test_a_stored_cut_reads_back_as_the_model():
    for seed in range(200):
        random = Random(seed)
        sides = [0, 1, 2, 7, 64, 1000]
        shapes = {name: tuple(random.choices(sides, k=random.randrange(4))) for name in "abcd"}
        schema = schema_of(shapes)
        wanted = random.randint(1, 12)
        _, fragments = new_run(schema, gm.DiLoCo(fragments=wanted, cut_tensors=True))
        specs = [spec for specs in fragments for spec in specs]
        assert set(read_slices(stored_schema(specs))) == set(specs), seed
        assert whole_schema(specs) == schema, seed
        assert len(fragments) <= wanted, seed
        assert all(len(whole_schema(specs)) == len(specs) > 0 for specs in fragments), seed


@pytest.mark.parametrize(
    "rest",
    [{"w[3:5]": (2, 4)}, {"w[1:3]": (2, 4)}, {"w[2:4]": (2, 5)}, {"w[2:4]": ()}, {"w": (2, 4)}],
)
def test_stored_slices_that_form_no_tensor_are_refused(rest):
    with pytest.raises(ValueError, match="slices of 'w'"):
        read_slices(schema_of({"w[0:2]": (2, 4)} | rest))
