"""A run as all of its options define it."""

import math
from collections.abc import Container, Mapping, Sequence

from gradientmail.algorithm.cutting import fragment_specs
from gradientmail.algorithm.diloco import DiLoCo, shortest_period
from gradientmail.algorithm.fields import ModelManifest
from gradientmail.algorithm.merging.buffers import ExactSpec
from gradientmail.algorithm.older_versions import older_versions
from gradientmail.algorithm.resolved import read_options
from gradientmail.algorithm.schedule import FlexibleSchedule
from gradientmail.core.exchange.records import Fields
from gradientmail.core.run import Fragment, Run
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.utils.schema import Schema, TensorSpec
from gradientmail.utils.slices import SliceSpec, whole_of


class ConfiguredRun(Run):
    """A ``Run`` with the options of ``DiLoCo``, whose tensors may be slices or averaged buffers."""

    def __init__(self, manifest: ModelManifest) -> None:
        """Raise ``ValueError`` if this version cannot follow the manifest."""
        self.resolved = read_options(manifest.algorithm)
        algorithm = self.resolved.options
        exact_buffers = self.resolved.exact_buffers
        self.averaged = frozenset(manifest.averaged)
        """The tensors that are buffers. A commit sets them to their weighted mean."""
        self.exact = self.averaged if exact_buffers else frozenset[str]()
        """The buffers that ``delta_dtype`` and ``commit_dtype`` do not apply to."""
        specs = tuple(
            ExactSpec(spec.name, spec.dtype, spec.shape) if spec.name in self.exact else spec
            for spec in manifest.specs
        )
        super().__init__(manifest, algorithm, specs)
        self.schema = manifest.model_schema
        self.model_names = {spec.name: whole_of(spec).name for spec in specs}
        self.algorithm: DiLoCo = algorithm
        self.rules = self.resolved.rules
        self.format = algorithm.to_json(has_buffers=exact_buffers).get("format", 0)
        """The format of the records that this version adds to the run."""
        self.schedule: FlexibleSchedule = FlexibleSchedule(
            sync_every=algorithm.sync_every,
            fragments=len(self.fragments),
            warmup=algorithm.sync_warmup or 0,
            adaptive=algorithm.adaptive,
            is_open=shortest_period(algorithm) is None,
        )

    def length(self, fragment: Fragment, squares: Mapping[str, float]) -> float:
        """The norm of a delta's trained tensors."""
        return math.sqrt(math.fsum(squares[spec.name] for spec in self.trained(fragment)))

    def trained(self, fragment: Fragment) -> list[TensorSpec]:
        """The fragment's tensors without the averaged buffers."""
        return [spec for spec in fragment.specs if spec.name not in self.averaged]

    def older_versions(self, newest: int) -> Sequence[int]:
        """The versions before ``newest − 1`` that a fragment keeps."""
        unit = self.algorithm.full_every or 1
        count = ModelManifest.of(self.manifest).older_models
        return older_versions(newest, self.rules.keep_every, unit=unit, count=count)

    def kept_rounds(self, last: int) -> list[int]:
        """The ends of the older periods whose whole model is kept after round ``last``."""
        count = len(self.fragments)
        # In the middle of a period, the first fragment is one version ahead of the last.
        of_first = self.older_versions(self.schedule.version_after(0, last))
        of_last = self.older_versions(self.schedule.version_after(count - 1, last))
        return [version * count - 1 for version in of_last if version in of_first]


def format_fields(collector: Collector) -> Fields:
    """Return the run's ``format``, for a round's record."""
    return {"format": ConfiguredRun.of(collector.context.run).format}


def has_slices(fragment: Fragment) -> bool:
    """Whether some of a fragment's tensors are slices."""
    return any(isinstance(spec, SliceSpec) for spec in fragment.specs)


def cut_into_fragments(
    schema: Schema, algorithm: DiLoCo, buffers: Container[str] = ()
) -> tuple[Fragment, ...]:
    """The fragments that a new run with this schema and these options would have."""
    groups = fragment_specs(schema, algorithm, buffers)
    return tuple(Fragment(index, specs, algorithm) for index, specs in enumerate(groups))
