// Reads the models that task.py publishes after each step, and compares them with those of the plain script.
import { execFile } from 'node:child_process'
import { EventEmitter, once } from 'node:events'
import { mkdtempSync, readdirSync, readFileSync, renameSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import { Progress } from '../../test/chaos/progress.ts'
import type { Testbed } from '../../test/chaos/testbed.ts'
import type { Scaled } from './conditions.ts'

const POLL_INTERVAL_MS = 20

/** What task.py reads from the variable `ELASTIC_TASK`. */
export interface TaskSettings extends Scaled {
  nodes: number
  /** The last node's device is this many times slower. */
  slowdown: number
  samples: number
  /** The samples of one step, on all nodes together. */
  batchSize: number
  /** The time that the simulated device needs for one sample. */
  sampleMs: number
  /** The folder for checkpoints, which survives the nodes. */
  sharedFolder: string
  statesFolder: string
  /** Makes the first nodes wait for one another before they train. */
  startsTogether?: boolean
  /** Makes the script publish only these steps, and exit after the last one. */
  onlySteps?: number[]
}

export interface State {
  step: number
  /** How often each sample has been applied. */
  counts: Float32Array
  weights: Float32Array
}

export interface Difference {
  step: number
  lost: number
  repeated: number
  /** The largest difference in any weight. */
  distance: number
}

function readState(path: string, samples: number): State {
  const values = new Float32Array(new Uint8Array(readFileSync(path)).buffer)
  return { step: Math.round(values[0]!), counts: values.subarray(1, 1 + samples), weights: values.subarray(1 + samples) }
}

/** Follows the models of all nodes. Progress is counted in full batches, so a step that lacks a node's samples counts for less. */
export class StateMonitor {
  readonly progress = new Progress()
  /** The model with the most samples so far. */
  best: State | undefined
  readonly #testbed: Testbed
  readonly #settings: TaskSettings
  readonly #lastStepAt = new Map<string, number>()
  readonly #events = new EventEmitter()

  constructor(testbed: Testbed, settings: TaskSettings) {
    this.#testbed = testbed
    this.#settings = settings
    const timer = setInterval(() => this.#poll(), POLL_INTERVAL_MS)
    testbed.teardown(() => clearInterval(timer))
  }

  /** Returns the number of nodes that have taken a step after this time. */
  nodesSince(seconds: number): number {
    return [...this.#lastStepAt.values()].filter(time => time > seconds).length
  }

  async nextStep(timeoutMs: number): Promise<void> {
    await once(this.#events, 'step', { signal: AbortSignal.timeout(timeoutMs) }).catch(() => {
      throw new Error(`no step was made in ${timeoutMs / 1000} s`)
    })
  }

  #poll(): void {
    const { statesFolder, samples, batchSize } = this.#settings
    for (const file of readdirSync(statesFolder).filter(name => name.endsWith('.state'))) {
      const path = join(statesFolder, 'taken')
      renameSync(join(statesFolder, file), path)
      const state = readState(path, samples)
      const batches = Math.round(state.counts.reduce((sum, count) => sum + count, 0)) / batchSize
      this.#lastStepAt.set(file, this.#testbed.now())
      if (batches <= this.progress.step) continue
      this.best = state
      this.progress.add(this.#testbed.now(), batches)
      this.#events.emit('step')
    }
  }
}

/** Runs the plain script in one process, and returns the files of its states after these steps. */
export async function runPlain(python: string, settings: TaskSettings, onlySteps: number[]): Promise<string[]> {
  const statesFolder = mkdtempSync(join(settings.sharedFolder, 'plain-'))
  const alone: TaskSettings = { ...settings, statesFolder, slowdown: 1, startsTogether: false, onlySteps }
  const env = { ...process.env, ELASTIC_TASK: JSON.stringify(alone), OMP_NUM_THREADS: '1' }
  await promisify(execFile)(python, [join(import.meta.dirname, 'plain.py')], { env })
  return onlySteps.map(step => join(statesFolder, `${step}.state`))
}

/** Compares each state with that of the plain script after as many steps. That runs without the device's delay and the ballast. */
export async function compareWithPlain(python: string, settings: TaskSettings, states: State[]): Promise<Difference[]> {
  const steps = states.map(({ step }) => step)
  const files = await runPlain(python, { ...settings, sampleMs: 0, parameters: 0 }, steps)
  return states.map((state, i) => difference(state, readState(files[i]!, settings.samples)))
}

function difference({ step, counts, weights }: State, plain: State): Difference {
  const excess = (a: Float32Array, b: Float32Array) => Math.round(a.reduce((sum, count, i) => sum + Math.max(0, count - b[i]!), 0))
  const distance = weights.reduce((largest, weight, i) => Math.max(largest, Math.abs(weight - plain.weights[i]!)), 0)
  return { step, lost: excess(plain.counts, counts), repeated: excess(counts, plain.counts), distance }
}
