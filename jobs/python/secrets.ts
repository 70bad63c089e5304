/** Keeps a node's credentials from a job's code, and secrets out of the job's log. docs/train/environment.md has the rules for users. */
import { type Readable, Transform } from 'node:stream'

/** The variables with which a node admits clients and members, and reads its storage. */
const NODE_CREDENTIALS =
  /^(GRADMESH_(\w+_)?(TOKEN|CREDENTIALS|INVITE|KEY)|CREDENTIALS_DIRECTORY|AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|SESSION_TOKEN))$/

const SECRET_NAME = /(TOKEN|SECRETS?|PASSWORD|PASSWD|PASSPHRASE|CREDENTIALS?|APIKEY|(^|_)(KEY|PASS|PAT|AUTH|AUTHORIZATION|COOKIE))(_|\d*$)/i
/** A variable such as `TOKEN_FILE` or `SSH_AUTH_SOCK` only says where a secret is. */
const LOCATION_NAME = /_(FILE|PATH|DIR|SOCK|LOCATION)$/i
/** The keys of Hugging Face, OpenAI, GitHub, GitLab, Slack and AWS, JSON Web Tokens, and private keys. */
const SECRET_VALUE = /^((hf_|sk-|gh[pousr]_|github_pat_|glpat-|xox[a-z]-|AKIA|ASIA)[\w-]{16,}|eyJ[\w-]+\.[\w-]+\.[\w-]+)$|PRIVATE KEY-----/
const URL_PASSWORD = /:\/\/[^\s/:@]*:([^\s/]+)@/g
/** Masking a value such as `1`, `true` or `50256` would garble the log, and it is a setting rather than a secret. */
const SETTING = /^(.{0,3}|\d{1,5}|true|false|none|null|auto)$/is

const MASK = '***'

/** Returns the environment of a job's code: the node's, without its credentials, and then the job's own variables. */
export function jobEnvironment(own: NodeJS.ProcessEnv = {}, node: NodeJS.ProcessEnv = process.env): NodeJS.ProcessEnv {
  return { ...Object.fromEntries(Object.entries(node).filter(([name]) => !NODE_CREDENTIALS.test(name))), ...own }
}

/** Replaces the values of the variables that look like secrets. */
export class SecretMask {
  readonly #pattern: RegExp | undefined
  readonly #longestFirst: string[]

  constructor(...environments: NodeJS.ProcessEnv[]) {
    const secrets = environments.flatMap(env => Object.entries(env).flatMap(([name, value = '']) => secretsIn(name, value)))
    // The log is divided into lines, and code often prints a value inside JSON or a URL.
    const lines = secrets.flatMap(secret => secret.split(/[\r\n]+/).map(line => line.trim())).filter(line => !SETTING.test(line))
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

function secretsIn(name: string, value: string): string[] {
  const isSecret = (SECRET_NAME.test(name) && !LOCATION_NAME.test(name)) || name === 'GRADMESH_INVITE' || SECRET_VALUE.test(value)
  return [...(isSecret ? [value] : []), ...Array.from(value.matchAll(URL_PASSWORD), ([, password]) => password!)]
}
