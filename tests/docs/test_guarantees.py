"""Each guarantee in docs/guarantees.md has a test that guards it."""

import re

from tests.docs.pages import ROOT

GUARDS = {
    "leaves the run as it was": (
        "session/job/test_one_job.py",
        "test_the_advised_change_continues_the_run_to_its_end",
    ),
    "an edited script does not continue": (
        "session/job/test_edited_code.py",
        "test_an_edit_is_refused_until_one_start_states_it",
    ),
    "is accepted again": (
        "session/job/test_one_job.py",
        "test_no_machine_is_refused_its_own_job",
    ),
    "is refused only before its first step": (
        "session/job/test_one_job.py",
        "test_a_node_that_has_stepped_is_not_refused",
    ),
    "the node that came first trains on": (
        "session/loop/test_position.py",
        "test_a_node_with_a_lone_nodes_habit_cannot_join_another",
    ),
    "A finished run gives its model only to": (
        "session/job/test_one_job.py",
        "test_a_finished_run_gives_its_model_only_to_a_restart_of_its_job",
    ),
    "changes neither its best model nor its final loss": (
        "commands/test_finished_run.py",
        "test_another_evaluation_leaves_the_best_model_and_the_final_loss",
    ),
    "the next one creates the run anew": (
        "session/job/test_failed_attempts.py",
        "test_the_next_attempt_has_its_own_weights_shapes_and_options",
    ),
    "holds no secret and no path": (
        "session/job/test_one_job.py",
        "test_the_description_holds_no_secret_and_no_path",
    ),
    "identifies none of them": (
        "features/sharding/test_sketches.py",
        "test_no_cell_of_a_table_can_be_traced_to_its_row",
    ),
    "stores nothing of the content": (
        "features/sharding/test_one_sequence.py",
        "test_named_data_stores_nothing_of_its_content",
    ),
    "end with the same weights": (
        "session/job/state_contract.py",
        "test_two_nodes_a_replacement_align_and_export_have_the_same_state",
    ),
    "has `is_main`": (
        "features/main_node/test_main_node.py",
        "test_nodes_in_one_folder_save_once_an_epoch_and_the_final_model_last",
    ),
    "If the mailbox refuses a node's buffers": (
        "session/test_model_state.py",
        "test_a_node_whose_buffers_the_run_lacks_keeps_them_saves_them_and_raises",
    ),
    "raises `SchemaMismatch`": (
        "session/test_joining.py",
        "test_another_model_is_refused_with_names_shapes_and_dtypes",
    ),
    "an unrelated base model raises": (
        "session/test_constants.py",
        "test_an_unrelated_base_is_refused_until_the_change_is_stated",
    ),
    "Small frozen tensors that differ": (
        "session/test_constants.py",
        "test_a_replacement_align_and_a_fork_get_what_the_first_node_has_drawn",
    ),
    "the rounding of a load is never uploaded": (
        "session/test_dtypes.py",
        "test_only_the_rows_that_a_node_trains_change",
    ),
    "takes the steps of the plain script": (
        "session/job/contract.py",
        "test_a_lone_node_makes_the_plain_scripts_steps_at_its_rates",
    ),
    "have one machine's rates on every node": (
        "session/loop/test_schedulers.py",
        "test_a_late_node_has_one_machines_rates",
    ),
    "`close` removes its hooks": (
        "session/loop/test_no_traces.py",
        "test_only_the_given_optimizers_are_hooked_and_only_until_close",
    ),
    "on every example of every epoch": (
        "whole_job/test_strikes.py",
        "test_a_run_is_finished_only_with_every_example",
    ),
    "skips no example and no comparison": (
        "whole_job/test_unanswered.py",
        "test_an_outage_at_the_start_skips_no_example",
    ),
    "the same sequence of examples": (
        "features/sharding/test_one_sequence.py",
        "test_another_sequence_is_refused_at_the_start_and_the_advice_finishes_the_job",
    ),
    "costs only the steps that are not yet merged": (
        "whole_job/test_strikes.py",
        "test_a_kill_costs_few_repeats",
    ),
    "leaves the rest to other nodes": (
        "session/loop/test_position.py",
        "test_a_node_that_leaves_its_last_epoch_leaves_the_rest_of_the_job_to_others",
    ),
    "stays in the node's model": (
        "whole_job/test_endings.py",
        "test_a_second_outage_while_closing_leaves_the_training_in_the_model",
    ),
    "repeats only a few batches": (
        "whole_job/test_strikes.py",
        "test_a_calm_run_repeats_next_to_nothing",
    ),
    "ends when the nodes have made its steps together": (
        "session/loop/test_statements.py",
        "test_nodes_share_max_steps_and_save_one_model",
    ),
    "give the reason": (
        "whole_job/test_ending_by_count.py",
        "test_the_log_and_status_give_the_reason",
    ),
    "exits with **0** only if it has the job's model": (
        "whole_job/test_exit_status.py",
        "test_only_the_script_itself_ends_a_job_early_with_0",
    ),
    "if the run lacks some of the node's training": (
        "whole_job/test_strikes.py",
        "test_a_run_is_finished_only_with_every_example",
    ),
    "a trainer has reached its own limit": (
        "integrations/test_exit_status.py",
        "test_a_trainer_with_smaller_batches_fails_at_its_own_limit",
    ),
    "SIGTERM has ended it": (
        "session/test_failed_jobs.py",
        "test_a_preemption_exits_with_its_signals_status",
    ),
    "The status is set when the process exits": (
        "whole_job/test_exit_status.py",
        "test_only_the_script_itself_ends_a_job_early_with_0",
    ),
    "no second stage begins": (
        "whole_job/test_exit_status.py",
        "test_after_a_signal_no_second_stage_begins_with_half_a_first",
    ),
    "the script ends once its trainer has saved": (
        "integrations/test_run.py",
        "test_sigterm_saves_publishes_and_ends_the_script",
    ),
    "once the run is finished and its model is final": (
        "commands/test_wait.py",
        "test_a_finished_run_is_awaited_until_its_model_is_final",
    ),
    "lacks the model's last buffers": (
        "whole_job/test_strikes.py",
        "test_a_store_that_refuses_the_buffers_gives_no_old_ones",
    ),
    "no node trains an unfinished run": (
        "commands/test_wait.py",
        "test_without_nodes_it_ends_after_its_patience",
    ),
}
"""For some words of each guarantee, the file in ``tests/`` and the name of its test."""


def paragraphs():
    """The paragraphs that give guarantees, each on one line, with the lists and tables in them."""
    page = (ROOT / "docs/guarantees.md").read_text("utf-8")
    promised = page[page.index("## Which job") : page.index("## What is not guaranteed")]
    parts = re.split(r"\n\n(?![-|])", promised.strip())
    return [" ".join(part.split()) for part in parts if not part.startswith("#")]


def test_each_paragraph_has_a_guard():
    assert [text for text in paragraphs() if not any(words in text for words in GUARDS)] == []


def test_each_guard_quotes_the_page_once():
    page = " ".join(paragraphs())
    assert [words for words in GUARDS if page.count(words) != 1] == []


def test_each_guard_exists():
    def exists(path, name):
        return f"def {name}(" in (ROOT / "tests" / path).read_text("utf-8")

    assert [guard for guard in GUARDS.values() if not exists(*guard)] == []
