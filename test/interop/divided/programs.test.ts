// starts processes
// Unchanged programs of real libraries under `mesh python` on two hosts. docs/reference/libraries.md names them.
import t from 'tap'
import { Network, networkUnavailable, startMesh } from '../../hosts/index.ts'
import { findPython } from '../support/programs.ts'

const python = findPython('torch', 'accelerate', 'fastai', 'skorch', 'keras', 'pytorch_lightning', 'transformers')
const skip = networkUnavailable() ?? python.skip

/** The last line of each program's job. */
const PROGRAMS = {
  accelerate: /divided 12 of 12 calls/,
  fastai: /divided 12 of 12 calls/,
  skorch: /divided 14 of 14 calls/,
  keras: /stays whole: .* cannot be copied[\s\S]*no call was divided/,
  lightning: /divided 48 of 48 calls/,
  trainer: /divided 16 of 16 calls/
}

const weightsIn = (text: string): number[] => JSON.parse(/weights (\[.*\])/.exec(text)?.[1] ?? '[]')

t.test('programs of real libraries', { skip }, async t => {
  const network = new Network(t, { python: python.path })
  const [a, b] = [network.addHost('a'), network.addHost('b')]
  await startMesh([a, b], ['--python'])
  a.write({ project: new URL('../../real-programs/divided', import.meta.url) })
  for (const [name, verdict] of Object.entries(PROGRAMS)) {
    await t.test(`${name} gives plain Python's weights`, async t => {
      const expected = weightsIn(await a.output(`python with_${name}.py`, { cwd: 'project' }))
      const { code, text } = await a.run(`mesh python --trainers 2 with_${name}.py`, { cwd: 'project' })
      t.comment(text.match(/mesh: .*/g)?.join('\n'))
      t.equal(code, 0, text)
      t.match(text, verdict)
      const differences = weightsIn(text).map((weight, i) => Math.abs(weight - expected[i]!))
      t.ok(expected.length > 0 && differences.length === expected.length)
      t.ok(Math.max(...differences) < 1e-10, `the largest difference is ${Math.max(...differences)}`)
    })
  }
})
