/** Keeps secrets out of a job's log. docs/train/environment.md has the rules for users. */
import { type Readable, Transform } from 'node:stream'
import { isSetting, MASK, secretsIn, secretsInArguments } from '../../common/index.ts'

/** Replaces the values of the variables and arguments that look like secrets. */
export class SecretMask {
  readonly #pattern: RegExp | undefined
  readonly #longestFirst: string[]

  /** @param sources - environments, and lists of arguments */
  constructor(...sources: (NodeJS.ProcessEnv | string[])[]) {
    const secrets = sources.flatMap(source =>
      Array.isArray(source) ? secretsInArguments(source) : Object.entries(source).flatMap(([name, value = '']) => secretsIn(name, value))
    )
    // The log is divided into lines, and code often prints a value inside JSON or a URL.
    const lines = secrets.flatMap(secret => secret.split(/[\r\n]+/).map(line => line.trim())).filter(line => !isSetting(line))
    const spellings = lines.flatMap(line => [line, JSON.stringify(line).slice(1, -1), encodeURIComponent(line.toWellFormed())])
    const longestFirst = [...new Set(spellings)].sort((a, b) => b.length - a.length)
    this.#longestFirst = longestFirst
    const literals = longestFirst.map(text => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&'))
    this.#pattern = literals.length === 0 ? undefined : new RegExp(literals.join('|'), 'g')
  }

  text(text: string): string {
    return this.#pattern === undefined ? text : text.replace(this.#pattern, MASK)
  }

  /** Masks a stream of text, also where a secret is split between chunks. */
  stream(source: Readable): Readable {
    const pattern = this.#pattern
    if (pattern === undefined) return source
    let held = ''
    const masked = new Transform({
      decodeStrings: false,
      transform: (chunk: string, _, done) => {
        const text = held + chunk
        // The end of an unfinished line may be the start of a secret. Nothing else is held back, or progress bars would be cut off.
        let end = Math.max(text.lastIndexOf('\n') + 1, text.lastIndexOf('\r') + 1, text.length - this.#longestFirst[0]!.length)
        while (end < text.length && !this.#longestFirst.some(secret => secret.startsWith(text.slice(end)))) end++
        for (const { index, 0: secret } of text.matchAll(pattern)) if (index < end) end = Math.max(end, index + secret.length)
        if (/[\ud800-\udbff]/.test(text[end - 1] ?? '')) end--
        held = text.slice(end)
        done(null, this.text(text.slice(0, end)))
      },
      flush: done => done(null, this.text(held))
    })
    return source.setEncoding('utf8').pipe(masked)
  }
}
