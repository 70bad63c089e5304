import { type ChildProcess, fork } from 'node:child_process'
import type { Answer, Command } from './node.ts'

/** The test's handle on one node of the cluster. */
export class CounterNode {
  readonly directory: string
  /** The latest answers to increments, for the message of a failed test. */
  lastAnswers: Answer[] = []
  #child: ChildProcess | undefined
  #waiting = new Map<number, (answer: Answer) => void>()
  #sequence = 0
  #frozen = false
  #cut = false

  constructor(directory: string) {
    this.directory = directory
  }

  /** Whether the node is healthy. */
  get up(): boolean {
    return this.answers && !this.#cut
  }

  /** Whether the node answers commands, which it also does while disconnected. */
  get answers(): boolean {
    return this.#child !== undefined && !this.#frozen
  }

  /** The number of commands that the node has not answered yet. */
  get pending(): number {
    return this.#waiting.size
  }

  async start(invite: string): Promise<void> {
    const child = fork(new URL('./node.ts', import.meta.url), [this.directory, ...(invite === '' ? [] : [invite])], { stdio: 'inherit' })
    const ready = Promise.withResolvers<void>()
    child.on('message', (answer: Answer) => {
      if (answer.id === 0) ready.resolve()
      this.#waiting.get(answer.id)?.(answer)
      this.#waiting.delete(answer.id)
    })
    child.once('close', (code, signal) => {
      ready.reject(new Error(`a node ended before it was up (${code})`))
      for (const [id, settle] of this.#waiting) settle({ id, error: 'Killed' })
      this.#waiting.clear()
      if (this.#child !== child) return
      this.#child = undefined
      throw new Error(`the node of ${this.directory} ended by itself (${signal ?? code})`)
    })
    await ready.promise
    this.#child = child
  }

  ask(type: Command['type']): Promise<Answer> {
    const id = ++this.#sequence
    return new Promise(resolve => {
      if (this.#child === undefined) return resolve({ id, error: 'Killed' })
      this.#waiting.set(id, answer => {
        if (type === 'add') this.lastAnswers = [...this.lastAnswers.slice(-2), answer]
        resolve(answer)
      })
      this.#child.send({ id, type } satisfies Command, () => {})
    })
  }

  async kill(): Promise<void> {
    const child = this.#child
    if (child === undefined) return
    this.#child = undefined
    this.#frozen = this.#cut = false
    const closed = new Promise(resolve => child.once('close', resolve))
    child.kill('SIGKILL')
    await closed
  }

  freeze(): void {
    this.#frozen = true
    this.#child?.kill('SIGSTOP')
  }

  /** Disconnects the node from the network. */
  async cut(): Promise<void> {
    this.#cut = true
    await this.ask('cut')
  }

  /** Repairs the node's current fault. */
  async back(): Promise<void> {
    if (this.#frozen) {
      this.#frozen = false
      this.#child?.kill('SIGCONT')
    } else if (this.#cut) {
      this.#cut = false
      await this.ask('mend')
    } else if (this.#child === undefined) await this.start('')
  }
}
