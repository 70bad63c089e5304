"""Stands for training/collectives/tensors in local_job.py: it takes the gradients that a script delivers one by one."""

import torch

from gradmesh_engine.node.channel import Channel

# Even the smallest models of the tests then deliver gradients during their backward pass.
BUCKETS = {"count": 8, "minFloats": 1}


class Receiver:
    """One step of one trainer. It destroys each delivered range, as the sum does."""

    def __init__(self, arena, parameters):
        self._parameters = parameters
        self._ranges = [arena[tensor["offset"] :][: tensor["size"]] for tensor in parameters]
        self._values = {}
        # The entries of the notices, by the names of their parameters.
        self.delivered = {}
        self.is_withdrawn = False

    def deliver(self, gradients):
        for gradient in gradients:
            index, rows = gradient["index"], gradient.get("rows")
            values, shape = self._ranges[index].clone(), self._parameters[index]["shape"]
            assert index not in self._values
            if rows is not None:
                table = torch.zeros(shape).view(shape[0], -1)
                table[values[:rows].view(torch.int32)] = values[rows:][: rows * table.shape[1]].view(rows, table.shape[1])
                values = table.flatten()
            self._values[index] = values
            self._ranges[index].fill_(torch.nan)
            self.delivered[self._parameters[index]["name"]] = gradient

    def withdraw(self, _):
        self.is_withdrawn = True

    def write_dense(self):
        for index, values in enumerate(self._ranges):
            assert index not in self._values or values.isnan().all(), "the script has written to a range that it had delivered"
            values[:] = self._values.get(index, 0)


def counting_early_deliveries(script):
    """Returns a script whose result also has the number of steps in which a gradient was delivered while autograd was running."""

    def counted():
        notify, reply, replies, early = Channel.notify, Channel.reply, [], set()

        def watched_notify(channel, method, argument):
            if method == "deliver" and torch._C._current_graph_task_id() != -1:
                early.add(len(replies))
            notify(channel, method, argument)

        Channel.notify = watched_notify
        Channel.reply = lambda *args: replies.append(reply(*args))
        return script(), len(early)

    return counted
