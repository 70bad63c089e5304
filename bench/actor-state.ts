// Measures the turns of an actor with a large state, beside one `structuredClone` of that state, which is the simplest way to a rollback.
// npm run bench -- actor-state [ROWS]
import { z } from 'zod'
import { actor } from '../actors/index.ts'
import { testMesh } from '../actors/testing/index.ts'

const count = Number(process.argv[2] ?? 100_000)
const row = z.object({ id: z.number(), name: z.string(), score: z.number() })
const rows = () => Array.from({ length: count }, (_, id) => ({ id, name: `row-${id}`, score: id / 3 }))
const forms: { name: string; schema: z.ZodType<any>; make(): unknown; key: string | number }[] = [
  { name: 'array', schema: z.array(row), make: rows, key: 0 },
  { name: 'record', schema: z.record(z.string(), row), make: () => Object.fromEntries(rows().map(item => [item.name, item])), key: 'row-0' }
]

async function medianMs(repeats: number, run: () => unknown): Promise<number> {
  const times: number[] = []
  for (let i = 0; i < repeats; i++) {
    const start = performance.now()
    await run()
    times.push(performance.now() - start)
  }
  return times.sort((a, b) => a - b)[repeats >> 1]!
}

for (const { name, schema, make, key } of forms) {
  const Table = actor('table', {
    state: z.object({ rows: schema.optional() }),
    readonly: ['readonly'],
    calls: {
      fill: ({ state }) => void Object.assign(state, { rows: make() }),
      readonly: ({ state }): number => state.rows[key].id,
      read: ({ state }): number => state.rows[key].id,
      write: ({ state }): number => state.rows[key].id++
    }
  })
  const mesh = testMesh([Table], { passivate: 'idle' })
  const table = mesh.at(Table, 'a')
  await table.call('fill')
  const plain = make()
  const cloneMs = await medianMs(3, () => structuredClone(plain))
  console.log(`${name}, structuredClone: ${cloneMs.toPrecision(3)} ms`)
  for (const method of ['readonly', 'read', 'write'] as const) {
    const ms = await medianMs(method === 'write' ? 3 : 15, () => table.call(method))
    console.log(`${name}, ${method}: ${ms.toPrecision(3)} ms, ${(ms / cloneMs).toPrecision(2)} of a clone`)
  }
  await mesh.close()
}
