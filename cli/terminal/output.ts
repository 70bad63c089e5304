import { stripVTControlCharacters, styleText } from 'node:util'
import { toWireError } from '../../common/index.ts'
import { cutColoured, plain, withColours } from '../../common/text/index.ts'

/** The part of a writable stream that the commands use. Both `process.stdout` and test doubles implement it. */
export interface Sink {
  write(text: string): unknown
  isTTY?: boolean
  columns?: number
}

export interface OutputInit {
  stdout: Sink
  stderr: Sink
  env: NodeJS.ProcessEnv
  /** Print JSON lines instead of text. */
  json: boolean
  /** Returns monotonic time in milliseconds. */
  now(): number
}

type Style = Parameters<typeof styleText>[0]

const REDRAW_INTERVAL_MS = 100
/** Starts each line of a Python traceback in an error's message. */
const QUOTED_LINE = '\n  | '

/**
 * Prints all output of a command, as text or, with `--json`, as one JSON object per line. Results go to stdout, and warnings and errors go
 * to stderr. On a terminal, a "live line" below the printed text shows progress and is redrawn in place.
 */
export class Output {
  json: boolean
  /** Whether a live line is shown, which requires a terminal outside CI. */
  live: boolean
  readonly #init: OutputInit
  #liveText = ''
  #drawn = false
  #isPrompting = false
  #lastDraw = Number.NEGATIVE_INFINITY

  constructor(init: OutputInit) {
    this.#init = init
    this.json = init.json
    this.live = !init.json && init.stdout.isTTY === true && !isSet(init.env['CI']) && init.env['TERM'] !== 'dumb'
  }

  /** Switches to JSON, for a command that finds `--json` in its configuration. Call it before anything is printed. */
  useJson(): void {
    this.json = true
    this.live = false
  }

  /** The width that text should fit. */
  get columns(): number {
    return this.#init.stdout.columns || 80
  }

  /** Prints a line of text, except with `--json`. */
  line(text = ''): void {
    if (!this.json) this.#above(this.#init.stdout, `${text}\n`)
  }

  lines(texts: readonly string[]): void {
    for (const text of texts) this.line(text)
  }

  /** Prints a JSON record, only with `--json`. */
  record(record: { type: string; [key: string]: unknown }): void {
    if (this.json) this.#init.stdout.write(`${JSON.stringify(record)}\n`)
  }

  /** Prints a warning. It is bound, so that it can be passed as a callback. */
  readonly warn = (message: string): void => {
    if (this.json) this.#init.stderr.write(`${JSON.stringify({ type: 'warning', message })}\n`)
    else this.#above(this.#init.stderr, `${this.style('yellow', 'warning:', this.#init.stderr)} ${plain(message)}\n`)
  }

  /** Prints one line of a node's log. */
  log({ level, component, message, ...fields }: { level: string; component: string; message: string; [field: string]: unknown }): void {
    if (this.json) {
      this.#init.stderr.write(`${JSON.stringify({ type: 'log', level, component, message, ...fields })}\n`)
      return
    }
    const rest = Object.entries(fields).map(([key, value]) => plain(` ${key}=${typeof value === 'string' ? value : JSON.stringify(value)}`))
    const where = component === '' ? '' : `${this.style('dim', component, this.#init.stderr)} `
    this.#above(this.#init.stderr, `${where}${level === 'info' ? '' : `${level}: `}${message}${rest.join('')}\n`)
  }

  /** Prints any error as one line. It is followed by the output of a Python model that failed, and by its stack if `GRADMESH_DEBUG` is set. */
  error(error: unknown): void {
    this.endLive()
    const wire = toWireError(error)
    const message = wire.message.split(QUOTED_LINE).map(plain).join(QUOTED_LINE)
    const stack = isSet(this.#init.env['GRADMESH_DEBUG']) && error instanceof Error ? `${error.stack}\n` : ''
    const line = this.json
      ? JSON.stringify({ type: 'error', name: wire.name, message, retryable: wire.retryable })
      : `${this.style('red', 'error:', this.#init.stderr)} ${message}`
    this.#init.stderr.write(`${line}\n${stack}`)
  }

  /** Applies a style to `text` if colours are enabled for the stream. */
  style(style: Style, text: string, sink: Sink = this.#init.stdout): string {
    return this.#colours(sink) ? styleText(style, text, { validateStream: false }) : text
  }

  /** Returns a line from another program without what could control the terminal. It keeps its colours if they are enabled. */
  foreign(text: string): string {
    const safe = withColours(text)
    return this.#colours(this.#init.stdout) ? safe : stripVTControlCharacters(safe)
  }

  /** Prints a text that ends in a prompt, and hides the live line until `read` has returned the answer. */
  async prompt<T>(text: string, read: () => Promise<T>): Promise<T> {
    this.clearLive()
    this.#isPrompting = true
    this.#init.stdout.write(text)
    try {
      return await read()
    } finally {
      this.#isPrompting = false
    }
  }

  /** Erases the live line. */
  clearLive(): void {
    if (this.#drawn) this.#init.stdout.write('\r\u001b[2K')
    this.#drawn = false
  }

  /** Shows `text` as the live line. It is redrawn ten times a second at most, unless `isUrgent` is set. */
  setLive(text: string, isUrgent = false): void {
    if (!this.live || this.#isPrompting) return
    this.#liveText = text
    const now = this.#init.now()
    if (!isUrgent && now - this.#lastDraw < REDRAW_INTERVAL_MS) return
    this.#lastDraw = now
    this.#draw()
  }

  /** Draws the live line one last time and moves on to the next line. */
  endLive(): void {
    if (!this.#drawn) return
    this.#draw()
    this.#init.stdout.write('\n')
    this.#drawn = false
    this.#liveText = ''
  }

  #draw(): void {
    this.#init.stdout.write(`\r\u001b[2K${cutColoured(this.#liveText.replaceAll('\t', ' '), this.columns - 1)}`)
    this.#drawn = true
  }

  /** Writes whole lines above the live line. */
  #above(sink: Sink, text: string): void {
    if (!this.#drawn) {
      sink.write(text)
      return
    }
    this.#init.stdout.write('\r\u001b[2K')
    sink.write(text)
    this.#draw()
  }

  /** https://no-color.org: any value but the empty one turns colours off; FORCE_COLOR turns them on where there is no terminal. */
  #colours(sink: Sink): boolean {
    const { env } = this.#init
    if (this.json || (env['NO_COLOR'] ?? '') !== '') return false
    if (env['FORCE_COLOR'] !== undefined) return env['FORCE_COLOR'] !== '0'
    return sink.isTTY === true && env['TERM'] !== 'dumb'
  }
}

function isSet(value: string | undefined): boolean {
  return value !== undefined && value !== '' && value !== '0' && value !== 'false'
}
