"""Layers that only some batches use, mixed types and hooks, in shards and in stages."""

from functools import partial

import pytest
import torch
from split_replica import on_parts, train_sharded, train_staged, train_whole
from torch import nn
from torch.testing import assert_close

from gradmesh_engine.errors import UsageError
from gradmesh_engine.parts.fsdp import ShardDriver
from gradmesh_engine.parts.link import Link, Packet
from gradmesh_engine.parts.schedule import FileSchedule
from gradmesh_engine.parts.split import sharded_pieces

_VALUES = torch.randn(16, 2, 5, generator=torch.Generator().manual_seed(0))
# The samples from 8 on have an image. Each part gets one in turn, then none does, and then both do.
STEPS = [[[8, 0], [1, 2]], [[3], [4, 9, 5]], [[6, 7], [0, 1]], [[10, 11], [12, 2]]]


def loss_of(model, samples):
    text, image = _VALUES[samples].unbind(1)
    return model(text.clone(), image.clone(), torch.tensor(samples) >= 8).float().square().mean()


def layers(count):
    return nn.Sequential(*(nn.Linear(5, 5) for _ in range(count)))


class VisionLanguage(nn.Module):
    def __init__(self):
        super().__init__()
        self.text = layers(3)
        self.vision = layers(3)

    def forward(self, text, image, has_image):
        if has_image.any():
            text = text + self.vision(image) * has_image[:, None]
        return self.text(text)


class CrossAttention(VisionLanguage):
    """Each text layer gets the image's features."""

    def forward(self, text, image, has_image):
        features = self.vision(image) if has_image.any() else 0
        for layer in self.text:
            text = layer(text) + features
        return text


class LayerDrop(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(5, 5), nn.Linear(5, 5)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(5, 5), nn.Dropout(0.3)) for _ in range(5))

    def forward(self, text, _image, _has_image):
        x = self.first(text)
        for block in self.blocks:
            if torch.rand(()) < 0.6:
                x = block(x)
        return self.last(x)


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = layers(4)

    def forward(self, text, _image, _has_image):
        return self.layers(text)


@pytest.mark.parametrize("build", [VisionLanguage, CrossAttention, LayerDrop])
def test_shards_may_call_different_blocks(build):
    assert_close(train_sharded(build, loss_of, STEPS), train_whole(build, loss_of, STEPS))


def test_three_shards_may_call_their_blocks_in_different_orders_and_several_times():
    class Routed(Plain):
        def forward(self, text, _image, _has_image):
            for index in {1: [0, 1, 2], 2: [2, 1, 0, 0], 3: [3]}[len(text)]:
                text = self.layers[index](text)
            return text

    steps = [[[0], [1, 2], [3, 4, 5]], [[6, 7], [8, 9], [10]]]
    assert_close(train_sharded(Routed, loss_of, steps), train_whole(Routed, loss_of, steps))


def test_a_shard_without_samples_calls_nothing_and_gets_its_gradients():
    torch.manual_seed(1)
    model = VisionLanguage()

    def part(peers):
        gradients = {}
        driver = ShardDriver(peers, torch.device("cpu"), lambda piece, rows: gradients.update({piece.name: rows}))
        pieces = sharded_pieces(model, peers.index, peers.count)
        driver.shard(model, pieces, lambda piece: piece.parameter[piece.rows], keeps_root=True)
        driver.join(peers.join_request)
        with driver.group.computing():
            if peers.index == 1:
                loss_of(model, [0]).backward()
            _, used = driver.end_micro_batch()
        return {piece.name: gradients[piece.name] for piece in used}

    first, second = on_parts(2, part)
    loss_of(model, [0]).backward()
    wanted = {name: parameter.grad for name, parameter in model.named_parameters() if parameter.grad is not None}
    assert_close({name: torch.cat([first[name], second[name]]) for name in first}, wanted)


def test_shards_that_reach_different_collectives_are_told_so():
    def part(peers):
        driver = ShardDriver(peers, torch.device("cpu"))
        driver.join(peers.join_request)
        driver.group.sum(torch.zeros(1 + peers.index))

    with pytest.raises(UsageError, match="reached different operations on sharded tensors"):
        on_parts(2, part)


@pytest.mark.parametrize(
    ("build", "traced", "cuts"),
    [
        pytest.param(VisionLanguage, [8, 0], ["vision.2"], id="a cut that some batches miss"),
        pytest.param(VisionLanguage, [8, 0], ["vision.1", "vision.2", "text.1"], id="whole stages that some batches miss"),
        pytest.param(VisionLanguage, [0, 1], ["text.1"], id="layers that the trace misses"),
        pytest.param(CrossAttention, [0, 1], ["text.1", "text.2"], id="such layers with a result that all stages use"),
        pytest.param(LayerDrop, [0, 1], [], id="LayerDrop with dropout"),
    ],
)
def test_a_batch_need_not_pass_through_all_layers_of_a_pipeline(build, traced, cuts):
    staged = train_staged(build, loss_of, STEPS, count=len(cuts) + 1 if cuts else 3, cuts=cuts, traced=traced)
    assert_close(staged, train_whole(build, loss_of, STEPS))


def test_a_layer_that_only_the_loss_uses_is_trained_by_the_last_stage():
    def build():
        model = Plain()
        model.scale = nn.Parameter(torch.ones(1))
        return model

    def scaled_loss(model, samples):
        return loss_of(model, samples) * getattr(model, "module", model).scale.sum()

    assert_close(train_staged(build, scaled_loss, STEPS), train_whole(build, scaled_loss, STEPS))


def test_a_cut_that_a_batch_misses_for_good_is_named():
    class Refined(Plain):
        def forward(self, text, _image, has_image):
            x = self.layers[0](text)
            return self.layers[1](x) if has_image.any() else x

    with pytest.raises(UsageError, match=r"for some samples, the module calls neither 'layers\.1'"):
        train_staged(Refined, loss_of, STEPS)


def test_shards_train_parameters_of_several_types_in_one_block():
    class Adapted(nn.Module):
        """It has the types of PEFT's defaults on a bfloat16 model."""

        def __init__(self):
            super().__init__()
            self.base, self.head = nn.Linear(5, 5).bfloat16().requires_grad_(False), nn.Linear(5, 3).bfloat16()
            self.adapter = nn.Linear(5, 5)

        def forward(self, text, _image, _has_image):
            return self.head(self.base(text.bfloat16()) + self.adapter(text).bfloat16())

    # One step from equal halves has no rounding that depends on the order of the sums.
    steps = [[[0, 1], [2, 3]]]
    sharded, whole = train_sharded(Adapted, loss_of, steps), train_whole(Adapted, loss_of, steps)
    assert_close(sharded, whole)
    assert not torch.equal(whole["head.weight"], train_whole(Adapted, loss_of, [])["head.weight"])


def with_hooks():
    model = Plain()
    first, second, third, _ = model.layers
    first.weight.register_hook(torch.triu)
    second.weight.mask = torch.eye(5)
    second.weight.register_post_accumulate_grad_hook(lambda weight: setattr(weight, "grad", weight.grad * weight.mask))
    third.weight.register_hook(torch.zeros_like).remove()
    return model


@pytest.mark.parametrize("train", [train_sharded, train_staged])
def test_hooks_and_attributes_of_parameters_stay(train):
    assert_close(train(with_hooks, loss_of, STEPS), train_whole(with_hooks, loss_of, STEPS))


def test_the_hook_of_a_tied_embedding_sees_the_gradients_of_both_layers():
    class Tied(nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding, self.head = nn.Embedding(2, 5), nn.Linear(5, 2, bias=False)
            self.head.weight = self.embedding.weight
            self.head.weight.register_hook(lambda gradient: gradient * torch.tensor([[0], [0.1]]))

        def forward(self, _text, _image, has_image):
            return self.head(self.embedding(has_image.long()))

    assert_close(train_sharded(Tied, loss_of, STEPS), train_whole(Tied, loss_of, STEPS))


def test_the_schedule_takes_micro_batches_of_any_number_and_shape_and_alternates_its_passes():
    model = layers(3)
    batches = [[_VALUES[:1]], [_VALUES[:size] for size in (3, 1, 2, 5, 4)]]

    def stage(peers):
        layer, passes = model[peers.index], []
        layer.weight.register_hook(lambda _: passes.append("B"))

        def forward(inputs, received):
            passes.append("F")
            output = layer(inputs if received is None else received.tensors[0])
            return output.square().sum() if peers.index == 2 else Packet({"needsGradient": True}, [output])

        schedule = FileSchedule(Link(peers, torch.device("cpu")), peers.index, peers.count, torch.device("cpu"))
        for batch in batches:
            for training in (False, True):
                passes.clear()
                schedule.run([partial(forward, inputs) for inputs in batch], training)
        return layer.weight.grad, "".join(passes)

    gradients, orders = zip(*on_parts(3, stage), strict=True)
    model(torch.cat([inputs for batch in batches for inputs in batch])).square().sum().backward()
    assert_close(list(gradients), [layer.weight.grad for layer in model])
    assert orders == ("FFFBFBFBBB", "FFBFBFBFBB", "FBFBFBFBFB")


class Block(nn.Module):
    def __init__(self, is_routed=False):
        super().__init__()
        self.norm, self.linear, self.is_routed = nn.LayerNorm(5), nn.Linear(5, 5), is_routed
        self.types = set()

    def forward(self, inputs):
        self.types.add((self.norm.weight.dtype, self.linear.weight.dtype))
        if not self.is_routed:
            return inputs + self.linear(self.norm(inputs))
        with torch.autocast("cpu", enabled=False):
            return self.linear(inputs.float())


class InBlocks(VisionLanguage):
    def __init__(self):
        super().__init__()
        self.text, self.vision = nn.Sequential(Block(), Block()), nn.Sequential(Block(), Block())


def loss_in_bfloat16(model, samples):
    # A call without autocast must get the exact weights, also between two steps.
    with torch.no_grad():
        exact = loss_of(model, samples)
    with torch.autocast("cpu", torch.bfloat16):
        return loss_of(model, samples) * exact


def test_under_autocast_the_weights_of_linear_layers_are_gathered_in_its_type_and_give_the_same_result():
    def checked(model, samples):
        loss = loss_in_bfloat16(model, samples)
        assert model.text[0].types == {(torch.float32, torch.float32), (torch.float32, torch.bfloat16)}
        return loss

    # With equal weights, the parts round their gradients exactly as the reference does.
    steps = [STEPS[0], STEPS[2], STEPS[3]]
    assert_close(train_sharded(InBlocks, checked, steps), train_whole(InBlocks, loss_in_bfloat16, steps))


def test_a_layer_that_leaves_autocast_computes_in_float32_with_the_rounded_weight():
    def build():
        model = InBlocks()
        model.text[1].is_routed = True
        return model

    steps = STEPS[:1]
    assert_close(train_sharded(build, loss_in_bfloat16, steps), train_whole(build, loss_in_bfloat16, steps), rtol=0, atol=0.02)
