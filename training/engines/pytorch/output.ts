import type { Readable } from 'node:stream'
import { stripVTControlCharacters } from 'node:util'
import type { PrintedLine, ScriptOutput } from '../../../jobs/worker-process/index.ts'
import type { EngineContext } from '../engine.ts'
import { LINES_PER_SECOND, LineLimit } from './line-limit.ts'
import { Screen } from './screen.ts'

export type Log = NonNullable<EngineContext['log']>

const MAX_LINE_LENGTH = 2000
/** An error repeats this many of the last lines. */
const TAIL_LINES = 20
const MAX_TRACEBACK_LINES = 200
/** The log gets the state of a progress bar at most this often. */
const PROGRESS_INTERVAL_MS = 500
export const TRACEBACK = 'Traceback (most recent call last)'
/** After a native crash, faulthandler prints this, the stacks of all threads, and a long list of modules. */
export const FATAL_ERROR = 'Fatal Python error: '
const MODULE_LIST = 'Extension modules: '
/** Once a script has called `init_process_group`, PyTorch puts this before each line of an uncaught exception. */
export const RANK_PREFIX = /^\[rank\d+\]: ?/

export interface PythonOutputInit {
  log?: Log | undefined
  /** For a script: receives all lines, and those for the log in place of `log`. */
  script?: ScriptOutput | undefined
  /** Replaces secrets. The streams have none, unless colour codes stand inside one. */
  mask?: (text: string) => string
}

/** Passes what a Python process prints on to a job's log. */
export class PythonOutput {
  readonly #init: PythonOutputInit
  readonly #screens: Screen[]
  readonly #limit = new LineLimit<PrintedLine>((lines, leftOut) => this.#pass(lines, leftOut))
  #tail: string[] = []
  #tracebacks = 0
  #progress = ''
  #progressTimer: NodeJS.Timeout | undefined

  constructor(streams: Readable[], init: PythonOutputInit) {
    this.#init = init
    this.#screens = streams.map(stream => {
      const read = this.#lineReader()
      const screen: Screen = new Screen(texts => {
        // A progress bar that has ended on the other stream comes first.
        if (texts.length > 0) for (const other of this.#screens) if (other !== screen) other.settle()
        this.#add(texts.map(read).filter(line => line.traceback === undefined || !line.plain.startsWith(MODULE_LIST)))
      })
      stream.setEncoding('utf8').on('data', (chunk: string) => screen.write(chunk))
      stream.on('end', () => screen.end())
      return screen
    })
  }

  /** Returns the message for a failure. The traceback goes into the log if there is one, and otherwise into further lines of the message. */
  explain(summary: string, traceback = ''): string {
    const { log, script } = this.#init
    this.flush()
    const lines = traceback.split('\n').filter(line => line !== '')
    const shown = lines.slice(-MAX_TRACEBACK_LINES).map(line => line.slice(0, MAX_LINE_LENGTH))
    if (log === undefined) return [summary, ...[...this.#tail, ...shown].map(line => `  | ${line}`)].join('\n')
    script?.keep(lines)
    // Nobody has seen the last words of a process whose output is not shown.
    const errors = shown.length === 0 && script?.isMain === false ? this.#tail : shown
    if (errors.length > 0) log('error', errors)
    return summary
  }

  /** Passes on all that has been printed, also a line without an end. */
  flush(): void {
    for (const screen of this.#screens) screen.end()
    this.#limit.flush()
  }

  /** Returns a function that converts the lines of one stream, in their order. A traceback ends with its first line that is not indented. */
  #lineReader(): (text: string) => PrintedLine {
    let open: number | undefined
    return printed => {
      const line = this.#lineOf(printed.replace(RANK_PREFIX, ''))
      const begins = line.plain.startsWith(TRACEBACK) || line.plain.startsWith(FATAL_ERROR)
      if (begins) open = ++this.#tracebacks
      const traceback = open
      if (!begins && /^(?!(Current thread|Thread) 0x)\S/.test(line.plain)) open = undefined
      return { ...line, traceback }
    }
  }

  #lineOf(text: string): PrintedLine {
    const uncoloured = text.includes('\x1b') ? stripVTControlCharacters(text) : text
    const plain = uncoloured === text ? text : (this.#init.mask?.(uncoloured) ?? uncoloured)
    return { plain, coloured: plain === uncoloured ? text : plain, isMain: this.#init.script?.isMain ?? true }
  }

  #add(lines: PrintedLine[]): void {
    const { script } = this.#init
    script?.keep(lines.map(line => line.coloured))
    const filled = lines.filter(line => line.plain.trim() !== '')
    this.#tail = [...this.#tail, ...filled.slice(-TAIL_LINES).map(line => shorten(line).plain)].slice(-TAIL_LINES)
    this.#showProgress()
    this.#limit.add((script === undefined ? filled : lines).map(shorten))
  }

  #pass(lines: PrintedLine[], leftOut: number): void {
    const { log, script } = this.#init
    const notice = `${leftOut} lines of Python's output were left out, because the log takes ${LINES_PER_SECOND} per second`
    if (script !== undefined) {
      if (leftOut > 0) script.warnOfGap(notice)
      script.log(lines)
      return
    }
    if (leftOut > 0) log?.('warn', [notice])
    const messages = lines.map(line => line.plain)
    log?.('info', messages)
  }

  /**
   * Reports the main trainer's unfinished line after a delay, because `print` too writes its line in pieces. Its end is reported at once, so
   * that a terminal never shows a bar twice.
   */
  #showProgress(isDue = false): void {
    const { script } = this.#init
    if (script === undefined) return
    const text = script.isMain ? (this.#screens.map(screen => screen.unfinished).findLast(line => line !== '') ?? '') : ''
    if (text === this.#progress) return
    if (text === '' || isDue) {
      this.#progress = text
      script.showProgress(shorten(this.#lineOf(text)))
      return
    }
    this.#progressTimer ??= setTimeout(() => {
      this.#progressTimer = undefined
      this.#showProgress(true)
    }, PROGRESS_INTERVAL_MS).unref()
  }
}

function shorten(line: PrintedLine): PrintedLine {
  if (line.plain.length <= MAX_LINE_LENGTH && line.coloured.length <= 2 * MAX_LINE_LENGTH) return line
  const plain = line.plain.slice(0, MAX_LINE_LENGTH)
  return { ...line, plain, coloured: plain }
}
