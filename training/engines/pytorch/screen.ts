/** Turns what a program writes to a terminal into the lines that would stay there. */

/** A row that was redrawn may be returned to for this long. Nested progress bars move down and up again for each update. */
const SETTLE_MS = 100
const MAX_OPEN_ROWS = 50
/** A longer line is broken, so that output without newlines takes bounded memory. */
const MAX_ROW_LENGTH = 65_536
const MAX_STYLE_LENGTH = 200

/** A control sequence, an operating system command such as a link, another escape, a control character except the tab, or text. */
// biome-ignore lint/suspicious/noControlCharactersInRegex: they are what it reads
const TOKEN = /\x1b\[([0-?]*)[ -/]*([@-~])|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|\x1b[ -/]*[0-~]|[^\P{Cc}\t]|([\P{Cc}\t]+)/gu
// biome-ignore lint/suspicious/noControlCharactersInRegex: they are what it reads
const UNFINISHED_ESCAPE = /\x1b(\[[0-?]{0,64}|\][^\x07\x1b\n]{0,2000}\x1b?)?$/

interface Row {
  text: string
  isRedrawn: boolean
}

/** Follows carriage returns and moves of the cursor, as progress bars use them. Of all control characters, lines keep tabs and colours. */
export class Screen {
  readonly #onLines: (lines: string[]) => void
  readonly #rows: Row[] = [{ text: '', isRedrawn: false }]
  #cursor = 0
  /** Whether the next text replaces the cursor's row. */
  #hasReturned = false
  /** The colour codes since the last reset. Each line repeats them, because it may be shown without the lines before it. */
  #style = ''
  #unread = ''
  #finished: string[] = []
  #timer: NodeJS.Timeout | undefined

  /** @param onLines - is called after each change, with the lines that have become final */
  constructor(onLines: (lines: string[]) => void) {
    this.#onLines = onLines
  }

  /** The lowest line that may still change, or '' if there is none. */
  get unfinished(): string {
    return this.#rows.findLast(row => row.text.trim() !== '')?.text ?? ''
  }

  write(chunk: string): void {
    const text = this.#unread + chunk
    this.#unread = UNFINISHED_ESCAPE.exec(text)?.[0] ?? ''
    for (const [token, parameters, command, printed] of text.slice(0, text.length - this.#unread.length).matchAll(TOKEN)) {
      if (printed !== undefined) this.#print(printed)
      else if (command !== undefined) this.#control(command, parameters!)
      else if (token === '\r') this.#hasReturned = true
      else if (token === '\n') this.#newline()
    }
    this.#report()
  }

  /** Makes the rows above the cursor final. */
  settle(): void {
    if (this.#cursor === 0) return
    this.#finish(this.#cursor)
    this.#report()
  }

  /** Makes all rows final. */
  end(): void {
    this.#finish(Math.max(this.#cursor, this.#rows.findLastIndex(row => row.text.trim() !== '') + 1))
    this.#rows.splice(0, this.#rows.length, { text: '', isRedrawn: false })
    this.#cursor = 0
    this.#report()
  }

  #print(text: string): void {
    const row = this.#rows[this.#cursor]!
    if (this.#hasReturned) Object.assign(row, { text: '', isRedrawn: true })
    this.#hasReturned = false
    row.text = (row.text || this.#style) + text
    if (row.text.length > MAX_ROW_LENGTH) this.#newline()
  }

  #control(command: string, parameters: string): void {
    const row = this.#rows[this.#cursor]!
    if (command === 'A') this.#cursor = Math.max(0, this.#cursor - (Number(parameters) || 1))
    else if (command === 'G' && Number(parameters) <= 1) this.#hasReturned = true
    else if (command === 'K' && (parameters === '2' || this.#hasReturned)) row.text = ''
    else if (command === 'm' && /^[\d;:]*$/.test(parameters)) {
      const code = `\x1b[${parameters}m`
      if (row.text !== '' && row.text.length <= MAX_ROW_LENGTH) row.text += code
      const kept = this.#style.length < MAX_STYLE_LENGTH ? this.#style : ''
      this.#style = Number(parameters) === 0 ? '' : kept + code
    }
  }

  #newline(): void {
    const { text, isRedrawn } = this.#rows[this.#cursor]!
    const mayReturn = isRedrawn || (text === '' && this.#cursor > 0)
    this.#hasReturned = false
    this.#cursor++
    this.#rows[this.#cursor] ??= { text: '', isRedrawn: false }
    if (!mayReturn || this.#cursor > MAX_OPEN_ROWS) {
      this.#finish(this.#cursor)
      return
    }
    clearTimeout(this.#timer)
    this.#timer = setTimeout(() => this.settle(), SETTLE_MS).unref()
  }

  #finish(count: number): void {
    for (const { text } of this.#rows.splice(0, count)) this.#finished.push(text)
    this.#cursor -= count
  }

  #report(): void {
    const lines = this.#finished
    this.#finished = []
    this.#onLines(lines)
  }
}
