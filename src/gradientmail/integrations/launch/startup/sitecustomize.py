"""Runs at the start of every Python below ``gradientmail run``, which puts it on PYTHONPATH.

transformers and mlx-lm have no plugins, so one import hook wraps their public functions. The file
must work in any Python 3, and imports GradientMail only when the process imports a trainer.
"""

import fcntl
import itertools
import os
import sys
import time
from contextlib import suppress
from functools import wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

TRAINER_MODULES = (
    "transformers.trainer_callback",
    "lightning.pytorch.trainer",
    "pytorch_lightning.trainer",
    "mlx_lm.tuner.trainer",
)
JOINING_MODULES = (*TRAINER_MODULES, "gradientmail")
"""A process that has imported none of these cannot join a run."""
FIRST_STEPS = 5
"""So many steps show a training. Libraries make one or two to allocate an optimizer's state."""


class _TrainerFinder:
    """An import hook that gives the modules of trainers and optimizers the loaders below."""

    def find_spec(self, name: str, path: Any = None, _target: Any = None) -> "ModuleSpec | None":
        if name in TRAINER_MODULES:
            _require_gradientmail()
        if name in JOINING_MODULES:
            _mark_process("has-trainer")
        loader = {
            "transformers.trainer_callback": _TransformersLoader,
            "mlx_lm.tuner.trainer": _MlxLmLoader,
            "torch.optim.optimizer": _OptimizerLoader,
        }.get(name)
        if loader is None:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.origin is not None:
            spec.loader = loader(name, spec.origin)
        return spec


class _OptimizerLoader(SourceFileLoader):
    """Imports PyTorch's optimizers with a step hook, so that training without a trainer is seen."""

    def exec_module(self, module: Any) -> None:
        super().exec_module(module)
        torch = sys.modules["torch"]
        steps = itertools.count(1)
        alone_at = float("inf")

        def after_step(*_: Any) -> None:
            nonlocal alone_at
            if torch.compiler.is_compiling():
                return
            if next(steps) == FIRST_STEPS:
                _mark_process("stepping")
                alone_at = time.monotonic() + float(os.environ.get("GRADIENTMAIL_ALONE", "inf"))
            elif time.monotonic() > alone_at:
                alone_at = float("inf")
                if not any(name in sys.modules for name in JOINING_MODULES):
                    _mark_process("alone")

        if torch.__version__ >= "2.3":  # a process of the command may have an older one
            module.register_optimizer_step_post_hook(after_step)


class _MlxLmLoader(SourceFileLoader):
    """Imports mlx-lm's trainer, and wraps ``train`` before another module can import that name."""

    def exec_module(self, module: Any) -> None:
        super().exec_module(module)
        original = module.train

        @wraps(original)
        def train(*args: Any, **kwargs: Any) -> None:
            import_module("gradientmail.integrations.mlx_lm").train_as_node(
                original, *args, **kwargs
            )

        module.train = train


class _TransformersLoader(SourceFileLoader):
    """Imports transformers' callback module, and patches it to add ``GradientMailCallback``."""

    def exec_module(self, module: Any) -> None:
        super().exec_module(module)
        original_init_end = module.CallbackHandler.on_init_end
        original_train_begin = module.CallbackHandler.on_train_begin
        original_post_init = module.TrainingArguments.__post_init__

        def post_init(self: Any) -> None:
            original_post_init(self)
            if self.deepspeed_plugin is not None:  # tools load their model only after this
                import_module("gradientmail.integrations.launch.transformers").adapt_arguments(self)

        def on_init_end(self: Any, *args: Any, **kwargs: Any) -> Any:
            import_module("gradientmail.integrations.launch.transformers").add_callback_early()
            return original_init_end(self, *args, **kwargs)

        def on_train_begin(self: Any, *args: Any, **kwargs: Any) -> Any:
            import_module("gradientmail.integrations.launch.transformers").add_callback(self)
            return original_train_begin(self, *args, **kwargs)

        module.CallbackHandler.on_init_end = on_init_end
        module.CallbackHandler.on_train_begin = on_train_begin
        module.TrainingArguments.__post_init__ = post_init


def _require_gradientmail() -> None:
    """Exit rather than raise: tools catch the errors of imports, and would train alone."""
    try:
        import_module("gradientmail.integrations.launch")
    except (ImportError, SyntaxError) as error:
        sys.exit(
            f"gradientmail: {sys.executable} cannot import this version of GradientMail ({error}). "
            "Install it in the command's environment, which needs Python 3.12 or newer"
        )


def _mark_process(stage: str) -> None:
    """Do what ``LaunchFolder.mark`` does, unless the process has lost the folder."""
    with suppress(KeyError, OSError):
        mark = Path(os.environ["GRADIENTMAIL_LAUNCH"], f"{os.getpid()}.{stage}")
        fcntl.lockf(os.open(mark, os.O_WRONLY | os.O_CREAT), fcntl.LOCK_EX)


def _import_hidden_sitecustomize() -> None:
    """Import the module that this one hides. If there is none, ``site`` ignores the error."""
    sys.path.remove(str(Path(__file__).parent))
    del sys.modules["sitecustomize"]
    import_module("sitecustomize")


if __name__ == "sitecustomize":
    _mark_process("started")
    sys.meta_path.insert(0, _TrainerFinder())
    _import_hidden_sitecustomize()
