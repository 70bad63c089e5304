import { CallsEnd } from '../checkers/calls-end.ts'
import { EqualViews } from '../checkers/equal-views.ts'
import { ExecutedOnce } from '../checkers/executed-once.ts'
import { OneLocation } from '../checkers/one-location.ts'
import { KEYS, type PlacementProgramOptions, placementProgram } from '../programs/placement.ts'
import type { Scenario } from '../scenario.ts'

/** Soft actors move as nodes come and go, and callers find them. */
export function actorsOnTheMove(options: PlacementProgramOptions = {}): Scenario {
  return {
    name: 'actors-on-the-move',
    nodes: [3, 7],
    boot: names => placementProgram(names.slice(0, 2), options),
    network: { minDelay: 1, meanDelay: 20, loss: 0.1, duplicate: 0.1, reorder: 0.3 },
    from: 2000,
    until: 12_000,
    end: 40_000,
    troubles: {
      crash: 3000,
      downFor: 3000,
      freeze: 6000,
      freezeFor: 3000,
      stall: 1000,
      cut: 4000,
      clog: 8000,
      cutFor: 3000,
      skew: 5000,
      skewBy: 0.1
    },
    script(world, random, names, core) {
      for (let i = 0; i < 150; i++) {
        const [node, key] = [names[random.int(names.length)]!, KEYS[random.int(KEYS.length)]!]
        world.at(random.float() * 13_000, () => world.command(node, 'call', { key }))
      }
      // The first call to each actor discovers whether its cached location is still valid.
      for (const at of [28_000, 34_000]) {
        for (const node of core) for (const key of KEYS) world.at(at + 500 * random.float(), () => world.command(node, 'call', { key }))
      }
    },
    checkers: () => [new EqualViews(), new ExecutedOnce(), new CallsEnd(), new OneLocation(33_900)]
  }
}
