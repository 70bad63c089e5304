"""What each argument and each hook of the frameworks does on a mesh.

python/tests/test_surface.py fails if an installed version has a name that is missing here, or if a name under `compared` has no script
that is compared with its stock run. docs/train/frameworks.md explains the names under `limited`.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from ..errors import UsageError, examples, logger

OWN_DISTRIBUTION = "distributes the model in its own way; use mesh run, or remove it and pass --shard"


@dataclass(frozen=True)
class Surface:
    """The names of one interface. Each text lists names, separated by spaces."""

    title: str
    # These work as in stock, and affect the weights, the steps or the files.
    compared: str
    # These work as in stock too. They concern only speed, messages, a service, or hardware that the comparison cannot count on.
    passed_on: str = ""
    # These work as in stock, except for some values or uses.
    limited: str = ""
    without_effect: str = ""
    # Each reason completes a sentence that begins with the name.
    refused: dict[str, str] = field(default_factory=dict)

    @property
    def names(self) -> list[str]:
        return [*f"{self.compared} {self.passed_on} {self.limited} {self.without_effect}".split(), *self.refused]

    def refuse(self, used: Iterable[str]) -> None:
        for name in used:
            if name in self.refused:
                raise UsageError(f"{name} {self.refused[name]}")

    def warn_of_unknown(self, used: Iterable[str]) -> None:
        unknown = sorted(set(used).difference(self.names))
        if unknown:
            logger.warning(f"this release of gradmesh does not know {examples(unknown)} of {self.title}; check the script with mesh verify")


HF_ARGUMENTS = Surface(
    "TrainingArguments",
    compared="""
        output_dir per_device_train_batch_size gradient_accumulation_steps num_train_epochs max_steps seed data_seed
        learning_rate lr_scheduler_type lr_scheduler_kwargs warmup_steps weight_decay adam_beta1 adam_beta2 adam_epsilon optim_args
        max_grad_norm label_smoothing_factor bf16 bf16_full_eval use_cache full_determinism accelerator_config
        gradient_checkpointing gradient_checkpointing_kwargs activation_checkpointing activation_checkpointing_kwargs
        logging_strategy logging_steps logging_first_step logging_nan_inf_filter include_num_input_tokens_seen
        eval_strategy eval_steps eval_delay eval_on_start per_device_eval_batch_size prediction_loss_only eval_do_concat_batches
        eval_use_gather_object eval_accumulation_steps include_for_metrics batch_eval_metrics
        save_strategy save_steps save_only_model save_total_limit load_best_model_at_end metric_for_best_model greater_is_better
        ignore_data_skip restore_callback_states_from_checkpoint remove_unused_columns label_names
        train_sampling_strategy group_by_length length_column_name warmup_ratio save_safetensors include_inputs_for_metrics
        dataloader_drop_last dataloader_num_workers dataloader_persistent_workers dataloader_prefetch_factor
    """,
    passed_on="""
        use_cpu fp16 fp16_full_eval tf32 torch_compile torch_compile_backend torch_compile_mode use_liger_kernel liger_kernel_config
        optim_target_modules torch_empty_cache_steps dataloader_pin_memory dataloader_multiprocessing_context
        log_level disable_tqdm debug skip_memory_metrics do_train do_eval do_predict
        run_name project trackio_space_id trackio_bucket_id trackio_static_space_id
        push_to_hub hub_token hub_private_repo hub_model_id hub_strategy hub_always_push hub_revision
        push_to_hub_model_id push_to_hub_organization push_to_hub_token overwrite_output_dir logging_dir include_tokens_per_second
        no_cuda use_mps_device jit_mode_eval torchdynamo half_precision_backend fp16_backend fp16_opt_level
        per_gpu_train_batch_size per_gpu_eval_batch_size use_legacy_prediction_loop
    """,
    limited="optim adafactor resume_from_checkpoint report_to neftune_noise_alpha",
    without_effect="""
        average_tokens_across_devices dataloader_in_order enable_jit_checkpoint local_rank
        log_level_replica log_on_each_node save_on_each_node fsdp_config fsdp_min_num_params fsdp_transformer_layer_cls_to_wrap
        tpu_num_cores tpu_metrics_debug mp_parameters ray_scope
        ddp_backend ddp_broadcast_buffers ddp_bucket_cap_mb ddp_find_unused_parameters ddp_static_graph ddp_timeout
    """,
    refused={
        **dict.fromkeys(("deepspeed", "fsdp", "parallelism_config"), OWN_DISTRIBUTION),
        **dict.fromkeys(("auto_find_batch_size", "past_index"), "needs one process; turn it off, or use mesh python"),
    },
)

HF_HOOKS = Surface(
    "TrainerCallback",
    compared="""
        on_init_end on_train_begin on_train_end on_epoch_begin on_epoch_end on_step_begin on_step_end
        on_pre_optimizer_step on_optimizer_step on_log on_evaluate on_predict on_prediction_step
    """,
    passed_on="on_push_begin",
    limited="on_save on_substep_end",
)

LIGHTNING_ARGUMENTS = Surface(
    "Lightning's Trainer",
    compared="""
        callbacks max_epochs min_epochs max_steps min_steps fast_dev_run overfit_batches barebones
        limit_train_batches limit_val_batches limit_test_batches limit_predict_batches
        val_check_interval check_val_every_n_epoch num_sanity_val_steps inference_mode deterministic
        log_every_n_steps enable_checkpointing enable_autolog_hparams default_root_dir gradient_clip_val gradient_clip_algorithm plugins
    """,
    passed_on="accelerator benchmark detect_anomaly enable_model_summary enable_progress_bar model_registry profiler",
    limited="strategy devices num_nodes precision logger max_time accumulate_grad_batches sync_batchnorm reload_dataloaders_every_n_epochs",
    without_effect="use_distributed_sampler",
)

LIGHTNING_HOOKS = Surface(
    "Lightning's hooks",
    compared="""
        setup teardown configure_model configure_callbacks configure_optimizers configure_gradient_clipping
        val_dataloader test_dataloader predict_dataloader validation_step test_step predict_step
        on_before_batch_transfer transfer_batch_to_device on_after_batch_transfer
        on_fit_start on_fit_end on_sanity_check_start on_sanity_check_end on_train_start on_train_end
        on_train_epoch_start on_train_epoch_end on_before_zero_grad on_before_optimizer_step optimizer_zero_grad lr_scheduler_step
        on_validation_start on_validation_end on_validation_epoch_start on_validation_epoch_end
        on_validation_batch_start on_validation_batch_end on_validation_model_eval on_validation_model_train on_validation_model_zero_grad
        on_test_start on_test_end on_test_epoch_start on_test_epoch_end on_test_batch_start on_test_batch_end
        on_test_model_eval on_test_model_train
        on_predict_start on_predict_end on_predict_epoch_start on_predict_epoch_end on_predict_batch_start on_predict_batch_end
        on_predict_model_eval on_save_checkpoint on_load_checkpoint state_dict load_state_dict
    """,
    passed_on="on_exception configure_sharded_model",
    limited="""
        prepare_data train_dataloader training_step optimizer_step on_train_batch_start on_train_batch_end
        on_before_backward backward on_after_backward
    """,
)

ACCELERATOR_ARGUMENTS = Surface(
    "the Accelerator",
    compared="""
        gradient_accumulation_steps gradient_accumulation_plugin step_scheduler_with_optimizer dataloader_config project_dir project_config
    """,
    passed_on="cpu device_placement mixed_precision kwargs_handlers dynamo_backend dynamo_plugin",
    limited="log_with",
    without_effect="split_batches rng_types fsdp_plugin torch_tp_plugin",
    refused=dict.fromkeys(("deepspeed_plugin", "deepspeed_plugins", "megatron_lm_plugin", "parallelism_config"), OWN_DISTRIBUTION),
)
