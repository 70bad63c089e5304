"""A small loop into which a test puts its own lines."""

import textwrap


def loop(forward, before="", during="", loss="F.cross_entropy(out, y)", after="", steps=10):
    """`forward` changes the features `h`, or returns something else. `during` runs before each call."""

    def block(text, indent):
        return textwrap.indent(textwrap.dedent(text).strip(), " " * indent)

    return f"""
import logging, os, random, threading
step = 0
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last, self.gate = nn.Linear(5, 6), nn.Linear(6, 3), nn.Parameter(torch.zeros(()))
        self.register_buffer("count", torch.zeros(()))
        self.weight, self.kept = 0.0, []
    def forward(self, x, y):
        h = self.first(x).tanh()
{block(forward, 8)}
        return self.last(h)
model = Net()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
{block(before, 0)}
for step in range({steps}):
    x, y = torch.randn(6, 5), torch.randint(3, (6,))
{block(during, 4)}
    out = model(x, y)
    loss = {loss}
    optimizer.zero_grad()
    event()
    loss.backward()
    optimizer.step()
    print(loss.item(), len(model.kept), x.sum().item())
{block(after, 0)}
print(torch.rand(()).item(), random.random())
torch.save(model.state_dict(), "weights.pt")
""".replace("step = 0", "step = 0; random.seed(0)", 1)
