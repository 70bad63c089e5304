import { shuffle } from '../../../common/index.ts'
import { DecidedAfterHealing } from '../checkers/decided-after-healing.ts'
import { OneDecision } from '../checkers/one-decision.ts'
import { PromisesKept } from '../checkers/promises-kept.ts'
import { type AgreementProgramOptions, agreementProgram } from '../programs/agreement.ts'
import type { Scenario } from '../scenario.ts'

/** Several nodes propose values for the same few keys under all kinds of faults. */
export function duellingProposers(options: AgreementProgramOptions = {}): Scenario {
  return {
    name: 'duelling-proposers',
    nodes: [3, 7],
    boot: () => agreementProgram(options),
    network: { minDelay: 2, meanDelay: 120, loss: 0.6, duplicate: 0.1, reorder: 0.5 },
    disk: { minDelay: 1, meanDelay: 150 },
    from: 0,
    until: 15_000,
    end: 60_000,
    troubles: {
      crash: 500,
      downFor: 1500,
      freeze: 5000,
      freezeFor: 3000,
      stall: 1000,
      cut: 4000,
      clog: 6000,
      cutFor: 3000,
      skew: 5000,
      skewBy: 0.2,
      full: 4000,
      fullFor: 2000
    },
    script(world, random, names, core) {
      for (let k = 0; k < 8; k++) {
        const key = `job/${k}`
        const voters = shuffle([...names], random).slice(0, 3 + random.int(names.length - 2))
        const start = random.float() * 13_000
        const tries = 2 + random.int(6)
        for (let i = 0; i < tries; i++) {
          const node = names[random.int(names.length)]!
          const command = random.float() < 0.85 ? 'propose' : 'learn'
          world.at(start + random.float() * 1500, () => world.command(node, command, { key, voters, learners: names }))
        }
        // One node proposes after the faults have ended, so that every key is eventually decided.
        world.at(16_000 + random.float() * 100, () => world.command(core[k % core.length]!, 'propose', { key, voters, learners: names }))
      }
    },
    checkers: () => [new OneDecision(), new PromisesKept(), new DecidedAfterHealing()]
  }
}
