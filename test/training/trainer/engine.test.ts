// Tests that the engine's thread works directly on the arenas, if there are any, with the same results as with copies.
import t, { type Test } from 'tap'
import { buildModel, initialise, trainingGraph } from '../../../models/index.ts'
import { arenasAvailable, createArena, nativeReport } from '../../../native/index.ts'
import { stateHash, TAIL } from '../../../training/engines/arenas.ts'
import type { GraphRunner } from '../../../training/engines/onnx-runner.ts'
import { startThread } from '../../../training/engines/onnx-thread.ts'

const skip = arenasAvailable ? false : `no arenas here: ${nativeReport().problem}`
const model = buildModel('lenet', { shape: [1, 28, 28], classes: 4 })
const graph = trainingGraph(model)
const { total } = graph.layout
const batch = (count = 10) => ({
  count,
  feeds: {
    data: { data: Float32Array.from({ length: 784 * count }, (_, i) => Math.sin(i)), shape: [count, 1, 28, 28] },
    labels: { data: Int32Array.from({ length: count }, (_, i) => i % 4), shape: [count] }
  }
})

interface Memory {
  parameters: Float32Array
  gradients: Float32Array
}

const copied = (): Memory => ({
  parameters: new Float32Array(new SharedArrayBuffer(total * 4)),
  gradients: new Float32Array(new SharedArrayBuffer((total + TAIL) * 4))
})
const mapped = (): Memory => ({
  parameters: createArena(total * 4).floats(0, total),
  gradients: createArena((total + TAIL) * 4).floats(0, total + TAIL)
})

async function start(t: Test, memory: Memory, snapshot: boolean, training = graph): Promise<GraphRunner> {
  initialise(graph.layout, 5, memory.parameters)
  const engine = await startThread({ graph: training, provider: 'cpu', threads: 1, ...memory, volatile: snapshot })
  t.teardown(() => engine.close())
  return engine
}

t.test('gradients written to arenas are bit-identical to copied ones', { skip }, async t => {
  const reference = copied()
  const expected = await (await start(t, reference, false)).forwardBackward(batch())
  for (const snapshot of [false, true]) {
    const memory = mapped()
    const engine = await start(t, memory, snapshot)
    const outcome = await engine.forwardBackward(batch())
    t.equal(outcome.lossSum, expected.lossSum)
    t.equal(await stateHash(memory.gradients), await stateHash(reference.gradients), `snapshot ${snapshot}`)
    t.same(
      [...memory.gradients.slice(total)],
      [outcome.lossSum, outcome.denominator, outcome.correct, batch().count],
      'and the tail behind them'
    )
  }
})

t.test('bucketed gradients are the same, and a bucket does not change once it is ready', async t => {
  const reference = copied()
  const whole = await start(t, reference, false)
  const staged = trainingGraph(model, { stages: 3 })
  for (const memory of [copied(), ...(arenasAvailable ? [mapped()] : [])]) {
    const engine = await start(t, memory, false, staged)
    // The second batch of a size reuses the memory, and the third needs less of it.
    for (const count of [10, 10, 4, 10]) {
      const given = () => batch(count)
      const expected = await whole.forwardBackward(given())
      const ready: { from: number; hash: Promise<string> }[] = []
      memory.gradients.fill(Number.NaN)
      const outcome = await engine.forwardBackward(given(), {
        onReady: from => ready.push({ from, hash: stateHash(memory.gradients.subarray(from)) })
      })
      t.equal(outcome.lossSum, expected.lossSum)
      t.equal(await stateHash(memory.gradients), await stateHash(reference.gradients))
      const told = async (ready: { from: number; hash: Promise<string> }[]) =>
        await Promise.all(ready.map(async ({ from, hash }) => ({ from, hash: await hash })))
      const right = staged.stages!.slice(0, -1).map(({ from }) => ({ from, hash: stateHash(reference.gradients.subarray(from)) }))
      t.same(await told(ready), await told(right))
    }
  }
})

t.test('the next computation sees writes to the arena, but an evaluation sees only its arguments', { skip }, async t => {
  const memory = mapped()
  const engine = await start(t, memory, false)
  const first = await engine.forwardBackward(batch())
  const others = new Float32Array(new SharedArrayBuffer(total * 4))
  initialise(graph.layout, 6, others)
  const before = await stateHash(memory.parameters)
  const scored = await engine.forward(batch(), others)
  t.not(scored.lossSum, first.lossSum)
  t.equal(await stateHash(memory.parameters), before, 'the parameters that are trained stay as they are')
  t.equal((await engine.forwardBackward(batch())).lossSum, first.lossSum)
  memory.parameters.set(others)
  const { lossSum } = await engine.forwardBackward(batch())
  t.ok(Math.abs(lossSum - scored.lossSum) < 1e-5 * scored.lossSum, 'the graph that trains adds in another order')
})

t.test('memory that is not shared between threads is refused', async t => {
  const memory = { parameters: new Float32Array(total), gradients: new Float32Array(total + TAIL) }
  await t.rejects(startThread({ graph, provider: 'cpu', threads: 1, ...memory }), { name: 'InvalidParametersError' })
})
