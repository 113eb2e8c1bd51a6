"""Describes the job of a transformers trainer by the fields that its arguments declare."""

from dataclasses import fields
from typing import Any

from transformers import TrainingArguments

from gradientmail.features.admission.jobs import Job
from gradientmail.features.admission.settings import declared_by, settings_of
from gradientmail.session.loop.settings import lasting_settings, model_settings

SCHEDULE = ("lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps", "warmup_ratio")
LENGTH = ("num_train_epochs", "max_steps")
TRAINING = (
    *("learning_rate", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon"),
    *("max_grad_norm", "label_smoothing_factor", "neftune_noise_alpha", *SCHEDULE),
)
"""The fields of ``TrainingArguments`` itself that are compared. Its others concern the machine,
logging, evaluation and saving."""
MAY_DIFFER = (
    # Evaluation and logging
    *("predict_with_generate", "generation_max_length", "generation_num_beams", "eval_packing"),
    *("generation_config", "num_generations_eval", "log_completions", "log_multimodal"),
    *("num_completions_to_print", "log_unique_prompts", "log_completions_hub_repo"),
    # Loading and preprocessing
    *("model_init_kwargs", "ref_model_init_kwargs", "trust_remote_code", "chat_template_path"),
    *("dataset_num_proc", "precompute_ref_log_probs", "precompute_ref_batch_size"),
    # Batches and memory
    *("generation_batch_size", "steps_per_generation", "padding_free", "pad_to_multiple_of"),
    *("activation_offloading", "cast_lm_head_to_fp32", "ds3_gather_for_generation"),
    # Where text is generated
    *("use_vllm", "vllm_mode", "vllm_model_impl", "vllm_enable_sleep_mode", "vllm_group_port"),
    *("vllm_server_base_url", "vllm_server_host", "vllm_server_port", "vllm_server_timeout"),
    *("vllm_gpu_memory_utilization", "vllm_max_model_length", "vllm_tensor_parallel_size"),
    *("cache_implementation", "use_transformers_paged", "use_transformers_continuous_batching"),
    "transformers_continuous_batching_config",
)
"""The fields that subclasses add are compared, except for these."""


def job_of(trainer: Any) -> Job:
    """Describe the trainer's arguments, its optimizer and its model."""
    args = trainer.args
    declared = declared_by(type(args))
    may_differ = {field.name for field in fields(TrainingArguments)}.difference(TRAINING)
    may_differ.update(MAY_DIFFER)
    settings = lasting_settings([trainer.optimizer]) | model_settings(trainer.model)
    settings["schedule.options"] = str(sorted(args.lr_scheduler_kwargs or {}))
    defaults: list[str] = []
    for field in fields(args):
        if field.name not in LENGTH:
            value = vars(args).get(field.name)
            topic = "schedule" if field.name in SCHEDULE else "trainer"
            found = settings_of(topic, {field.name: value}, declared, may_differ)
            settings |= found
            defaults += found if found and value == field.default else ()
    epochs = 0 if args.max_steps > 0 else float(args.num_train_epochs)
    return Job(epochs=epochs, settings=settings, defaults=tuple(defaults))
