import { type ChildProcessWithoutNullStreams, spawn } from 'node:child_process'
import { stripVTControlCharacters } from 'node:util'
import { until } from '../processes/cluster.ts'

/** Only a hang reaches this limit, even on a busy machine. */
const TIMEOUT_MS = 300_000

export interface Result {
  /** The exit code, or null if a signal ended the command. */
  code: number | null
  /** The standard output and the standard error, in the order of their arrival. */
  text: string
}

/** A command that runs on a host. */
export class Command {
  readonly child: ChildProcessWithoutNullStreams
  readonly ended: Promise<Result>
  #text = ''
  #hasEnded = false

  constructor([program, ...args]: string[]) {
    this.child = spawn(program!, args)
    for (const stream of [this.child.stdout, this.child.stderr]) stream.setEncoding('utf8').on('data', text => (this.#text += text))
    this.ended = new Promise(resolve => {
      this.child.once('close', code => {
        this.#hasEnded = true
        resolve({ code, text: this.output() })
      })
    })
  }

  /** Returns what the command has printed so far, without colors. */
  output(): string {
    return stripVTControlCharacters(this.#text)
  }

  /** Ends the command as Ctrl-C would. */
  interrupt(): Promise<Result> {
    this.child.kill('SIGINT')
    return this.ended
  }

  /** Waits until the output matches. If the command ends first or the time runs out, the error holds the output. */
  async waitFor(pattern: RegExp, timeoutMs = TIMEOUT_MS): Promise<RegExpMatchArray> {
    const find = (): RegExpMatchArray | undefined => {
      const match = this.output().match(pattern) ?? undefined
      if (match === undefined && this.#hasEnded) throw new Error(`the command ended without printing ${pattern}`)
      return match
    }
    return await until(String(pattern), find, timeoutMs).catch((error: Error) => {
      throw new Error(`${error.message}:\n${this.output()}`)
    })
  }
}
