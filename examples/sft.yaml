# Teaches a small chat model to file dates, with LoRA. From the clone's top folder, on every machine:
#
#     gradientmail run MAILBOX -- trl sft --config examples/sft.yaml
#
# It is written for one machine. The nodes share its steps and its data.

model_name_or_path: HuggingFaceTB/SmolLM2-135M-Instruct
use_peft: true
dataset_name: examples/dates  # train.jsonl, and test.jsonl for the validation loss

num_train_epochs: 1
per_device_train_batch_size: 4
learning_rate: 2.0e-3
bf16: false  # TRL's default fails on a CPU, and on a GPU before Ampere
gradient_checkpointing: false

output_dir: runs/adapter
logging_steps: 5
eval_strategy: epoch
report_to: none
