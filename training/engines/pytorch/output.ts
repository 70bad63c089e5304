import type { Readable } from 'node:stream'
import { stripVTControlCharacters } from 'node:util'
import type { PrintedLine, ScriptOutput } from '../../../jobs/worker-process/index.ts'
import type { EngineContext } from '../engine.ts'
import { LINES_PER_SECOND, LineLimit } from './line-limit.ts'
import { Screen } from './screen.ts'

export type Log = NonNullable<EngineContext['log']>

type NumberedLine = PrintedLine & { number: number }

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
  onLine?: ((line: string) => void) | undefined
  /** Replaces secrets. The streams have none, unless colour codes stand inside one. */
  mask?: (text: string) => string
}

/** Passes what a Python process prints on to a job's log. */
export class PythonOutput {
  readonly #init: PythonOutputInit
  readonly #screens: Screen[]
  readonly #limit = new LineLimit<NumberedLine>(lines => this.#pass(lines))
  /** The last line that has been printed, and the last that the log has taken. */
  #printed: NumberedLine | undefined
  #passed: NumberedLine | undefined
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
    const spans = script?.keep(lines.map(line => line.coloured)) ?? []
    for (const { plain } of lines) this.#init.onLine?.(plain)
    const filled = lines.filter(line => line.plain.trim() !== '')
    this.#tail = [...this.#tail, ...filled.slice(-TAIL_LINES).map(line => shorten(line).plain)].slice(-TAIL_LINES)
    this.#showProgress()
    const first = (this.#printed?.number ?? 0) + 1
    const numbered = (script === undefined ? filled : lines).map((line, i) => ({ ...shorten(line), number: first + i, span: spans[i] }))
    // The lines of a gap must all be the main trainer's, or none of them.
    if (numbered.length > 0 && numbered[0]!.isMain !== this.#printed?.isMain) this.#limit.flush()
    this.#printed = numbered.at(-1) ?? this.#printed
    this.#limit.add(numbered)
  }

  /** Passes lines on, with a warning in the place of those that have been left out. */
  #pass(lines: NumberedLine[]): void {
    const { log, script } = this.#init
    let run: NumberedLine[] = []
    const send = (): void => {
      if (run.length === 0) return
      if (script !== undefined) script.log(run)
      else
        log?.(
          'info',
          Array.from(run, line => line.plain)
        )
      run = []
    }
    for (const line of lines) {
      const before = this.#passed
      const leftOut = line.number - (before?.number ?? 0) - 1
      if (leftOut > 0) {
        const notice = `${leftOut} lines of Python's output were left out, because the log takes ${LINES_PER_SECOND} per second`
        send()
        if (script === undefined) log?.('warn', [notice])
        else script.warnOfGap(notice, line.isMain, before?.span && line.span && { from: before.span.to, to: line.span.from })
      }
      run.push(line)
      this.#passed = line
    }
    send()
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
  return { ...line, plain, coloured: plain, isCut: true }
}
