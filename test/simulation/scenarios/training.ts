import { AllPartsOrNone } from '../checkers/all-parts-or-none.ts'
import { JoinsAreFree } from '../checkers/joins-are-free.ts'
import { StepsOnce } from '../checkers/steps-once.ts'
import { TrainingProgress } from '../checkers/training-progress.ts'
import { type TrainingProgramOptions, trainingProgram } from '../programs/training.ts'
import type { Scenario } from '../scenario.ts'

/** The trainers of a synchronous job join, fail and are replaced under all kinds of faults. Committed steps must be preserved. */
export function trainersComeAndGo(options: TrainingProgramOptions = {}): Scenario {
  return {
    name: 'trainers-come-and-go',
    nodes: [3, 5],
    boot: names => trainingProgram(names, Math.max(2, names.length - 2), options),
    network: { minDelay: 0.5, meanDelay: 10, loss: 0.05, duplicate: 0.1, reorder: 0.3 },
    disk: { minDelay: 1, meanDelay: 10 },
    from: 3000,
    until: 20_000,
    end: 40_000,
    // If a node restarts just after it has started a trainer, the coordinator waits 30 s for that trainer's first heartbeat.
    overtime: 20_000,
    troubles: {
      crash: 3000,
      downFor: 3000,
      freeze: 5000,
      freezeFor: 3000,
      stall: 1000,
      cut: 4000,
      clog: 8000,
      cutFor: 3000,
      skew: 6000,
      skewBy: 0.05
    },
    script(world, random, names) {
      for (let at = 4000; at < 20_000; at += 4000 * random.float()) {
        const node = names[random.int(names.length)]!
        world.at(at, () => world.command(node, 'kill', {}))
      }
    },
    checkers: () => [new StepsOnce(), new TrainingProgress(37_000)]
  }
}

/** The same faults, while voters give up their votes at random moments and compete with the coordinator's own proposals. */
export function votersHandOver(options: TrainingProgramOptions = {}): Scenario {
  const base = trainersComeAndGo(options)
  return {
    ...base,
    name: 'voters-hand-over',
    script(world, random, names, core) {
      base.script?.(world, random, names, core)
      for (let at = 2000; at < 20_000; at += 2000 * random.float()) {
        const node = names[random.int(names.length)]!
        world.at(at, () => world.command(node, 'hand over', {}))
      }
    }
  }
}

/** The same faults and handovers, while the model is split into two parts, which are on different nodes. */
export function partsComeAndGo(options: TrainingProgramOptions = {}): Scenario {
  const replica = { parts: 2, oneNode: false }
  const until = 9000
  return {
    ...trainersComeAndGo({ ...options, replica }),
    name: 'parts-come-and-go',
    nodes: [4, 5],
    until,
    end: until + 1000,
    overtime: 50_000,
    script(world, random, names) {
      for (let at = 3000; at < until; at += 2000 * random.float()) {
        const node = names[random.int(names.length)]!
        const command = random.float() < 0.6 ? 'kill' : 'hand over'
        world.at(at, () => world.command(node, command, {}))
      }
    },
    checkers: () => [new AllPartsOrNone(replica.parts), new TrainingProgress(until + 500)]
  }
}

/** Nodes join a job at random moments, and nothing fails. The network is so fast that no step ends before a pause has been announced. */
export function nodesJoin(options: TrainingProgramOptions = {}): Scenario {
  return {
    ...trainersComeAndGo(options),
    name: 'nodes-join',
    nodes: [6, 6],
    network: { minDelay: 0.001, meanDelay: 0.002 },
    troubles: {},
    until: 12_000,
    end: 16_000,
    script(world, random, names) {
      for (const node of names.slice(3)) {
        world.at(1000, () => world.crash(node, false))
        world.at(9000 + 3000 * random.float(), () => world.start(node))
      }
    },
    checkers: () => [new StepsOnce(), new JoinsAreFree(9000), new TrainingProgress(15_000)]
  }
}

/** All nodes restart, and one of them restarts again before the trainer that it has just started sends a heartbeat. */
export function startIsLost(options: TrainingProgramOptions = {}): Scenario {
  return {
    ...trainersComeAndGo(options),
    name: 'start-is-lost',
    nodes: [3, 3],
    network: {},
    troubles: {},
    script(world, _, names) {
      const restart = (node: string) => {
        world.crash(node, false)
        world.start(node)
      }
      let victim: string | undefined
      world.at(15_000, () => {
        for (const node of names) restart(node)
        world.observers.push({
          sent(from, _, { kind }) {
            if (kind !== 'begun' || victim !== undefined) return
            victim = from
            world.after(0, () => restart(from))
          }
        })
      })
    }
  }
}
