// Generates the programs and histories of the actor in subject.ts.
import * as fc from 'fast-check'
import { actor } from '../../../actors/index.ts'
import { definitionOf, type Program, type Step } from './subject.ts'

const name = fc.constantFrom('train', 'b', 'download', 'a', '7')
const { value } = fc.letrec<{ value: unknown }>(tie => ({
  value: fc.oneof(
    { maxDepth: 2 },
    fc.constantFrom(
      0,
      -0,
      1.5,
      Number.NaN,
      5n,
      '',
      '\ufeffé',
      null,
      undefined,
      true,
      new Date(5),
      new Float32Array([1]),
      new Uint8Array([1])
    ),
    fc.array(tie('value'), { maxLength: 2 }),
    fc.dictionary(name, tie('value'), { maxKeys: 3, noNullPrototype: true }),
    fc.array(fc.tuple(name, tie('value')), { maxLength: 2 }).map(entries => new Map(entries)),
    fc.array(name, { maxLength: 2 }).map(items => new Set(items))
  )
}))

export const programs: fc.Arbitrary<Program> = fc.record({
  schema: fc.constantFrom('defaults', 'initial'),
  isAsync: fc.boolean(),
  style: fc.constantFrom('plain', 'reentrant', 'loop'),
  fields: fc.dictionary(name, value, { maxKeys: 3, noNullPrototype: true })
})

const EDITS = ['set', 'set', 'set', 'delete', 'delete', 'clear', 'alias', 'replace', 'await', 'unschedule']
function steps(depth: number): fc.Arbitrary<Step[]> {
  const ordinary = fc.constantFrom(...EDITS, ...(depth > 0 ? ['schedule', 'schedule', 'call'] : []))
  const kind = fc.oneof({ weight: 7, arbitrary: ordinary }, fc.constantFrom('throw', 'throw', 'invalid', 'unserializable'))
  const inner = depth > 0 ? steps(depth - 1) : fc.constant([])
  return fc.array(fc.record({ kind, place: fc.nat(5), name, value, steps: inner }, { noNullPrototype: true }), { maxLength: 4 })
}

export function histories(...events: string[]) {
  const event = fc.constantFrom('call', 'call', 'call', 'call', ...events)
  return fc.array(fc.record({ event, key: fc.constantFrom('x', 'y'), steps: steps(2), ms: fc.nat(3000) }), { maxLength: 16, size: 'max' })
}

export function without(kinds: string[], steps: Step[]): Step[] {
  return steps.filter(step => !kinds.includes(step.kind)).map(step => ({ ...step, steps: without(kinds, step.steps) }))
}

/** An actor with a loop does not split an object that its state holds twice, so the manual tells it to avoid that. */
export function specified({ style }: Program, steps: Step[]): Step[] {
  return style === 'loop' ? without(['alias'], steps) : steps
}

export function actorOf(program: Program, version: number, identity: 'soft' | 'fenced') {
  return actor('subject', definitionOf(program, version, identity))
}
