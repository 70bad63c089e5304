import { dirname, join } from 'node:path'
import { AbortedError, pause, systemClock } from '../../../common/index.ts'
import { stateFiles } from '../../../jobs/records.ts'
import type { CheckpointExtra } from '../../checkpoint/saved-run.ts'
import type { Evaluation } from '../../job/trainer-actor.ts'
import type { Part } from '../../spec/parts.ts'
import type { NodeClient } from '../network/node-client.ts'
import { exportRun } from '../run/evaluator.ts'
import { partCheckpointName, writePart } from '../run/part-checkpoints.ts'
import type { TrainingRun } from '../run/run.ts'
import { whileUnchanged } from '../run/state-readers.ts'

/** The first and the longest pause between two questions to the node about whether the other parts have been written. */
const FIRST_POLL_MS = 20
const MAX_POLL_MS = 1000

interface Listeners {
  /** Called on the first part when all files of a checkpoint have been written. */
  complete(name: string, step: number): void
  /** Called when this trainer's files have been written. */
  written(): void
  failed(error: Error): void
}

interface Saving {
  name: string
  step: number
  read: Promise<void>
  /** Resolves when the node offers this trainer's files. */
  offered: Promise<void>
}

/**
 * Writes the checkpoints of a trainer that holds one part of a model, in the background.
 *
 * A copy of the state could double the trainer's memory, so the file is written from the arenas while the next forward and backward pass
 * runs, and only the update waits for it. Flushing, hashing and replicating the file hold up nothing. The parts do not coordinate: a
 * checkpoint counts once the nodes offer all of its files.
 */
export class PartSaver {
  readonly #run: TrainingRun
  readonly #part: Part
  readonly #node: NodeClient
  readonly #on: Listeners
  #latest: Saving | undefined
  /** The outcome of the latest write. Unlike `#latest`, it stays after a failure. */
  #offered: Promise<void> | undefined
  /** The checkpoints of which the first part has not reported yet that they are complete, with their steps. */
  readonly #unreported = new Map<string, number>()

  constructor(run: TrainingRun, part: Part, node: NodeClient, on: Listeners) {
    this.#run = run
    this.#part = part
    this.#node = node
    this.#on = on
  }

  /** Starts to save the current step, unless that has been done. It waits for the previous checkpoint, so that writes do not pile up. */
  async start(extra: CheckpointExtra): Promise<{ name: string; step: number }> {
    const run = this.#run
    const [name, { step }] = [partCheckpointName(run, extra), run.progress]
    await this.idle()
    await run.device.toHost()
    if (run.progress.step !== step) throw new AbortedError(`generation ${extra.generation} has ended`)
    if (this.#latest?.name === name) return { name, step }
    const { read, files } = writePart(run, this.#part, extra)
    const offered = files.then(names => {
      this.#on.written()
      return this.#node.notify({ type: 'files', names })
    })
    const saving = { name, step, read, offered }
    this.#latest = saving
    this.#offered = offered
    if (this.#part.index === 0) this.#unreported.set(name, step)
    offered.then(() => this.#report(saving)).catch(error => this.#failed(saving, error))
    return { name, step }
  }

  /** Resolves when no checkpoint reads the arenas. A failure is reported through `on.failed`. */
  async released(): Promise<void> {
    await this.#latest?.read.catch(() => {})
  }

  /** Resolves when this trainer's files have been written and offered, or have failed. */
  async idle(): Promise<void> {
    await this.#latest?.offered.catch(() => {})
  }

  /** Like {@link idle}, but it rejects if the files could not be written. */
  async written(): Promise<void> {
    await this.#offered
  }

  /** Waits until all parts of the latest checkpoint have been written, and returns its name. */
  async complete(signal: AbortSignal): Promise<string> {
    const saving = this.#latest
    if (saving === undefined) throw new AbortedError('the checkpoint was not written')
    await saving.offered
    for (let delayMs = FIRST_POLL_MS; !(await this.#isComplete(saving.name)); delayMs = Math.min(2 * delayMs, MAX_POLL_MS)) {
      await pause(systemClock, delayMs, signal)
    }
    return saving.name
  }

  /**
   * Writes the trained model on the first part, from the files of the latest checkpoint, which its node fetches. A script instead gathers
   * the tensors itself, because its code after the loop runs on all parts.
   *
   * @returns the names of the model's files, or undefined on the other parts
   */
  async export(parameters: Float32Array, evaluation: Evaluation, signal: AbortSignal): Promise<string[] | undefined> {
    const run = this.#run
    const checkpoint = await this.complete(signal)
    if (this.#part.index > 0) {
      if (run.engine.loop.exportsOnAllParts) await whileUnchanged(run, () => run.engine.export(run.folder, parameters, {}))
      return undefined
    }
    let paths: string[] | undefined
    if (!run.engine.loop.exportsOnAllParts) {
      const { manifest } = await this.#node.locate(checkpoint)
      paths = stateFiles(this.#part.count).map(name => join(dirname(manifest), name))
    }
    signal.throwIfAborted()
    return await whileUnchanged(run, () => exportRun(run, parameters, evaluation, paths))
  }

  /** The other parts may never be written, so it stops asking when the next checkpoint begins, which asks for this one too. */
  async #report(saving: Saving): Promise<void> {
    for (let delayMs = FIRST_POLL_MS; this.#unreported.has(saving.name); delayMs = Math.min(2 * delayMs, MAX_POLL_MS)) {
      if ((await this.#isComplete(saving.name)) || this.#latest !== saving) return
      await pause(systemClock, delayMs, this.#node.failed)
    }
  }

  /** Asks the node, and reports the checkpoints that have become complete. */
  async #isComplete(name: string): Promise<boolean> {
    const complete = await this.#node.checkpoints()
    for (const [other, step] of this.#unreported) {
      if (!complete.includes(other)) continue
      this.#unreported.delete(other)
      this.#on.complete(other, step)
    }
    return complete.includes(name)
  }

  /** A generation that has begun meanwhile repeats the checkpoint if it is due. */
  #failed(saving: Saving, error: Error): void {
    if (this.#latest === saving) this.#latest = undefined
    if (!(error instanceof AbortedError)) this.#on.failed(error)
  }
}
