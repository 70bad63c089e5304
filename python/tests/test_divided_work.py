# also runs in: oldest_libraries
"""`mesh python` finds the work in methods, in modules that write to themselves or to their arguments, and behind `DataParallel`."""

import pytest
from divided.harness import compare
from divided.small_loop import loop

from gradmesh_engine.spread.checks.trial import Trial

pytest.importorskip("cloudpickle")

WRITES = {
    "counter": loop("self.weight += 1", before="model.weight = 5", after="print(model.weight)"),
    "global": loop("global calls; calls += 1", before="calls = 0", after="print(calls)"),
    "class attribute": loop("Net.calls = getattr(Net, 'calls', 0) + 1", after="print(Net.calls)"),
    "buffer": loop("self.count += 1\nh = h * self.count.sqrt()"),
    "spectral norm": loop("pass", before="nn.utils.parametrizations.spectral_norm(model.last)"),
    "cached anchors": loop(
        "self.anchors = [t.to(h) * 1 for t in self.anchors]\nh = h * self.anchors[0]", "model.anchors = [torch.rand(6)]"
    ),
    "cache of the first call": loop("if not hasattr(self, 'mask'): self.mask = torch.arange(6)\nh = h * self.mask"),
    "list": loop("self.kept.append(h.shape[1])", after="print(model.kept)"),
}


@pytest.mark.parametrize("name", WRITES)
@pytest.mark.parametrize("schedule", [None, {9: "kill"}])
def test_a_write_that_is_the_same_in_every_part_happens_once(tmp_path, name, schedule):
    assert compare(tmp_path, WRITES[name], schedule=schedule).divided == {"Net in training": 10}


@pytest.mark.parametrize("kind", ["dict", "collections.UserDict"])
@pytest.mark.parametrize("schedule", [None, {5: "kill"}])
def test_the_rows_that_a_call_adds_to_its_dictionary_are_joined(tmp_path, kind, schedule):
    source = f"""
    import collections
    class Encoder(nn.Module):
        def __init__(self):
            super().__init__()
            self.words = nn.Embedding(100, 8)
        def forward(self, features):
            features.update(tokens=self.words(features.pop("ids")), kind="text")
            features["text"] = features["tokens"].mean(1) * features["gain"]
            return features
    model = Encoder()
    for step in range(6):
        given = {kind}(ids=torch.randint(100, (6, 4)), gain=torch.rand(6, 1))
        returned = model(given)
        event()
        (given["text"] @ given["text"].T).logsumexp(1).sum().backward()
        print(returned is given, list(given), given["tokens"].sum().item(), model.words.weight.grad.norm().item())
    """
    result = compare(tmp_path, source, schedule=schedule)
    assert (result.lines, result.whole) == ([], {})


METHODS = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(5, 6), nn.Linear(6, 3)
    def forward(self, x):
        return self.last(F.gelu(self.first(x)))
    def encode(self, x):
        return self.last(self.first(x).tanh())
    def learn(self, x):
        loss = self.last(self.first(x)).square().mean()
        loss.backward()
        return loss.detach().requires_grad_()
model = Net()
for step in range(8):
    out = model.METHOD(torch.randn(6, 5))
    event()
    out.square().mean().backward()
    print(model.first.weight.grad.norm().item())
print(torch.jit.script(model).forward(torch.ones(2, 5)).sum().item() if hasattr(torch.jit, "script") else None)
"""


@pytest.mark.parametrize("method", ["forward", "encode"])
def test_a_method_that_the_script_calls_is_divided_as_one_call(tmp_path, method):
    result = compare(tmp_path, METHODS.replace("METHOD", method), schedule={7: "kill"})
    assert result.lines == [] and result.divided[f"Net.{method}() in training"] == 7


def test_the_modules_inside_a_method_that_cannot_be_divided_are(tmp_path):
    result = compare(tmp_path, METHODS.replace("METHOD", "learn"))
    assert (result.lines, result.whole, result.divided) == ([], {}, {"Linear in training": 16})


def test_a_method_inside_a_call_that_stays_whole_is_divided(tmp_path):
    before = """
    class Pairs(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.last, self.kept = nn.Sequential(model.first), nn.Sequential(model.last), []
        def embed(self, x):
            return self.last(self.first(x).tanh())
        def forward(self, x, y):
            h = self.embed(x)
            return h @ h.T
    model = Pairs()
    """
    assert compare(tmp_path, loop("pass", before)).divided["Pairs.embed() in training"] == 9


def test_a_subclass_whose_attributes_have_tensors_travels(tmp_path):
    before = """
    class Located(torch.Tensor):
        @classmethod
        def __torch_function__(cls, function, types, args=(), kwargs=None):
            result = super().__torch_function__(function, types, args, kwargs)
            if isinstance(result, Located) and args and hasattr(args[0], "places"):
                result.places = args[0].places
            return result
    """
    during = "x = x.as_subclass(Located); x.places = {'affine': torch.rand(6, 2)}"
    result = compare(tmp_path, loop("pass", before, during, after="print(type(out).__name__, out.places['affine'].sum().item())"))
    assert (result.lines, result.whole) == ([], {})


def test_an_enumeration_of_pytorch_travels(tmp_path):
    before = "from torch.nn.attention import SDPBackend, sdpa_kernel\nmodel.backends = [SDPBackend.MATH]"
    result = compare(tmp_path, loop("with sdpa_kernel(self.backends): h = h * (self.backends[0] == SDPBackend.MATH)", before))
    assert (result.lines, result.whole) == ([], {})


def test_an_attribute_that_cannot_be_pickled_is_named(tmp_path):
    before = "class Odd:\n    def __reduce__(self): raise TypeError('no')\nmodel.first.odd = Odd()"
    assert "self.first.odd cannot be pickled" in compare(tmp_path, loop("pass", before)).lines[0]


def test_one_argument_with_a_gradient_does_not_keep_a_call_whole(tmp_path):
    before, during = "w = torch.ones((), requires_grad=True)", "y = (torch.randn(6, 6) * w).sin()"
    result = compare(tmp_path, loop("return self.last(h + y), h", before, during, "out[0].mean() + out[1].std()", "print(w.grad.item())"))
    assert (result.lines, result.whole) == ([], {})


TOWERS = """
w, v = torch.ones((), requires_grad=True), torch.ones((), requires_grad=True)
w.register_hook(lambda g: print("w", g))
v.register_hook(lambda g: print("v", g))
"""
TOWERS_INPUTS = "w.grad = v.grad = None; x, y = (x * w).sin(), (torch.randn(6, 6) * v).sin()"
TOWERS_LOSSES = {
    "one pass": "out[0].std() + out[1].std()",
    "a pass for each": "(out[0].std().backward(), out[1].std())[1]",
    "one output": "out[step % 2].std()",
    "a kept graph": "(out[0].std().backward(retain_graph=True), out[0].mean() + out[1].std())[1]",
}


@pytest.mark.parametrize("name", TOWERS_LOSSES)
@pytest.mark.parametrize("options", [{}, {"schedule": {9: "kill"}}, {"trainers": 2}], ids=["one trainer", "kill", "two trainers"])
def test_outputs_that_depend_on_separate_arguments_are_divided(tmp_path, name, options):
    result = compare(tmp_path, loop("return h, self.last(y)", TOWERS, TOWERS_INPUTS, TOWERS_LOSSES[name]), **options)
    assert (result.lines, result.divided) == ([], {"Net in training": 10})


@pytest.mark.parametrize("is_frozen", [False, True])
def test_towers_are_divided_beside_an_output_that_depends_on_both(tmp_path, is_frozen):
    before = f"{TOWERS}model.requires_grad_({not is_frozen})"
    loss = "out[2].std() if step % 2 else (out[0].std().backward(), out[1].std())[1]"
    result = compare(tmp_path, loop("z = self.last(y)\nreturn h, z, h[:, :3] * z", before, TOWERS_INPUTS, loss))
    assert (result.lines, result.divided) == ([], {"Net in training": 10})


@pytest.mark.parametrize("order", [1, 2])
def test_the_gradient_of_one_tower_s_argument_is_right_without_the_trainers(tmp_path, order):
    gradient = f"torch.autograd.grad(out[1].std(), y, retain_graph=True, create_graph={order == 2})[0].norm()"
    loss = f"out[0].std() + out[1].std() * ({gradient} if step > 4 else 1)"
    result = compare(tmp_path, loop("return h, self.last(y).tanh()", TOWERS, TOWERS_INPUTS, loss))
    assert result.divided == {"Net in training": 6} and "separate arguments" in result.lines[0]


PYRAMID = """
class Head(nn.Module):
    def __init__(self):
        super().__init__()
        self.scores = nn.Conv2d(16, 16, 1)
    def forward(self, levels):
        return [self.scores(level) for level in levels]
class Backbone(Head):
    def forward(self, x):
        x = self.scores(x).tanh()
        return [x, F.max_pool2d(x, 2), F.max_pool2d(x, 4)]
backbone, head = Backbone(), Head()
for step in range(6):
    scores = head(backbone(torch.randn(4, 16, 64, 64)))
    event()
    sum(each.square().mean() for each in scores[: 3 - step % 2]).backward()
    print(backbone.scores.weight.grad.norm().item(), head.scores.weight.grad.norm().item())
"""


@pytest.mark.parametrize("schedule", [None, {5: "kill"}])
def test_a_head_is_divided_on_the_levels_that_have_stayed_with_the_trainer(tmp_path, schedule):
    result = compare(tmp_path, PYRAMID, schedule=schedule)
    assert (result.lines, result.divided) == ([], {"Backbone in training": 6, "Head in training": 6})


def test_a_list_of_samples_costs_few_trials(tmp_path):
    source = """
    class Detector(nn.Module):
        def __init__(self):
            super().__init__()
            self.backbone = nn.Sequential(nn.Conv2d(3, 4, 3))
        def forward(self, images, targets):
            features = self.backbone(torch.stack(images)).cummax(2)[0].mean((2, 3))
            return sum((own - target["boxes"]).square().sum() for own, target in zip(features, targets))
    model = Detector()
    for step in range(16):
        targets = [{"boxes": torch.rand(1 + (step >> bit & 1), 4)} for bit in range(4)]
        model([torch.randn(3, 8, 8) for _ in targets], targets).backward()
        print(model.backbone[0].weight.grad.norm().item())
    """
    log = tmp_path / "layouts"

    def count_layouts():
        attempt = Trial._try

        def counted(self, layout, *rest):
            with log.open("a") as file:
                print(len(layout), file=file)
            return attempt(self, layout, *rest)

        Trial._try = counted

    result = compare(tmp_path, source, prepare_trainer=count_layouts)
    assert result.divided == {"Detector.backbone in training": 16}
    # The detector has eight tensors. Each of the 16 calls has another form, and two of those get a trial of one layout.
    assert log.read_text().split().count("8") == 2


def test_a_batch_of_one_row_is_called_that(tmp_path):
    source = loop("h = h.cumsum(1).mean(1)", during="x, y = torch.randn(1, 4, 5), y[:1]")
    assert compare(tmp_path, source).lines == ["Net in training stays whole: its batch has only one row"]


def test_the_error_of_a_trial_is_not_shown_as_that_of_the_script(tmp_path):
    [line] = compare(tmp_path, loop("h = h[torch.tensor([5, 4, 3, 2, 1, 0])] + 0 * x[:, 4:5]")).lines
    assert "its forward works only on a whole batch" in line and "Error" not in line
