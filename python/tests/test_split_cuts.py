"""Cuts modules into stages, runs the stages one after another in this process, and compares them with the whole module."""

import unittest
from functools import partial

import peft
import torch
import transformers
from torch import nn

from gradmesh_engine.errors import UsageError
from gradmesh_engine.parts.building import build_on_meta
from gradmesh_engine.parts.cuts import plan_stages
from gradmesh_engine.parts.deferred import replace_data
from gradmesh_engine.parts.section import Section

transformers.logging.set_verbosity_error()
SIZES = {"vocab_size": 50, "hidden_size": 16, "num_hidden_layers": 4, "num_attention_heads": 2, "pad_token_id": 0}
LLAMA = SIZES | {"intermediate_size": 32, "num_key_value_heads": 1, "head_dim": 8, "attention_dropout": 0.1}
DECODERS = {
    "gpt2": SIZES,
    "opt": SIZES | {"ffn_dim": 32, "word_embed_proj_dim": 8},
    "gpt_neox": SIZES | {"intermediate_size": 32},
    "gptj": SIZES | {"rotary_dim": 4},
    "bloom": SIZES,
    "falcon": SIZES,
    "llama": LLAMA,
    "mistral": LLAMA | {"sliding_window": 3},
    "qwen3": LLAMA | {"tie_word_embeddings": True},
    "gemma2": LLAMA | {"sliding_window": 3},
    "gemma3_text": LLAMA | {"sliding_window": 3, "layer_types": ["sliding_attention", "full_attention"] * 2},
    "phi3": LLAMA,
    "mixtral": LLAMA | {"num_local_experts": 4},
}


def decoder(kind, **changes):
    return transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(kind, **DECODERS[kind] | changes))


def language_loss(model, length=7):
    tokens = torch.randint(1, 50, (3, length), generator=torch.Generator().manual_seed(length))
    mask = (torch.arange(length) < torch.tensor([[length], [length - 2], [3]])).long()
    return model(input_ids=tokens, attention_mask=mask, labels=tokens.masked_fill(mask == 0, -100)).loss


def vector_loss(model, length=7):
    return model(torch.linspace(-1, 1, 4 * length).view(length, 4)).square().mean()


def seeded(function, *args):
    torch.manual_seed(1)
    return function(*args)


def plan_of(build, loss, count, **options):
    model, _ = build_on_meta(lambda: seeded(build).train())
    return plan_stages(model, partial(loss, model), count, **options), model


def starts_of(*args, **options):
    return [stage.start for stage in plan_of(*args, **options)[0].stages[1:]]


class Wired(nn.Module):
    """Four layers, which `wire` connects."""

    def __init__(self, wire, layer=None):
        super().__init__()
        self.first, self.layers = nn.Linear(4, 4), nn.ModuleList((layer or partial(nn.Linear, 4, 4))() for _ in range(3))
        self.shift, self.wire = nn.Parameter(torch.randn(4)), wire
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        return self.wire(self, self.first(x))


class Cuts(unittest.TestCase):
    def compare(self, build, loss, count, **options):
        """The stages get batches of another length than the one from which the cuts were chosen."""
        plan, meta = plan_of(build, loss, count, **options)
        whole, users = seeded(build).train(), plan.users(meta)
        wanted = seeded(loss, whole, 9)
        wanted.backward()
        models, links, output = [], [], None
        for index in range(count):
            model, initial = build_on_meta(lambda: seeded(build).train())
            for name, parameter in model.named_parameters():
                if index in users[name]:
                    replace_data(parameter, initial.read(name))
            if output is not None:
                sent = output.tensors[0]
                output.tensors[0] = sent.detach().requires_grad_()
                links.append((sent, output.tensors[0]))
            output = Section(model, plan, index, torch.device("cpu")).run(partial(seeded, loss, model, 9), output)
            models.append(model)
        output.backward()
        for sent, received in reversed(links):
            if sent.requires_grad:
                sent.backward(received.grad)
        torch.testing.assert_close(output, wanted)
        for name, parameter in whole.named_parameters():
            gradients = [found for model in models if (found := model.get_parameter(name).grad) is not None]
            torch.testing.assert_close(sum(gradients) if gradients else None, parameter.grad, msg=name)
        return plan, meta

    def test_hugging_face_decoders_give_the_gradients_of_the_whole_model_with_padding_and_dropout(self):
        for kind in DECODERS:
            with self.subTest(kind):
                self.compare(partial(decoder, kind), language_loss, 3)

    def test_a_model_can_be_cut_before_every_layer(self):
        plan, model = self.compare(partial(decoder, "gpt2"), language_loss, 7)
        self.assertEqual(plan.users(model)["transformer.wte.weight"], [0, 6])
        self.assertIn("tied: stage 1 shares 'transformer.wte.weight' with stage 7", plan.summary(model)[-1])
        with self.assertRaisesRegex(UsageError, "at most 7 stages at its outer layers, not 8"):
            plan_of(partial(decoder, "gpt2"), language_loss, 8)

    def test_lora_and_gradient_checkpointing(self):
        def build():
            model = decoder("llama", tie_word_embeddings=True)
            model.gradient_checkpointing_enable({"use_reentrant": False})
            return peft.get_peft_model(model, peft.LoraConfig(r=2, lora_dropout=0.1, init_lora_weights=False, task_type="CAUSAL_LM"))

        self.compare(build, language_loss, 3)
        plan, _ = self.compare(build, language_loss, 3, cuts=["layers.2", "layers.0"])
        self.assertEqual([stage.start for stage in plan.stages], ["", "base_model.model.model.layers.0", "base_model.model.model.layers.2"])

    def test_stages_follow_the_memory_of_their_devices(self):
        def build():
            return nn.Sequential(*(nn.Linear(4, 4) for _ in range(12)))

        self.assertEqual(starts_of(build, vector_loss, 3), ["4", "8"])
        self.assertEqual(starts_of(build, vector_loss, 3, memory=[24e9, 16e9, 8e9]), ["6", "10"])
        self.assertEqual(starts_of(build, vector_loss, 3, optimized=["9.bias", "10.bias", "11.bias"]), ["10", "11"])
        with self.assertRaisesRegex(UsageError, "stage 1 would train no parameter"):
            plan_of(build, vector_loss, 2, cuts=["4"], optimized=["9.bias"])

    def test_a_large_tied_embedding_gets_stages_of_its_own(self):
        starts = starts_of(partial(decoder, "gpt2", vocab_size=1000, n_positions=16), language_loss, 3)
        self.assertEqual(starts, ["transformer.h.0", "lm_head"])

    def test_the_caller_may_use_the_arguments_of_a_cut_and_its_own_parameters(self):
        def residual(model, x):
            for layer in model.layers:
                x = x + layer(x) * model.shift
            return x

        plan, model = self.compare(partial(Wired, residual), vector_loss, 3, cuts=["layers.0", "layers.2"])
        self.assertEqual(plan.users(model)["shift"], [1, 2])

    def test_several_tensors_cross_a_cut(self):
        class Block(nn.Linear):
            def forward(self, x, *, extras):
                memory, order = extras
                return super().forward(x[order]) + memory.float()

        def wire(model, x):
            extras = (x.sum(0).double().expand(len(x), 4), x[:, 0].argsort())
            return model.layers[1](x.relu(), extras=extras)

        self.compare(partial(Wired, wire, partial(Block, 4, 4)), vector_loss, 2, cuts=["layers.1"])

    def test_a_stage_may_begin_with_a_layer_that_works_in_place(self):
        def build():
            return nn.Sequential(nn.Linear(4, 4), nn.ReLU(inplace=True), nn.Linear(4, 4), nn.BatchNorm1d(4))

        plan, _ = self.compare(build, vector_loss, 2, cuts=["1"])
        self.assertFalse(plan.divides)

    def test_a_connection_that_skips_a_cut_is_refused(self):
        build = partial(Wired, lambda model, x: model.layers[2](model.layers[1](model.layers[0](x)) + x))
        self.assertEqual(starts_of(build, vector_loss, 3), ["layers.0", "layers.2"])
        with self.assertRaisesRegex(UsageError, "at 'layers.1', because a result of 'layers.0' is used later.*'layers.0', 'layers.2'$"):
            plan_of(build, vector_loss, 2, cuts=["layers.1"])
        with self.assertRaisesRegex(UsageError, "a stage cannot begin at 'model.layers.2'"):
            plan_of(partial(decoder, "mixtral", output_router_logits=True), language_loss, 2, cuts=["layers.2"])

    def test_random_numbers_that_a_later_stage_could_not_repeat_do_not_skip_a_cut(self):
        def wire(model, x):
            mask = torch.rand(x.shape)
            return model.layers[0](x * mask) * mask

        with self.assertRaisesRegex(UsageError, "no layer of this module can begin a stage"):
            plan_of(partial(Wired, wire), vector_loss, 2, cuts=["layers.0"])

    def test_wrong_cuts_are_refused(self):
        def counting(model, x):
            model.calls += 1
            return model.layers[0](x) * model.calls

        for cuts, message in [
            (["layer.1"], "--cut layer.1 names no layer of the module; its layers are 'first', 'layers', 'layers.0'"),
            (["layers"], "the module does not call it; a stage can begin at 'layers.0'"),
            (["first"], "it gets no activations"),
            (["layers.0"], "several stages would change the buffers 'calls'"),
            (["layers.0", "0"], "--pipeline 3 needs 2 different layers"),
        ]:
            with self.subTest(cuts), self.assertRaisesRegex(UsageError, message):
                plan_of(partial(Wired, counting), vector_loss, len(cuts) + 1, cuts=cuts)
