// The other side of `ask` in python/train.py. An epoch lasts until the scenario ends it, and plain Python then gets the same epochs.
import { chmodSync } from 'node:fs'
import { createServer, type Server } from 'node:net'
import { createInterface } from 'node:readline'
import type { Host } from '../hosts/index.ts'
import type { Raised } from './compare.ts'

/** As in python/train.py. */
const EPOCHS = 4
/** A job takes in a trainer only between two steps, so it cannot stand still while a scenario waits. It takes slow steps instead. */
const WAITING_STEP_SECONDS = 0.3

interface Step {
  step: number
  isAlone: boolean
}

/** The course of one job. */
export class Gate {
  readonly steps: (Step & { host: Host })[] = []
  readonly raised: Raised[] = []
  /** The last step of each epoch, as far as that is decided. */
  readonly ends: number[]
  /** The host that takes fewer steps than the other during a cut. */
  slowHost: Host | undefined
  /** The host on which the script has run to its end. */
  lastHost: Host | undefined
  /** A joiner whose script fails above its loops starts again without the job's files. Only a second failure is the script's. */
  readonly #restarting = new Set<Host>()

  constructor(ends: number[] = []) {
    this.ends = ends
  }

  stepOf(host: Host): number {
    return this.steps.findLast(step => step.host === host)?.step ?? 0
  }

  /** Ends an epoch at a step that no trainer has asked about, so that all get the same answer. Returns that step. */
  endEpoch(): number {
    const end = Math.max(0, ...this.ends, ...this.steps.map(({ step }) => step)) + 2
    this.ends.push(end)
    return end
  }

  endAllEpochs(): void {
    while (this.ends.length < EPOCHS) this.endEpoch()
  }

  answer(host: Host, message: Step | Raised | { failsAtTop: string } | { hasEnded: true }): object {
    if ('hasEnded' in message) {
      this.lastHost = host
      return {}
    }
    if ('failsAtTop' in message) {
      const raises = this.steps.length > 0 && !this.#restarting.has(host)
      this.#restarting.add(host)
      return { raises }
    }
    if ('error' in message) {
      this.raised.push({ ...message, error: `on ${host.name}, ${message.error}` })
      return {}
    }
    this.#restarting.delete(host)
    this.steps.push({ ...message, host })
    const isWaiting = this.ends.every(end => end < message.step)
    const seconds = WAITING_STEP_SECONDS * (host === this.slowHost ? 4 : 1)
    return { endsEpoch: this.ends.includes(message.step), seconds: isWaiting ? seconds : 0 }
  }
}

/** Lets the scripts on a host ask the current gate. */
export function serveGate(host: Host, current: () => Gate): Server {
  const path = host.path('/tmp/gate')
  return createServer(socket => {
    const lines = createInterface(socket)
    lines.once('line', line => socket.end(`${JSON.stringify(current().answer(host, JSON.parse(line)))}\n`))
    // A trainer may be killed while it asks.
    for (const source of [socket, lines]) source.on('error', () => socket.destroy())
  }).listen(path, () => chmodSync(path, 0o666))
}
