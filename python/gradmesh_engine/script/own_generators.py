"""Gives each micro-batch its own numbers from the script's generators. All trainers would otherwise draw the same ones."""

import contextlib
import zlib
from collections.abc import Iterator

import torch

from ..data.generators import seeded
from ..node.channel import bytes_of
from ..user_code import file_of, is_user_file, user_frames, user_variables
from ..wording import inner_loop
from .objects.source_calls import may_rewind
from .state.script_state import ScriptState

# The generators are looked for in this many first steps, and at the start of each epoch.
_SEARCHED_STEPS = 3


class OwnGenerators:
    """Covers the instances of `torch.Generator` among the script's variables and the attributes of its model's layers.

    One that the script rewinds, or uses above the inner loop, is left alone, because the script may rely on drawing the same numbers again.
    """

    def __init__(self, state: ScriptState, is_sharded: bool) -> None:
        self._state = state
        # The parts of a sharded model may rely on equal numbers to skip the same layers.
        self._may_seed = not is_sharded
        # Whether this trainer has only some of the samples of the current step, or several micro-batches.
        self.is_divided = False
        self._steps = 0
        self._searches = False
        self._found: dict[str, torch.Generator] = {}
        self._rewound: set[str] = set()
        self._at_start: dict[str, int] = {}

    def before_step(self, index: int) -> None:
        self._steps += 1
        # With ranks, plain Python must draw what the trainers do.
        is_needed = self._state.reading.on_trainer or self._state.settings.ranks is not None
        self._searches = is_needed and (self._steps <= _SEARCHED_STEPS or index == 0)
        self._search()
        self._at_start = {name: _checksum(generator) for name, generator in self._found.items()}

    def enter_inner_loop(self) -> None:
        self._search()

    def _search(self) -> None:
        if not self._searches:
            return
        layers = self._state.attached.model.named_modules(prefix="model")
        named = [(f"{path}.{key}", each) for path, layer in layers for key, each in vars(layer).items() if type(each) is torch.Generator]
        named += user_variables().items()
        names = {each: name for name, each in named if type(each) is torch.Generator and each is not torch.default_generator}
        self._found = {name: generator for generator, name in names.items()}
        if self._found:
            layer_files = {file_of(type(layer)) for layer in self._state.attached.model.modules()}
            files = {frame.f_code.co_filename for frame in user_frames()}.union(filter(is_user_file, layer_files))
            aliases = [(names[each], name.rpartition(".")[2]) for name, each in named if type(each) is torch.Generator and each in names]
            self._rewound = {name for name, alias in aliases if any(may_rewind(path, alias) for path in files)}

    @contextlib.contextmanager
    def micro_batch(self, *key: object) -> Iterator[None]:
        """Encloses the script's code for the micro-batch with this key."""
        free = {}
        with contextlib.ExitStack() as stack:
            for name, generator in self._found.items():
                checksum = _checksum(generator)
                if self._may_seed and name not in self._rewound and checksum == self._at_start.get(name):
                    free[name] = generator
                elif self._state.reading.on_trainer:
                    stack.callback(self._warn_if_drawn, name, generator.initial_seed(), checksum)
            with seeded(free, self._state.randomness.seed, *key):
                yield

    def _warn_if_drawn(self, name: str, seed: int, checksum: int) -> None:
        generator = self._found[name]
        # A script that seeds it for each batch has decided which numbers it wants.
        if self.is_divided and generator.initial_seed() == seed and _checksum(generator) != checksum:
            self._state.attached.watch.warn(
                f"{inner_loop()} draws from the generator '{name}', whose numbers repeat on each trainer; use the global one"
            )


def _checksum(generator: torch.Generator) -> int:
    return zlib.crc32(bytes_of(generator.get_state()))
