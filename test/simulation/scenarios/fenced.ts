import { nextPartition } from '../../../actors/fenced/partitions/partition-core.ts'
import { AcknowledgedSurvive } from '../checkers/acknowledged-survive.ts'
import { ActorProgress } from '../checkers/actor-progress.ts'
import { EpochsRise } from '../checkers/epochs-rise.ts'
import { OneWriter } from '../checkers/one-writer.ts'
import { RecoveredFromNewest } from '../checkers/recovered-from-newest.ts'
import { type FencedProgramOptions, fencedProgram } from '../programs/fenced.ts'
import type { Scenario } from '../scenario.ts'

/** Several nodes compete to own one fenced actor and write to it, under all kinds of faults. */
export function ownersUnderFaults(options: FencedProgramOptions = {}): Scenario {
  return {
    name: 'owners-under-faults',
    nodes: [3, 5],
    boot: names => fencedProgram(names, options),
    network: { minDelay: 1, meanDelay: 40, loss: 0.2, duplicate: 0.1, reorder: 0.4 },
    disk: { minDelay: 1, meanDelay: 30 },
    from: 500,
    until: 9000,
    end: 24_000,
    troubles: {
      crash: 700,
      downFor: 700,
      freeze: 3000,
      freezeFor: 1500,
      stall: 1000,
      cut: 2000,
      clog: 4000,
      cutFor: 1500,
      skew: 5000,
      skewBy: 0.1,
      full: 3000,
      fullFor: 1000
    },
    script(world, random, names, core) {
      for (let i = 0; i < 40; i++) {
        const node = names[random.int(names.length)]!
        world.at(random.float() * 13_000, () => world.command(node, 'claim', {}))
      }
      // A healthy node repeatedly recovers the state, as calls to the actor would make it do.
      for (let i = 0; i < 10; i++) world.at(10_000 + 1000 * i, () => world.command(core[i % core.length]!, 'claim', {}))
    },
    checkers: () => [new OneWriter(), new EpochsRise(), new AcknowledgedSurvive(), new ActorProgress(23_000)]
  }
}

/** A fenced actor's voters change in nearly every epoch while owners and voters crash. The committed state must follow the voters. */
export function votersThatChange(options: FencedProgramOptions = {}): Scenario {
  return {
    name: 'voters-that-change',
    nodes: [5, 6],
    boot: names => fencedProgram(names, { replicas: 3, ...options }),
    network: { minDelay: 1, meanDelay: 40, loss: 0.2, duplicate: 0.1, reorder: 0.4 },
    disk: { minDelay: 1, meanDelay: 30 },
    from: 500,
    until: 9000,
    end: 14_000,
    troubles: { crash: 300, downFor: 700, freeze: 3000, freezeFor: 1500, stall: 1000, cut: 2000, cutFor: 1500, full: 3000, fullFor: 1000 },
    script(world, random, names) {
      for (let i = 0; i < 80; i++) {
        const node = names[random.int(names.length)]!
        world.at(random.float() * 13_000, () => world.command(node, 'claim', {}))
      }
    },
    checkers: () => [new OneWriter(), new EpochsRise(), new AcknowledgedSurvive()]
  }
}

/** The owner repeatedly passivates the actor and resumes it in the same epoch. The owner's node need not have a replica. */
export function actorsThatSleep(options: FencedProgramOptions = {}): Scenario {
  return {
    name: 'actors-that-sleep',
    nodes: [4, 6],
    boot: names => fencedProgram(names, { replicas: 3, ...options }),
    network: { minDelay: 1, meanDelay: 150, loss: 0.3, duplicate: 0.3, reorder: 1 },
    disk: { minDelay: 1, meanDelay: 10 },
    from: 500,
    until: 9000,
    end: 14_000,
    troubles: { crash: 3000, downFor: 700, stall: 2000, cut: 3000, cutFor: 1500 },
    script(world, random, names) {
      for (let i = 0; i < 10; i++) {
        const node = names[random.int(names.length)]!
        world.at(random.float() * 13_000, () => world.command(node, 'claim', {}))
      }
      for (let at = 0; at < 13_000; at += 100) for (const node of names) world.at(at, () => world.command(node, 'rest', {}))
    },
    checkers: () => [new OneWriter(), new EpochsRise(), new AcknowledgedSurvive()]
  }
}

/** An actor's partition changes its owner and voters, and the actor is activated again while its last commit is in doubt. */
export function partitionsThatMove(options: FencedProgramOptions = {}): Scenario {
  const changing = votersThatChange({ partition: nextPartition, ...options })
  return {
    ...changing,
    name: 'partitions-that-move',
    script(world, random, names, core) {
      changing.script?.(world, random, names, core)
      for (let at = 0; at < 13_000; at += 100) world.at(at, () => world.command(names[random.int(names.length)]!, 'rest', {}))
    }
  }
}

/** An actor in a partition is passivated often, and resumes from its owner's replica whenever that is allowed. */
export function partitionsThatSleep(options: FencedProgramOptions = {}): Scenario {
  const sleeping = actorsThatSleep({ partition: nextPartition, ...options })
  return {
    ...sleeping,
    name: 'partitions-that-sleep',
    nodes: [3, 4],
    network: { minDelay: 1, meanDelay: 5, loss: 0.15, duplicate: 0.2, reorder: 0.3 },
    disk: { minDelay: 1, meanDelay: 2 },
    troubles: { ...sleeping.troubles, full: 2000, fullFor: 300 }
  }
}

/** Most voters are permanently lost, and a survivor recovers the actor by force. */
export function forcedRecovery(options: FencedProgramOptions = {}): Scenario {
  const survivors = (names: string[]) => names.slice(0, Math.ceil(names.length / 2) - 1)
  return {
    name: 'forced-recovery',
    nodes: [3, 7],
    boot: names => fencedProgram(names, options),
    network: { minDelay: 1, meanDelay: 40, loss: 0.1, duplicate: 0.1, reorder: 0.4 },
    disk: { minDelay: 1, meanDelay: 30 },
    from: 0,
    until: 5000,
    // The last claim starts at 9,500 ms, and each of its messages that is lost can delay it by a second.
    end: 16_000,
    troubles: { stall: 1000, skew: 3000, skewBy: 0.1 },
    faults: (_, names) =>
      names.filter(n => !survivors(names).includes(n)).map(node => ({ at: 5001, fault: { type: 'crash', node, notice: false } })),
    script(world, random, names) {
      const left = survivors(names)
      for (let i = 0; i < 10; i++) world.at(random.float() * 4000, () => world.command(names[random.int(names.length)]!, 'claim', {}))
      world.at(6000, () => world.command(left[random.int(left.length)]!, 'recover', { survivors: left }))
      for (let i = 0; i < 4; i++) world.at(8000 + 500 * i, () => world.command(left[i % left.length]!, 'claim', {}))
    },
    checkers: () => [new OneWriter(), new EpochsRise(), new RecoveredFromNewest(), new ActorProgress(10_500)]
  }
}
