/*
 * Visits every state that the programs of the simulation can reach within some bounds, and runs the simulation's checkers on the way.
 *
 * Without faults, messages arrive in the order in which they were sent, and the next command of the script comes when none is left. The
 * search tries every command that the script offers. At every point, it also tries each of these faults:
 *
 * - The next message is lost.
 * - The next message, or a duplicate of it, is delayed. It then arrives at any later point, or never.
 * - A node's disk writes and deferred tasks are delayed in the same way, from any of them on.
 * - A node crashes and restarts.
 * - The next command comes early, and so overlaps with the earlier ones.
 * - A timer repeats a request. This is tried only when no message is left.
 *
 * This is delay-bounded scheduling (Emmi, Qadeer and Rakamarić, 2011), with a table of the states that have been visited.
 */
import type { Boot, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from '../checkers/checker.ts'
import { type Input, type Output, SearchedNode } from './node.ts'
import { canonical, type Machine, type State, States } from './states.ts'
import { Visited } from './visited.ts'

export interface Bounds {
  /** The most faults of all kinds in one run. */
  faults: number
  /** How many of them may be delays. */
  delays: number
  /** How many of them may be crashes. */
  crashes: number
}

export interface Model {
  nodes: string[]
  boot: Boot
  checkers(): Checker[]
  /** The choices for each command in turn. */
  script: Input[][]
  /** The timers that fire, without a fault, when no message is left. */
  waits: RegExp
  /** The timers that repeat a request. */
  retries: RegExp
}

export interface Finding {
  states: number
  /** The bound that the search has reached. A violation needs this many faults. */
  faults: number
  /** The most messages that were delivered on the way to a state. */
  messages: number
  /** What the checkers have seen, in all runs together. It shows that the runs have got anywhere. */
  observed: Set<string>
  violation?: Violation
  /** The run that leads to the violation. */
  trace: string[]
}

/** An input that exists only once, so that its identity tells it from others. */
type Event = Input & { number: number; stalled: Event[] }
/** What the checkers get to see of one input. */
type Seen = Pick<Output, 'observed' | 'sent'>
type Effects = Omit<Output, 'sent' | 'observed'> & { sent: Event[]; seen: Seen | undefined }

interface Point {
  nodes: State<Event, Effects>[]
  /** The effects of each node's last input. */
  effects: Effects[]
  checkers: State<Seen, undefined>
  queue: Event[]
  delayed: Event[]
  commands: number
  messages: number
  left: Bounds
  last?: { point: Point; how: string; event: Event }
}

/** Stops at the first violation. */
export function search(model: Model, bounds: Bounds): Finding {
  const search = new Search(model)
  for (let faults = 0; ; faults++) {
    const finding = search.run({ ...bounds, faults })
    if (finding.violation !== undefined || faults === bounds.faults) return finding
  }
}

class Search {
  readonly #model: Model
  readonly #nodes: States<Event, Effects>[]
  readonly #checkers: States<Seen, undefined>
  readonly #script: Event[][]
  readonly #restarts: Event[]
  readonly #resumes: Event[]
  readonly #events = new Map<string, Event>()
  readonly #timers = new Map<string, Event>()
  readonly #seen = new Map<string, Seen>()
  readonly #observed = new Set<string>()
  readonly #checksMessages: boolean
  #visited = new Visited()
  #messages = 0
  /** The last point that was made. After a violation, it is the end of the trace. */
  #latest: Point | undefined

  constructor(model: Model) {
    this.#model = model
    this.#checksMessages = model.checkers().some(checker => checker.sent !== undefined)
    this.#nodes = model.nodes.map(name => new States(() => this.#createNode(name)))
    this.#checkers = new States(() => createCheckers(model.checkers()))
    this.#script = model.script.map(choices => choices.map(input => this.#event(input)))
    this.#restarts = model.nodes.map(node => this.#event({ type: 'start', node }))
    this.#resumes = model.nodes.map(node => this.#event({ type: 'resume', node }))
  }

  run(left: Bounds): Finding {
    this.#visited = new Visited()
    const nodes = this.#nodes.map(states => states.first)
    const start: Point = { nodes, effects: [], checkers: this.#checkers.first, queue: [], delayed: [], commands: 0, messages: 0, left }
    const finding = () => ({ states: this.#visited.size, faults: left.faults, messages: this.#messages, observed: this.#observed })
    try {
      this.#visit(this.#restarts.reduce((point, event) => this.#apply(point, event, ''), start))
      return { ...finding(), trace: [] }
    } catch (error) {
      if (!(error instanceof Violation))
        throw new Error(`the searched code threw an error after\n${traceOf(this.#latest).join('\n')}`, { cause: error })
      return { ...finding(), violation: error, trace: traceOf(this.#latest) }
    }
  }

  #visit(point: Point): void {
    if (!this.#visited.add(hashOf(point, 0x9e3779b1), hashOf(point, 0x85ebca6b), point.left.faults)) return
    this.#messages = Math.max(this.#messages, point.messages)
    const { queue, delayed, effects, left } = point
    const timer = queue.length > 0 ? undefined : this.#timersOf(point, this.#model.waits)[0]
    if (queue.length > 0) this.#deliver(point)
    else if (timer !== undefined) this.#handle(point, timer, '')
    else this.#command(point, '')
    for (const [i, event] of delayed.entries()) this.#handle({ ...point, delayed: delayed.toSpliced(i, 1) }, event, 'late: ')
    for (const [i, { isStalled }] of effects.entries()) if (isStalled) this.#handle(point, this.#resumes[i]!, '')
    if (left.faults === 0) return
    if (queue.length > 0 || timer !== undefined) this.#command(spend(point), 'early: ')
    if (queue.length === 0) for (const retry of this.#timersOf(point, this.#model.retries)) this.#handle(spend(point), retry, '')
    if (left.crashes > 0) for (const restart of this.#restarts) this.#handle(spend(point, 'crashes'), restart, 'crash and ')
  }

  #deliver(point: Point): void {
    const event = point.queue[0]!
    const rest = { ...point, queue: point.queue.slice(1) }
    this.#handle(rest, event, '')
    if (point.left.faults === 0) return
    this.#visit({ ...spend(rest), last: { point, how: 'lost: ', event } })
    if (point.left.delays === 0) return
    const holding = { ...spend(rest, 'delays'), delayed: [...point.delayed, event].sort((a, b) => a.number - b.number) }
    this.#visit({ ...holding, last: { point, how: 'delayed: ', event } })
    this.#handle(holding, event, 'duplicated: ')
  }

  #command(point: Point, how: string): void {
    for (const event of this.#script[point.commands] ?? []) this.#handle({ ...point, commands: point.commands + 1 }, event, how)
  }

  /** Continues after an input, and after each stall that can interrupt it. */
  #handle(point: Point, event: Event, how: string): void {
    const next = this.#apply(point, event, how)
    this.#visit(next)
    if (point.left.faults === 0 || point.left.delays === 0 || event.type === 'start') return
    const { tasks } = next.effects[this.#model.nodes.indexOf(event.node)]!
    for (let stallsAfter = 0; stallsAfter < tasks; stallsAfter++) {
      const { number: _, stalled, ...input } = event
      stalled[stallsAfter] ??= this.#event({ ...input, stallsAfter })
      this.#visit(this.#apply(spend(point, 'delays'), stalled[stallsAfter]!, how))
    }
  }

  #apply(point: Point, event: Event, how: string): Point {
    const index = this.#model.nodes.indexOf(event.node)
    const next = { ...point, nodes: point.nodes.slice(), effects: point.effects.slice(), last: { point, how, event } }
    this.#latest = next
    const { state, output } = this.#nodes[index]!.step(point.nodes[index]!, event)
    next.nodes[index] = state
    next.effects[index] = output
    if (event.type === 'message') next.messages++
    if (output.sent.length > 0) next.queue = point.queue.concat(output.sent)
    if (output.seen !== undefined) next.checkers = this.#checkers.step(point.checkers, output.seen).state
    return next
  }

  #timersOf({ effects }: Point, pattern: RegExp): Event[] {
    const events: Event[] = []
    for (const [i, node] of this.#model.nodes.entries()) {
      for (const id of effects[i]!.timers) {
        if (pattern.test(id)) events.push(once(this.#timers, `${node} ${id}`, () => this.#event({ type: 'timer', node, id })))
      }
    }
    return events
  }

  #event(input: Input): Event {
    return once(this.#events, canonical(input), () => ({ ...input, number: this.#events.size, stalled: [] }))
  }

  #createNode(name: string): Machine<Event, Effects> {
    const node = new SearchedNode(name, this.#model.boot)
    return { replay: event => void node.apply(event), apply: event => this.#effectsOf(node.apply(event)), snapshot: () => node.snapshot() }
  }

  #effectsOf({ sent, observed, ...rest }: Output): Effects {
    for (const { kind } of observed) this.#observed.add(kind)
    const seen = { observed, sent: this.#checksMessages ? sent : [] }
    const isEmpty = seen.observed.length + seen.sent.length === 0
    return {
      ...rest,
      sent: sent.map(input => this.#event(input)),
      seen: isEmpty ? undefined : once(this.#seen, canonical(seen), () => seen)
    }
  }
}

function createCheckers(checkers: Checker[]): Machine<Seen, undefined> {
  // Only the checkers of progress look at the world.
  const world = undefined as unknown as World
  const apply = ({ observed, sent }: Seen): undefined => {
    for (const checker of checkers) {
      for (const observation of observed) checker.observe?.(observation, world)
      for (const { from, node, message } of sent) checker.sent?.(from, node, message, world)
    }
  }
  return { replay: apply, apply, snapshot: () => checkers.map(checker => checker.snapshot!()) }
}

function once<T>(known: Map<string, T>, key: string, create: () => T): T {
  if (!known.has(key)) known.set(key, create())
  return known.get(key)!
}

function spend(point: Point, kind?: 'delays' | 'crashes'): Point {
  const left = { ...point.left, faults: point.left.faults - 1 }
  if (kind !== undefined) left[kind]--
  return { ...point, left }
}

function hashOf({ nodes, checkers, queue, delayed, commands, left }: Point, factor: number): number {
  let hash = mix(mix(factor, checkers.id, factor), ((commands * 16 + left.delays) * 16 + left.crashes) * 256 + queue.length, factor)
  for (const { id } of nodes) hash = mix(hash, id, factor)
  for (const { number } of queue) hash = mix(hash, number, factor)
  for (const { number } of delayed) hash = mix(hash, number, factor)
  return hash
}

function mix(hash: number, value: number, factor: number): number {
  const product = Math.imul(hash ^ value, factor)
  const again = Math.imul(product ^ (product >>> 15), 0xc2b2ae35)
  return again ^ (again >>> 13)
}

function traceOf(point: Point | undefined): string[] {
  if (point?.last === undefined) return []
  const { how, event } = point.last
  const { node, type, number: _, stalled: __, ...details } = event
  return [...traceOf(point.last.point), `${how}${type} at ${node} ${canonical(details)}`]
}
