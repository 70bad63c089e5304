// What the manual promises, on plain objects that never leave memory. It uses no code of the runtime and no validator.
import { inspect } from 'node:util'
import { migrate, type Program, perform, type Step } from './subject.ts'

/** Shows all of a value, including its types and the order of its keys. */
export function show(value: unknown): string {
  return inspect(value, { depth: null, maxArrayLength: null, breakLength: Number.POSITIVE_INFINITY, compact: true })
}

/** Copies a value so that no object is in two places. */
function tree(value: any): any {
  if (Array.isArray(value)) return value.map(tree)
  if (value instanceof Map) return new Map([...value].map(tree))
  return value?.constructor === Object ? Object.fromEntries(Object.entries(value).map(tree)) : structuredClone(value)
}

interface Entry {
  state: any
  timers: Map<string, { due: number; steps: Step[]; failures: number }>
  isStored: boolean
}

export class Model {
  readonly actors = new Map<string, Entry>()
  version = 1
  now = 0
  readonly #program: Program

  constructor(program: Program) {
    this.#program = program
  }

  async call(key: string, steps: Step[]): Promise<unknown> {
    const { fields, schema, style } = this.#program
    const entry = this.actors.get(key) ?? { state: this.#stored(fields), timers: new Map(), isStored: schema === 'initial' }
    this.actors.set(key, entry)
    const timers = new Map(entry.timers)
    const context = {
      state: tree(entry.state),
      unschedule: (name: string) => void timers.delete(name),
      schedule: (name: string, { after, argument }: { after: number; argument: Step[] }) => {
        timers.delete(name)
        timers.set(name, { due: this.now + after, steps: argument, failures: 0 })
      }
    }
    const [outcome] = await Promise.allSettled([perform(context, tree(steps), inner => this.call(`${key}-child`, inner))])
    const isValid = !context.state.invalid && !context.state.unserializable
    if (isValid && (outcome.status === 'fulfilled' || style === 'reentrant')) {
      const state = this.#stored(context.state)
      const isEmpty = schema === 'defaults' && Object.keys(state).length === 0
      Object.assign(entry, { state, timers, isStored: !isEmpty && (entry.isStored || show(state) !== show(entry.state)) })
    }
    if (outcome.status === 'fulfilled' && isValid) return outcome.value
    throw Object.assign(new Error(), { name: 'ActorError' })
  }

  async advance(ms: number): Promise<void> {
    const end = this.now + ms
    for (;;) {
      const all = [...this.actors].flatMap(([key, entry]) => [...entry.timers].map(([name, timer]) => ({ key, entry, name, timer })))
      const [first] = all.filter(({ timer }) => timer.due <= end).sort((a, b) => a.timer.due - b.timer.due)
      if (first === undefined) break
      const { key, entry, name, timer } = first
      this.now = timer.due
      const [{ status }] = await Promise.allSettled([this.call(key, timer.steps)])
      if (entry.timers.get(name) !== timer) continue
      entry.timers.delete(name)
      if (status === 'rejected')
        entry.timers.set(name, { ...timer, due: this.now + 1000 * 2 ** timer.failures, failures: timer.failures + 1 })
    }
    this.now = end
  }

  upgrade(): void {
    for (const entry of this.actors.values()) if (entry.isStored) entry.state = migrate(entry.state, this.version, { items: [] })
    this.version++
  }

  /** Declared fields come first and have their defaults, and a top-level field without a value is absent. */
  #stored(state: any): any {
    const defined = (object: any) => Object.fromEntries(Object.entries(object).filter(([, value]) => value !== undefined))
    return tree(defined({ ...(this.#program.schema === 'defaults' && this.#program.fields), ...defined(state) }))
  }
}
