import type { Printed } from './messages.ts'

const FLUSH_DELAY_MS = 100
const FLUSH_CHARACTERS = 64 * 1024
/** If this much is still on its way to the caller, further output is left out. */
const MAX_UNSENT_CHARACTERS = 16 * 2 ** 20

/** Collects what one turn prints. A short turn's output travels with its reply, and a long turn's goes ahead. */
export class Printing {
  readonly #send: ((printed: Printed[]) => Promise<void>) | undefined
  #held: Printed[] = []
  #heldCharacters = 0
  #unsentCharacters = 0
  #omittedCharacters = 0
  #sending: Promise<void> | undefined
  #timer: NodeJS.Timeout | undefined

  /** @param send - without it, only the start of the output is kept */
  constructor(send?: (printed: Printed[]) => Promise<void>) {
    this.#send = send
  }

  add([stream, text]: Printed): void {
    if (this.#unsentCharacters > MAX_UNSENT_CHARACTERS || this.#heldCharacters >= FLUSH_CHARACTERS) {
      this.#omittedCharacters += text.length
      return
    }
    const last = this.#held.at(-1)
    if (last?.[0] === stream) last[1] += text
    else this.#held.push([stream, text])
    this.#heldCharacters += text.length
    if (this.#send === undefined) return
    if (this.#heldCharacters >= FLUSH_CHARACTERS) this.#flush()
    else this.#timer ??= setTimeout(() => this.#flush(), FLUSH_DELAY_MS)
  }

  /** Returns the rest, once the caller has all that came before it. */
  async end(): Promise<Printed[]> {
    clearTimeout(this.#timer)
    await this.#sending
    const omitted = this.#omittedCharacters
    return omitted === 0 ? this.#held : [...this.#held, ['stderr', `\n(${omitted} characters of output were left out)\n`]]
  }

  #flush(): void {
    clearTimeout(this.#timer)
    this.#timer = undefined
    const printed = this.#held
    const characters = this.#heldCharacters
    this.#held = []
    this.#heldCharacters = 0
    this.#unsentCharacters += characters
    this.#sending = Promise.resolve(this.#sending)
      .then(() => this.#send?.(printed))
      .catch(() => {
        this.#omittedCharacters += characters
      })
      .finally(() => {
        this.#unsentCharacters -= characters
      })
  }
}
