// The actor of the generated histories. The same handler runs in the model of model.ts. This file does not import the runtime, so that it
// can be deployed.
import { z } from 'zod'

export interface Program {
  /** The schema is an object with `fields` as its defaults, or a record with `fields` as its initial state. */
  schema: 'defaults' | 'initial'
  isAsync: boolean
  style: 'plain' | 'reentrant' | 'loop'
  fields: Record<string, unknown>
}

export interface Step {
  kind: string
  /** Selects one of the state's objects. */
  place: number
  name: string
  value: unknown
  /** What a timer or a nested call does. */
  steps: Step[]
}

export interface Surface {
  state: any
  schedule(name: string, timer: { after: number; call: string; argument: Step[] }): void
  unschedule(name: string): void
}

/** The handler. It returns the state that it found and the answers to its nested calls. */
export async function perform(context: Surface, steps: Step[], callChild: (steps: Step[]) => Promise<unknown>): Promise<unknown> {
  const seen = [structuredClone(context.state)]
  for (const { kind, place, name, value, steps: inner } of steps) {
    const objects = objectsIn(context.state)
    const object = objects[place % objects.length]
    if (kind === 'set') set(object, name, value)
    else if (kind === 'delete' || kind === 'clear') remove(object, kind === 'clear' ? Number.POSITIVE_INFINITY : 1)
    else if (kind === 'alias' && object !== context.state) context.state[name] = object
    else if (kind === 'replace') context.state = Object.fromEntries(Object.entries(context.state).reverse())
    else if (kind === 'await') await new Promise(resolve => setImmediate(resolve))
    else if (kind === 'schedule') context.schedule(name, { after: place * 500, call: 'perform', argument: inner })
    else if (kind === 'unschedule') context.unschedule(name)
    else if (kind === 'call') seen.push(await callChild(inner.filter(step => step.kind !== 'schedule')).catch(error => error.name))
    else if (kind === 'invalid') context.state.invalid = true
    else if (kind === 'unserializable') context.state.unserializable = Symbol()
    else if (kind === 'throw') throw new RangeError('as planned')
  }
  return seen
}

function objectsIn(value: any): any[] {
  if (typeof value !== 'object' || value === null) return []
  return [value, ...(value instanceof Map ? [...value.values()] : Object.values(value)).flatMap(objectsIn)]
}

function set(object: any, name: string, value: unknown): void {
  if (Array.isArray(object)) object.unshift(value)
  else if (object instanceof Map) object.set(name, value)
  else if (object instanceof Set) object.add(name)
  else if (object instanceof Date) object.setTime(object.getTime() + 1)
  else if (object instanceof Float32Array || object instanceof Uint8Array) object[0]!++
  else object[name] = value
}

function remove(object: any, count: number): void {
  if (Array.isArray(object)) object.splice(0, count)
  else if (object instanceof Map || object instanceof Set) for (const key of [...object.keys()].slice(0, count)) object.delete(key)
  else if (!ArrayBuffer.isView(object)) for (const key of Object.keys(object).slice(0, count)) delete object[key]
}

/** Converts the state of version `from` to the next. */
export function migrate(state: any, from: number, constant: unknown): unknown {
  return { ...state, [`added${from}`]: constant }
}

export function definitionOf({ schema: form, isAsync, style, fields }: Program, version: number, identity: 'soft' | 'fenced') {
  // All actors get these same objects.
  const [constants, added] = structuredClone([fields, { items: [] }] as const)
  const defaults = Object.entries(constants).map(([name, value]) => [name, z.any().default(value)])
  const base: z.ZodType<any> = form === 'defaults' ? z.looseObject(Object.fromEntries(defaults)) : z.record(z.string(), z.any())
  const schema = isAsync ? base.refine(async state => !state.invalid) : base.refine(state => !state.invalid)
  const migrations = Object.fromEntries(Array.from({ length: version }, (_, from) => [from, (old: any) => migrate(old, from, added)]))
  const run = async ({ inbox }: any) => {
    for await (const message of inbox) await message.handle()
  }
  return {
    identity,
    state: { schema, version, migrations, ...(form === 'initial' && { initial: () => constants }) },
    reentrant: style === 'reentrant',
    ...(style === 'loop' && { run }),
    calls: {
      perform(context: any, steps: Step[]) {
        return perform(context, steps, inner => context.at({ name: context.actor }, `${context.key}-child`).call('perform', inner))
      }
    }
  }
}
