from torch import nn


class Counted(nn.BatchNorm1d):
    """Fails in step 13. The count is an integer buffer, so a resumed run fails there only if that has been restored."""

    def forward(self, x):
        if self.training and self.num_batches_tracked == 12:
            print('{"result": "the last words"}')
            raise ValueError("the thirteenth step")
        return super().forward(x)
