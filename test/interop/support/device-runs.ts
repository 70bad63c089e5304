// Starts nodes on the software GPU, and checks the losses and the copies of their jobs.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Test } from 'tap'
import { layers, printYaml } from '../../../models/index.ts'
import { startNode } from '../../../node/index.ts'
import type { JobEvent, RunningNode } from '../../../node/service-types.ts'
import { findSoftwareGpu, standInGpu } from './software-gpu.ts'

/** A step returns the loss, its denominator and the correct predictions. */
export const RESULT_BYTES = 12
/** A bound on the bytes of the scalars that each step uploads. AdamW has nine, and each micro-batch and update has a denominator. */
const SCALAR_BYTES = 4 * (9 + 3)

/** Returns, for each trainer on a GPU, the bytes that it copied up and down between one step's report and the next. */
export function copiesOf(events: JobEvent[]): { step: number; up: number; down: number }[][] {
  const reports = events.filter((e): e is Extract<JobEvent, { type: 'metrics' }> => e.type === 'metrics' && e.bytesToDevice !== undefined)
  return [...Map.groupBy(reports, e => e.trainer).values()].map(own =>
    own.slice(1).map((e, i) => ({
      step: e.step,
      up: e.bytesToDevice! - own[i]!.bytesToDevice!,
      down: e.bytesFromDevice! - own[i]!.bytesFromDevice!
    }))
  )
}

/** Returns the training and test losses by step and rank. Ranks are ordered by random names, but get the same samples in every run. */
function lossesOf(events: JobEvent[]): Map<string, number> {
  const losses = new Map<string, number>()
  for (const e of events) {
    if (e.type === 'metrics') losses.set(`${e.step} rank ${e.rank}`, e.loss)
    if (e.type === 'evaluation') losses.set(`${e.step} test`, e.loss)
  }
  return losses
}

/** Compares the losses that both runs have reported. Every step of `actual` must be among them, on at least one rank. */
export function checkLosses(t: Test, actual: JobEvent[], expected: JobEvent[], tolerance: number, what = 'the losses'): void {
  const [own, reference] = [lossesOf(actual), lossesOf(expected)]
  const common = [...own.keys()].filter(key => reference.has(key))
  const steps = (keys: string[]) => new Set(keys.map(key => Number.parseInt(key, 10))).size
  t.ok(
    common.length > 0 && steps(common) === steps([...own.keys()]),
    `${common.length} of ${own.size} and ${reference.size} reports match up`
  )
  const [values, references] = [own, reference].map(losses => common.map(key => losses.get(key)!))
  closeTo(t, values!, references!, tolerance, what)
}

export function closeTo(t: Test, actual: ArrayLike<number>, expected: ArrayLike<number>, tolerance: number, what: string): void {
  const largest = Math.max(...Array.from(expected, Math.abs))
  const error = Math.max(...Array.from(actual, (value, i) => Math.abs(value - expected[i]!))) / largest
  t.ok(actual.length === expected.length && error <= tolerance, `${what} differ from the CPU's by ${error.toPrecision(2)}`)
}

/** Checks the copies of each step from the third on. The first update uploads the optimizer's state, which the second report includes. */
export function checkCopies(t: Test, events: JobEvent[], trainers: number, expected: (step: number) => { up: number; down: number }): void {
  const copies = copiesOf(events)
  t.equal(copies.length, trainers, 'every trainer on a GPU reports its copies')
  for (const { step, up, down } of copies.flat().filter(({ step }) => step >= 3)) {
    const scalars = up - expected(step).up
    t.ok(scalars >= 0 && scalars <= SCALAR_BYTES, `step ${step} uploads ${expected(step).up} bytes and ${scalars} of scalars`)
    t.equal(down, expected(step).down, `step ${step} downloads ${down} bytes`)
  }
}

/** Starts a node with one GPU and one CPU slot, and its name as the label `name`. Its trainers inherit this process's environment. */
export async function startGpuNode(t: Test, folder: string, name: string, inviter?: RunningNode): Promise<RunningNode> {
  Object.assign(process.env, findSoftwareGpu().env, standInGpu(join(folder, `${name}-bin`)))
  const network = { listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, invite: await inviter?.invite({ ttl: 600_000 }) }
  const node = await startNode({ ...network, stateDir: join(folder, name), gpus: 1, cpus: 1, labels: { name } })
  t.teardown(() => node.close())
  return node
}

/** The numbers of parameters, trainable tensors and running statistics in {@link writeSmallModel}. */
export const SMALL = { parameters: 3 * 49 + 2 * 3 + 48 * 10 + 10, tensors: 5, statistics: 2 * 3 }

/** Writes a network for the digits that needs few shaders, and returns its path. */
export function writeSmallModel(folder: string): string {
  const network = layers('small', [1, 28, 28])
    .convolution('conv', { outputs: 3, kernel: 7, stride: 7, bias: false })
    .batchNorm('norm', { activation: 'tanh' })
    .innerProduct('scores', { outputs: 10 })
  const path = join(folder, 'small.yaml')
  writeFileSync(path, printYaml({ model: network.describe() }))
  return path
}
