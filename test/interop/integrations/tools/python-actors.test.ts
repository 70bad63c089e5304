// starts processes
// Uses actors from Python on three hosts, and runs the recipe of docs/actors/python.md through a power cut.
import { existsSync, readFileSync } from 'node:fs'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: noPython } = findPython('pandas', 'onnx', 'cbor2')
const skip = noPython || networkUnavailable()
t.setTimeout(900_000)

const ACTORS = `import { actor } from 'gradmesh'
import { setTimeout as sleep } from 'node:timers/promises'
export const Count = actor('count', { create: () => ({ n: 0 }), calls: { add: ({ state }, by) => (state.n += by) } })
export const Work = actor('work', { calls: {
  describe: (_, [value]) => [Object.prototype.toString.call(value).slice(8, -1), value],
  half: (_, n) => (n % 2 === 0 ? n / 2 : Promise.reject(new RangeError('odd'))),
  wait: ({ at, signal }, ms) => sleep(ms, ms, { signal }).catch(() => at(Count, 'aborted').call('add', 1))
} })`

const MAKE_MODEL = `import numpy as np, onnx
from onnx import helper, numpy_helper
random = np.random.default_rng(1)
a, b = (random.standard_normal(shape, np.float32) / 100 for shape in [(1000, 24_000), (24_000, 50)])
tensor = lambda name, size: helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, ["batch", size])
nodes = [helper.make_node("MatMul", ["input", "a"], ["h"]), helper.make_node("Relu", ["h"], ["r"]), helper.make_node("MatMul", ["r", "b"], ["output"])]
weights = [numpy_helper.from_array(a, "a"), numpy_helper.from_array(b, "b")]
graph = helper.make_graph(nodes, "net", [tensor("input", 1000)], [tensor("output", 50)], weights)
onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), "net.onnx")
rows = random.standard_normal((2000, 1000), np.float32)
np.save("rows.npy", rows)
np.save("expected.npy", np.maximum(rows @ a, 0) @ b)`

const COMPARE = 'import numpy as np; np.testing.assert_allclose(np.load("outputs.npy"), np.load("expected.npy"), atol=1e-4)'

function fileOfGuide(name: string): string {
  const guide = readFileSync(new URL('../../../../docs/actors/python.md', import.meta.url), 'utf8')
  return guide.split(`<!-- file: ${name} -->`)[1]!.split(/^```.*$/m)[1]!
}

t.test('Python uses actors on three hosts', { skip }, async t => {
  const network = new Network(t, { python })
  const [a, b, c] = ['a', 'b', 'c'].map(name => network.addHost(name))
  const [first] = await startMesh([a, b, c])
  const env = { PYTHONPATH: fileURLToPath(new URL('../../../../python', import.meta.url)), OPENBLAS_NUM_THREADS: '1' }
  a.write({ 'actors.ts': ACTORS, 'check.py': new URL('python-actors.py', import.meta.url) })
  await a.output('mesh deploy actors.ts')
  const checked = await a.run([python, 'check.py'], { env })
  t.match(checked.text, /^Ran [1-9]\d* tests[\s\S]*^OK$/m, 'calls, maps and tasks work')

  a.write({ 'embed.ts': fileOfGuide('embed.ts'), 'embed.py': fileOfGuide('embed.py') })
  await a.output([python, '-c', MAKE_MODEL], { env })
  await a.output('mesh deploy embed.ts')
  const mapping = a.start([python, 'embed.py'], { env })
  const copies = async () => (await first!.client.actors.actors()).filter(({ address }) => address.startsWith('gradmesh-model/'))
  const sent = c.traffic().sent
  await until('a copy of the model on each host', async () => (await copies()).length === 3, 120_000)
  await until('results from the third host', () => c.traffic().sent > sent + 100_000, 120_000)
  c.powerOff()
  t.notOk(existsSync(a.path('outputs.npy')), 'the power fails during the map')
  const { code, text } = await mapping.ended
  t.equal(code, 0, 'a model of 100 MB has computed 2,000 inputs', { text })
  t.match(await a.run([python, '-c', COMPARE]), { code: 0 }, "the results are NumPy's")
})
