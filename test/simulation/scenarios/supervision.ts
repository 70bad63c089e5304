import { Restarts } from '../checkers/restarts.ts'
import { policy, type SupervisionProgramOptions, supervisionProgram } from '../programs/supervision.ts'
import type { Scenario } from '../scenario.ts'

/** Processes exit, singly and in bursts, on nodes that freeze, crash and have inaccurate clocks. */
export function processesThatEnd(options: SupervisionProgramOptions = {}): Scenario {
  return {
    name: 'processes-that-end',
    nodes: [1, 3],
    boot: () => supervisionProgram(options),
    network: {},
    from: 0,
    until: 60_000,
    end: 70_000,
    troubles: { crash: 20_000, downFor: 2000, freeze: 10_000, freezeFor: 3000, stall: 2000, skew: 10_000, skewBy: 0.2 },
    maxDown: n => n,
    script(world, random, names) {
      for (const node of names) {
        const pause = 200 + 8000 * random.float()
        for (let at = 0; at < 62_000; at += pause * 2 * random.float()) world.at(at, () => world.command(node, 'exit', {}))
      }
    },
    checkers: () => [new Restarts(policy)]
  }
}
