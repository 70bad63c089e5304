"""Translates the number of a script's format into what its trainers do. No other module compares that number."""


class ScriptFormat:
    """A run keeps the format of the release that has begun it, because its checkpoints and the trainers of earlier releases expect that."""

    def __init__(self, number: int) -> None:
        # Release 0.4.0 has added a place in the arenas for each frozen parameter of an optimizer.
        self.places_frozen = number >= 2

        # Release 0.5.0 has added the following. The state has added groups, unused gradients and the effects above an inner loop.
        self.has_step_state = number >= 3
        # It also has the data's fingerprints, bookmarks and generators.
        self.has_data_state = number >= 3
        # Each buffer is combined by a rule of its own, also in modules that are not trained.
        self.has_buffer_rules = number >= 3
        # An overflow travels beside the gradients.
        self.marks_overflow = number >= 3
        # The check of the loss tries further weightings, and can run in a continued step.
        self.searches_weightings = number >= 3
        # An adapter keeps accumulated batches apart, and may exchange values in each step.
        self.follows_accumulation = number >= 3

        # Release 0.6.0 has added the following. The trainers agree on the types of a sum, and gather a small value with one sum.
        self.has_compact_sums = number >= 4
        # A small buffer that is not persistent has a place in the arenas, whatever its values.
        self.reserves_buffers = number >= 4
        # Each phase of a step has a weighting of its own.
        self.weights_phases = number >= 4
        # An adapter shares the state of samplers, and what a batch does to metrics, lists and attributes.
        self.shares_effects = number >= 4
        # Trainers that would take turns choose in each step whether to synchronize batch normalization.
        self.chooses_normalization = number >= 4
        # Lightning shows the processes of `--ranks`, and a child process must not train.
        self.follows_processes = number >= 4

        # Release 0.7.0 has added the following. A model with batch normalization gets the samples of a short batch in pairs.
        self.pairs_samples = number >= 5
        # A summed loss counts by the samples that a trainer has computed, and not by those that it was assigned.
        self.counts_computed_samples = number >= 5
        # The check of a framework's loss repeats, and the trainers may begin to take turns after any of those checks.
        self.repeats_check = number >= 5
        # Lightning draws its loader's first seed before `on_train_start`.
        self.starts_loader_early = number >= 5
        # An adapter's counts and logs are the first sum after a step.
        self.sums_logs_first = number >= 5

        # Release 0.8.0 has added the following. The parts of a cut batch are sorted by length, or get the padding of the whole.
        self.chooses_padding = number >= 6
        # The check of a framework's loss repeats only after some of the steps in which the trainers agree on it.
        self.spaces_checks = number >= 6
        # The state has the parameters that the script has changed without an optimizer.
        self.shares_frozen = number >= 6
        # All parameters have a place if Lightning's callbacks may give them to the optimizer.
        self.hooks_add_groups = number >= 6
        # The trainers exchange what a Trainer that generates completions has measured, and divide a distillation like GRPO.
        self.shares_generation_logs = number >= 6

        # The rest is newer. The trials find how each logged value follows from those of a batch's parts.
        self.finds_log_rules = number >= 7
        # If a term of the loss has a weight of 0, the trainers agree at the start of each epoch on whether they still cut.
        self.awaits_terms = number >= 7
        # The state of optimizers and schedulers is the same under each version of PyTorch.
        self.has_portable_state = number >= 7
        # With local steps, the code after a round's last optimizer step runs on the merged model.
        self.awaits_merges = number >= 7
