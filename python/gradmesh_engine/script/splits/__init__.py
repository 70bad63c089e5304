"""What `--shard` and `--pipeline` change in a script's loops.

Under `--shard`, the parts add up the weights of their losses before each backward pass, so that the reduce-scatter gives the replica's mean
gradient.

The code between two steps may communicate with the other parts, for example to clip or to validate. The end of a generation does not
interrupt it, because the commit rule (docs/internals/replicas.md) lets all living parts apply the step. If a part dies, the process fails.
Local steps have no such rule, so an interrupted one finishes with zeros and is rolled back.

In a pipeline, the trainer computes the norm of all gradients before it commits a step. `clip_grad_norm_` uses that, because an update must
succeed even if the link between the stages has closed.
"""
