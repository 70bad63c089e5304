import { InvalidParametersError, nearest } from '../common/index.ts'

/** Makes `text` safe for a one-line message by replacing control characters and truncating it. */
export function printable(text: string): string {
  const clean = text.replace(/\p{C}/gu, '\ufffd')
  return clean.length > 200 ? `${clean.slice(0, 200)}…` : clean
}

/**
 * The options after the `?` of a dataset URI. Formats and encodings read the options that apply to them, and any option that none of them
 * read is an error, so a misspelled or irrelevant option is never ignored.
 */
export class UriOptions {
  readonly #values: [string, string][]
  readonly #uri: string
  readonly #asked = new Set<string>()

  /** @param uri - the URI that the options came from, for messages */
  constructor(values: Iterable<[string, string]> = [], uri = '') {
    this.#values = [...values]
    this.#uri = printable(uri)
  }

  /** Returns whether the option is present, without marking it as read. */
  has(name: string): boolean {
    return this.#values.some(([key]) => key === name)
  }

  /** Returns the values of an option without marking it as read. */
  peek(name: string): string[] {
    return this.#values.filter(([key]) => key === name).map(([, value]) => value)
  }

  /** Adds an option that the rest of the URI implies. */
  imply(name: string, value: string): void {
    this.#values.push([name, value])
    this.#asked.add(name)
  }

  /** Returns all values of an option that may be repeated. */
  all(name: string): string[] {
    this.#asked.add(name)
    return this.peek(name)
  }

  text(name: string): string | undefined {
    const [value, second] = this.all(name)
    if (second !== undefined) throw new InvalidParametersError(`'${name}' is given twice in '${this.#uri}'`)
    return value
  }

  integer(name: string, min: number, max: number): number | undefined {
    return this.parse(name, `an integer from ${min} to ${max}`, text => (/^\d{1,15}$/.test(text) ? within(text, min, max) : undefined))
  }

  number(name: string, min: number, max: number): number | undefined {
    return this.parse(name, `a number from ${min} to ${max}`, text => within(text, min, max))
  }

  /** Reads an option that is switched on by `name` or `name=1`, and off by `name=0`. */
  flag(name: string): boolean | undefined {
    return this.parse(name, '0 or 1', text => (['', '1', 'true'].includes(text) ? true : ['0', 'false'].includes(text) ? false : undefined))
  }

  choice<T extends string>(name: string, choices: readonly T[]): T | undefined {
    return this.parse(name, `one of ${choices.join(', ')}`, text => choices.find(choice => choice === text))
  }

  /**
   * @param expected - completes the sentence "the option must be …"
   * @param convert - returns undefined for an invalid value
   */
  parse<T>(name: string, expected: string, convert: (text: string) => T | undefined): T | undefined {
    const text = this.text(name)
    if (text === undefined) return undefined
    const value = convert(text)
    if (value === undefined) throw new InvalidParametersError(`'${name}' in '${this.#uri}' must be ${expected}`)
    return value
  }

  /** @throws InvalidParametersError if there is an option that nothing has read */
  checkAllRead(): void {
    const unknown = this.#values.find(([key]) => !this.#asked.has(key))?.[0]
    if (unknown === undefined) return
    const known = [...this.#asked]
    const advice = nearest(unknown, known) || `; valid parameters are ${known.join(', ')}`
    throw new InvalidParametersError(`unknown parameter '${printable(unknown)}' in '${this.#uri}'${advice}`)
  }
}

function within(text: string, min: number, max: number): number | undefined {
  const value = text.trim() === '' ? Number.NaN : Number(text)
  return value >= min && value <= max ? value : undefined
}
