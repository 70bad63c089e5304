import { hash } from 'node:crypto'

/** A deterministic object that cannot be copied, such as a program or a checker. */
export interface Machine<Input, Output> {
  apply(input: Input): Output
  /** Does the same for an input whose output is known. */
  replay(input: Input): void
  /** Returns everything that its future depends on, or undefined if it cannot tell. */
  snapshot(): unknown
}

export interface State<Input, Output> {
  id: number
  /** The first way in which this state was reached. */
  origin?: { from: State<Input, Output>; input: Input }
  next: Map<Input, { state: State<Input, Output>; output: Output }>
}

/**
 * The states of one machine. Each transition is computed once, on a new machine that repeats the inputs which have led to the state. Inputs
 * are told apart by their identity, and states by their snapshots.
 */
export class States<Input, Output> {
  readonly first: State<Input, Output> = { id: 0, next: new Map() }
  readonly #create: () => Machine<Input, Output>
  readonly #known = new Map<string, State<Input, Output>>()
  #count = 1
  #last: { state: State<Input, Output>; machine: Machine<Input, Output> } | undefined

  constructor(create: () => Machine<Input, Output>) {
    this.#create = create
  }

  step(from: State<Input, Output>, input: Input): { state: State<Input, Output>; output: Output } {
    const known = from.next.get(input)
    if (known !== undefined) return known
    const machine = this.#last?.state === from ? this.#last.machine : this.#replay(from)
    this.#last = undefined
    const output = machine.apply(input)
    const snapshot = machine.snapshot()
    const key = snapshot === undefined ? `history ${this.#count}` : hash('sha1', canonical(snapshot), 'base64')
    const state = this.#known.get(key) ?? { id: this.#count++, origin: { from, input }, next: new Map() }
    this.#known.set(key, state)
    this.#last = { state, machine }
    from.next.set(input, { state, output })
    return { state, output }
  }

  #replay({ origin }: State<Input, Output>): Machine<Input, Output> {
    if (origin === undefined) return this.#create()
    const machine = this.#replay(origin.from)
    machine.replay(origin.input)
    return machine
  }
}

/** Returns a text that is the same for equal values. The order of a map or a set does not count, and bytes are shown as text. */
export function canonical(value: unknown): string {
  if (typeof value === 'string') return `'${value}'`
  if (typeof value !== 'object' || value === null) return String(value)
  if (value instanceof Uint8Array) return `<${Reflect.apply(String.fromCharCode, undefined, value)}>`
  if (Array.isArray(value)) return `[${value.map(canonical)}]`
  if (value instanceof Map || value instanceof Set) return `(${[...value].map(canonical).sort()})`
  let text = ''
  for (const [name, field] of Object.entries(value)) if (field !== undefined) text += `${text && ','}${name}:${canonical(field)}`
  return `{${text}}`
}
