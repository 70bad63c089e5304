import { OutputFile } from '../events/output-files.ts'
import type { JobEvent, OutputSpan, PrintedBy } from '../types.ts'

export interface PrintedLine {
  plain: string
  /** The same text with its colour codes. */
  coloured: string
  /** Whether the trainer was the main one when it printed the line. */
  isMain: boolean
  /** The number of the traceback that the line belongs to. */
  traceback?: number | undefined
  /** Where the trainer's file has the line, and whether these texts are only its start. */
  span?: OutputSpan | undefined
  isCut?: true
}

export interface ScriptOutputInit {
  job: string
  /** The job's folder. */
  folder: string
  /** The peer id of this node. */
  node: string
  slot: string
  /** Adds events to the job's log. */
  send(events: JobEvent[]): void
}

/** Takes what a script prints on one trainer: all of it for the trainer's file, and some of it for the job's log. */
export class ScriptOutput {
  /** Whether this trainer is the one whose output a terminal shows. */
  isMain = true
  /** The rank of a script of `mesh run`. */
  rank: number | undefined
  readonly #init: ScriptOutputInit
  readonly #device: string
  readonly #file: OutputFile
  #isFailing = false

  constructor(init: ScriptOutputInit) {
    this.#init = init
    this.#device = init.slot.slice(init.node.length + 1)
    this.#file = new OutputFile(init.folder, this.#device)
  }

  /** Adds lines to the file, and returns where they are. A failure is only a warning, because a full disk must not stop training. */
  keep(lines: string[]): OutputSpan[] {
    if (lines.length === 0) return []
    try {
      let to = this.#file.append(`${lines.join('\n')}\n`)
      this.#isFailing = false
      return lines.map(line => {
        const from = to
        to += Buffer.byteLength(line) + 1
        return { from, to }
      })
    } catch (error) {
      const message = `the script's output cannot be written to its file: ${(error as Error).message}`
      if (!this.#isFailing) this.#init.send([{ type: 'log', level: 'warn', message, node: this.#init.node }])
      this.#isFailing = true
      return []
    }
  }

  log(lines: PrintedLine[]): void {
    this.#init.send(lines.map(line => this.#event('info', line, line.isCut && line.span && { omitted: line.span })))
  }

  /** Reports the line that the script is still writing. Its level hides it from the readers that show only whole lines. */
  showProgress(line: PrintedLine): void {
    this.#init.send([this.#event('debug', line, { isUnfinished: true })])
  }

  /** Says where the lines are that the log has left out. */
  warnOfGap(notice: string, isMain: boolean, omitted: OutputSpan | undefined): void {
    const text = `${notice}; to see all, run: mesh logs ${this.#init.job} --whole`
    this.#init.send([this.#event('warn', { plain: text, coloured: text, isMain }, omitted && { omitted })])
  }

  #event(level: 'debug' | 'info' | 'warn', line: PrintedLine, more?: Partial<PrintedBy>): JobEvent {
    const { plain, coloured, isMain, traceback } = line
    const { rank } = this
    const message = rank === undefined ? plain : `[rank ${rank}] ${plain}`
    // Nodes replace the control characters in a message, even tabs.
    const text = coloured !== message || coloured.includes('\t') ? { text: coloured } : {}
    const printed: PrintedBy = { device: this.#device, ...(rank !== undefined && { rank }), isMain, ...text, ...more }
    if (traceback !== undefined) printed.isTraceback = true
    return { type: 'log', level, message, node: this.#init.node, printed }
  }
}
