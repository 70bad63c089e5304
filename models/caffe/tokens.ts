import { MalformedError, TooLargeError } from '../../common/index.ts'
import { positionIn, type Source } from './message.ts'

/** The maximum length of a text, in characters. A net with 1,000 layers has about 300,000. */
export const MAX_TEXT = 16 * 1024 * 1024

export interface Token {
  kind: 'name' | 'number' | 'string' | 'symbol' | 'end'
  /** The unescaped contents of a string token, or the source text of any other token. */
  text: string
  offset: number
}

/** Matches at most 1,000 items at a time, because each one takes space on the regular expression engine's stack. */
const SPACE = /(?:[\s\0]|#[^\n]*){1,1000}/y
const NAME = /[A-Za-z_][A-Za-z0-9_]*/y
const NUMBER = /[0-9.][0-9A-Za-z_.]*(?:(?<=[eE])[+-][0-9]+[fF]?)?/y
const ESCAPES: Record<string, string> = { a: '\x07', b: '\b', f: '\f', n: '\n', r: '\r', t: '\t', v: '\v' }

/** A tokenizer for protobuf text format, with one token of lookahead. */
export class Tokens {
  readonly #source: Source & { text: string }
  #at = 0
  next: Token

  constructor(text: string, file: string) {
    if (text.length > MAX_TEXT) throw new TooLargeError(`${file} has ${text.length} characters; at most ${MAX_TEXT} are supported`)
    this.#source = { file, text }
    this.next = this.#read()
  }

  get source(): Source {
    return this.#source
  }

  take(): Token {
    const token = this.next
    this.next = this.#read()
    return token
  }

  /** Consumes the next token if it is this symbol, and returns whether it did. */
  accept(symbol: string): boolean {
    if (this.next.kind !== 'symbol' || this.next.text !== symbol) return false
    this.take()
    return true
  }

  /** @throws MalformedError with the file name, line and column of `offset` */
  fail(why: string, offset = this.next.offset): never {
    throw new MalformedError(`${positionIn(this.#source, offset)}: ${why}`)
  }

  #match(pattern: RegExp): string {
    pattern.lastIndex = this.#at
    const found = pattern.exec(this.#source.text)?.[0] ?? ''
    this.#at += found.length
    return found
  }

  #read(): Token {
    const { text } = this.#source
    while (this.#match(SPACE) !== '');
    const offset = this.#at
    if (offset >= text.length) return { kind: 'end', text: '', offset }
    const c = text[offset]
    if (c === '"' || c === "'") return { kind: 'string', text: this.#string(c), offset }
    if (/[A-Za-z_]/.test(c)) return { kind: 'name', text: this.#match(NAME), offset }
    if (/[0-9]/.test(c) || (c === '.' && /[0-9]/.test(text[offset + 1] ?? ''))) return { kind: 'number', text: this.#match(NUMBER), offset }
    this.#at++
    return { kind: 'symbol', text: c, offset }
  }

  #string(quote: string): string {
    const { text } = this.#source
    const start = this.#at++
    let value = ''
    for (;;) {
      const c = text[this.#at]
      if (c === undefined || c === '\n') return this.fail('the string is not closed', start)
      this.#at++
      if (c === quote) return value
      value += c === '\\' ? this.#escape() : c
    }
  }

  #escape(): string {
    const { text } = this.#source
    const start = this.#at - 1
    const octal = /[0-7]{1,3}/y
    const hex = /[xX][0-9A-Fa-f]{1,2}/y
    const digits = this.#match(octal)
    if (digits !== '') return String.fromCharCode(Number.parseInt(digits, 8))
    const pair = this.#match(hex)
    if (pair !== '') return String.fromCharCode(Number.parseInt(pair.slice(1), 16))
    const c = text[this.#at++]
    if (c !== undefined && '\\\'"?'.includes(c)) return c
    return ESCAPES[c] ?? this.fail('the string contains an unknown escape sequence', start)
  }
}

/** Formats a token for an error message. */
export function describeToken({ kind, text }: Token): string {
  if (kind === 'end') return 'the end of the file'
  return `'${text.replace(/\p{C}/gu, '\ufffd').slice(0, 40)}'`
}
