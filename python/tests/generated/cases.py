"""Draws a script's traits and its job's schedule from a seed, and shrinks a case that fails."""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import torch

from .results import HALF_TOLERANCE, TOLERANCE
from .runner import Outcome, Schedule, compare
from .source import DEFAULTS, Shape, write_script
from .traits import TRAITS, Trait

# How likely a script is to have a trait from each file of the catalog. A group that is listed twice may give two.
_GROUPS = [
    ("losses", 0.6),
    ("autograd", 0.4),
    ("modules", 0.6),
    ("optimizers", 0.7),
    ("updates", 0.6),
    ("state", 0.5),
    ("loaders", 0.7),
    ("samples", 0.4),
    ("draws", 0.25),
    ("loops", 0.5),
    ("loops", 0.3),
]
# The share of the scripts that get `--ranks` where the manual advises it.
_FOLLOWS_ADVICE = 0.75


@dataclass(frozen=True)
class Case:
    names: tuple[str, ...]
    shape: Shape = field(default_factory=Shape)
    schedule: Schedule = field(default_factory=Schedule)

    def __str__(self) -> str:
        settings = ", ".join(f"{name}={value}" for name, value in (vars(self.shape) | vars(self.schedule)).items() if value)
        return f"{'+'.join(self.names)} with {settings}"

    @property
    def traits(self) -> list[Trait]:
        return [TRAITS[name] for name in self.names]

    @property
    def tags(self) -> set[str]:
        settings = {"ranks": self.shape.ranks, "micro-batches": self.shape.micro_batch_size, self.schedule.split: self.schedule.split}
        return {name for name, value in settings.items() if value}.union(*(trait.tags for trait in self.traits))

    @property
    def is_valid(self) -> bool:
        replaced = [slot for trait in self.traits for slot in trait.code if slot in DEFAULTS]
        is_excluded = any(trait.excludes & (self.tags - trait.tags) for trait in self.traits)
        return not is_excluded and len(set(replaced)) == len(replaced) and len(set(self.names)) == len(self.names)

    def script(self, is_port: bool) -> str:
        return write_script(self.traits, self.shape, is_port)

    def run(self) -> Outcome:
        unsolved = [trait for trait in self.traits if not (self.shape.ranks and "needs-ranks" in trait.tags)]
        causes = [trait.cause for trait in unsolved if trait.cause is not None]
        causes += [trait.split_causes[self.schedule.split] for trait in self.traits if self.schedule.split in trait.split_causes]
        if {"other-denominator", "mean-term"} <= self.tags and not self.shape.ranks:
            causes.append("a mean over something else than samples")
        if {"changes-weights", "reads-weights"} <= self.tags:
            causes.append("samples of a batch interact")
        if {"clears-the-model", "outside-the-model"} <= self.tags:
            causes.append("but not the used gradient of '1.0'")
        if {"leaves-used-gradients", "reads-gradients"} <= self.tags:
            causes.append("reads the used gradient of")
        if self.schedule.split:
            # A split model cannot repeat its trials for a later batch.
            causes.append("could not be checked .* several counts fit")
        if causes and "batch-draws" in self.tags:
            causes.append("could not be checked .* the loader draws random numbers")
        if {"stream", "batch-draws"} <= self.tags and self.schedule.events:
            causes.append("the data of epoch . differ|stream begins with other samples")
        tolerance = HALF_TOLERANCE if "half" in self.tags else TOLERANCE
        scripts = self.script(is_port=False), self.script(is_port=True)
        outcome = compare(*scripts, self.schedule, causes, tolerance=tolerance, forks_stock="workers" in self.tags)
        if outcome.kind == "silent" and self.shape.micro_batch_size and causes:
            # The port's own micro-batches have changed its result, also under plain Python.
            return compare(scripts[1], scripts[1], self.schedule, [*causes, "with micro_batch_size"], tolerance=tolerance)
        return outcome


def draw(seed: int) -> Case:
    generator = random.Random(seed)
    case = Case((), _draw_shape(generator, seed), _draw_schedule(generator))
    for group, probability in generator.sample(_GROUPS, len(_GROUPS)):
        name = generator.choice([trait.name for trait in TRAITS.values() if trait.group == group])
        larger = replace(case, names=(*case.names, name))
        if generator.random() < probability and larger.is_valid:
            case = larger
    advised = replace(case, shape=replace(case.shape, ranks=case.shape.ranks or 2, micro_batch_size=None))
    if "needs-ranks" in case.tags and generator.random() < _FOLLOWS_ADVICE and advised.is_valid:
        return advised
    return case


def _draw_shape(generator: random.Random, seed: int) -> Shape:
    batch_size = generator.choice([4, 6, 8])
    count = 3 * batch_size + generator.choice([0, 1, 2, batch_size - 1])
    division = generator.choices([{}, {"micro_batch_size": generator.choice([2, 3])}, {"ranks": generator.choice([2, 3])}], [60, 25, 15])
    return Shape(seed, count, batch_size, **division[0])


def _draw_schedule(generator: random.Random) -> Schedule:
    (split,) = generator.choices([None, "shard", "pipeline"], [95, 2, 3])
    (trainers,) = generator.choices([1, 2, 3], [3, 1, 0] if split else [3, 6, 1])
    steps = sorted(generator.choices(range(1, 9), k=generator.choice([0, 1, 1, 1, 2])))
    events = tuple((step, generator.choice(["kill", "join", "replace", "resume"])) for step in steps)
    return Schedule(trainers, events, split, has_unequal_shares=generator.random() < 0.3)


def is_below_share(right: int, count: int, share: float) -> bool:
    """Whether so few right scripts would be drawn less than once in 10,000 runs if that share of all were right."""
    distribution = torch.distributions.Binomial(count, torch.tensor(share, dtype=torch.float64))
    return bool(distribution.log_prob(torch.arange(right + 1.0, dtype=torch.float64)).exp().sum() < 1e-4)


def shrink(case: Case, fails: Callable[[Case], bool]) -> Case:
    """Returns a case that fails, and from which nothing more can be taken away."""
    while smaller := next((other for other in _simpler(case) if other != case and other.is_valid and fails(other)), None):
        case = smaller
    return case


def _simpler(case: Case) -> Iterator[Case]:
    schedule, shape = case.schedule, case.shape
    yield replace(case, schedule=replace(schedule, split=None))
    for name in case.names:
        yield replace(case, names=tuple(other for other in case.names if other != name))
    for event in schedule.events:
        yield replace(case, schedule=replace(schedule, events=tuple(other for other in schedule.events if other != event)))
    yield replace(case, schedule=replace(schedule, trainers=max(1, schedule.trainers - 1)))
    yield replace(case, schedule=replace(schedule, has_unequal_shares=False))
    yield replace(case, shape=replace(shape, ranks=None, micro_batch_size=None))
