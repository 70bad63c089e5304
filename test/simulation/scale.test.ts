import t from 'tap'
import { applyFault } from '../../mesh/simulation/index.ts'
import { SimulatedMesh } from './mesh.ts'

t.test('a mesh of 150 converges, detects the failure of a tenth of its nodes, and loads each node no more than a mesh of 10', async t => {
  const small = new SimulatedMesh(10)
  const large = new SimulatedMesh(150)
  for (const mesh of [small, large]) {
    mesh.world.run(mesh.lastStart)
    t.ok(mesh.until(mesh.agree, 10_000) < 10_000, `${mesh.names.length} see each other`)
  }
  const [few, many] = [small.load(), large.load()]
  t.comment(`messages a second and node: ${few.mean.toFixed(1)} of 10, ${many.mean.toFixed(1)} of 150, at most ${many.most.toFixed(1)}`)
  t.ok(many.mean < few.mean * 1.2)
  t.ok(many.most < few.most * 1.5)
  for (let i = 0; i < 150; i += 10) applyFault(large.world, { type: 'crash', node: large.names[i]!, notice: false })
  const gone = large.until(large.agree, 10_000)
  t.comment(`15 of 150 declared by all after ${gone} ms`)
  t.ok(gone < 5000)
})
