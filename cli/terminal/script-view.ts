import { plain, shortPeerId } from '../../common/text/index.ts'
import { type JobEvent, trainerName } from '../../node/service-types.ts'
import type { Output } from './output.ts'

export const ALL_TRAINERS_FLAG = ['--all-trainers', 'show what a script prints on every trainer, and not only on the main one'] as const

const PROGRESS_INTERVAL_MS = 5000

/** Shows what a script prints: the main trainer's lines as they are, and those of the others with their source. */
export class ScriptView {
  readonly #output: Output
  readonly #showsAll: boolean
  /** The line that a trainer is still writing, such as a progress bar. */
  #unfinished: { source: string; text: string } | undefined
  /** The number of events that have been shown, and of those that will come once more. */
  #seen = 0
  #repeated = 0

  constructor(output: Output, showsAll = false) {
    this.#output = output
    this.#showsAll = showsAll
  }

  /** The text that takes the place of the job's own progress line, if there is any. */
  get liveLine(): string | undefined {
    return this.#unfinished?.text
  }

  /** Announces that the job's events will be given again from the first one. */
  rewind(): void {
    this.#repeated = this.#seen
  }

  /** Whether an event is a script's output that this view prints. */
  readonly isShown = (event: JobEvent): boolean =>
    event.type === 'log' && event.printed !== undefined && (event.printed.isMain || event.printed.isTraceback || this.#showsAll)

  /** Returns the lines to print for an event, or undefined if it is not a script's output. */
  observe(event: JobEvent): string[] | undefined {
    // A trainer that dies cannot end its line.
    if (event.type === 'generation' || event.type === 'paused' || event.type === 'state') this.#unfinished = undefined
    if (event.type !== 'log' || event.printed === undefined) return undefined
    if (this.#repeated-- > 0) return []
    this.#seen++
    const { device, rank, isMain, isUnfinished, text = event.message } = event.printed
    const source = trainerName(plain(event.host ?? shortPeerId(event.node)), device)
    const shown = this.#output.foreign(text)
    if (isUnfinished) {
      if (text !== '') this.#unfinished = { source, text: shown }
      else if (this.#unfinished?.source === source) this.#unfinished = undefined
      return []
    }
    if (!this.isShown(event)) return []
    const line = isMain && !this.#showsAll ? shown : `${source}: ${rank === undefined ? '' : `[rank ${rank}] `}${shown}`
    return [event.level === 'warn' ? `warning: ${line}` : line]
  }
}

/** Returns a function that prints a line about a script's files, which is a log event in JSON output. */
export function noteOn(output: Output): (message: string) => void {
  return message => {
    output.record({ type: 'log', level: 'info', message })
    output.line(plain(message))
  }
}

/** Returns a function that shows how far the delivery of a script's files is: on the live line, or else every few seconds. */
export function deliveryOn(output: Output): (line: string | undefined) => void {
  let printedAt = Number.NEGATIVE_INFINITY
  return line => {
    if (line === undefined) return output.clearLive()
    if (output.live) return output.setLive(line)
    if (performance.now() < printedAt + PROGRESS_INTERVAL_MS) return
    printedAt = performance.now()
    output.line(line)
  }
}
