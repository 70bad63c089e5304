// Compares the gradients of a training graph with those that PyTorch has recorded.

import { initialise, type TrainingGraph } from '../../../models/index.ts'
import { operatorLibrary } from '../../../native/index.ts'
import { openSession } from '../../../training/engines/session.ts'
import { Tensor } from '../../../training/platform/onnx-runtime.ts'

/** The options for a graph like that of a trainer on this machine's CPU. */
export const FUSED = { cpu: { threads: 1, nativeOperators: operatorLibrary() !== undefined } }

export interface Batch {
  shape: number[]
  data: number[]
  labels: number[]
}

/** A batch with its summed loss, and the module's parameters that require a gradient. */
export interface Recorded extends Batch {
  loss: number
  parameters: Record<string, { value: number[]; gradient: number[] }>
}

/** Computes the summed loss and its gradients for one batch, at the model's initial parameters. */
export async function step(training: TrainingGraph, given: Batch) {
  const { inputs, outputs, layout, state } = training
  const [batch] = given.shape
  const { data, labels } = inputs
  const feeds: Record<string, Tensor> = {
    [data.name]:
      data.type === 'int64'
        ? new Tensor('int64', BigInt64Array.from(given.data, BigInt), given.shape)
        : new Tensor('float32', Float32Array.from(given.data), given.shape),
    [labels.name]:
      labels.type === 'int64'
        ? new Tensor('int64', BigInt64Array.from(given.labels, BigInt), [batch, ...labels.shape])
        : new Tensor('int32', Int32Array.from(given.labels), [batch, ...labels.shape])
  }
  for (const part of [layout, state]) {
    const arena = new Float32Array(part.total)
    initialise(part, 0, arena)
    for (const p of part.parameters) feeds[p.name] = new Tensor('float32', arena.subarray(p.offset, p.offset + p.size), p.shape)
  }
  const session = await openSession(training.train, { provider: 'cpu', threads: 1 })
  const results = await session.run(feeds, Object.fromEntries(session.outputNames.map(name => [name, null])))
  await session.release()
  const values = (name: string) => results[name].data as Float32Array
  return {
    loss: values(outputs.lossSum)[0],
    gradients: new Map(layout.parameters.map((p, i) => [p.name, values(outputs.gradients[i])])),
    statistics: new Map(state.parameters.map((p, i) => [p.name, values(outputs.states[i])]))
  }
}

/**
 * Pairs each trained tensor with a parameter of the module, and compares their gradients. A tensor that has lost its name, or was folded
 * from a part of a parameter, is paired element by element through its values.
 */
export async function differences(training: TrainingGraph, recorded: Recorded) {
  const { loss, gradients } = await step(training, recorded)
  const wrong = Math.abs(loss - recorded.loss) <= 1e-5 * recorded.loss ? [] : [`the loss is ${loss}, not ${recorded.loss}`]
  const all = Object.entries(recorded.parameters)
  const absent = new Set(all.map(([name]) => name))
  const largest = Math.max(...all.map(([, { gradient }]) => Math.max(...gradient.map(Math.abs))))
  let compared = 0
  for (const { name, filler } of training.layout.parameters) {
    const values = filler.type === 'given' ? [...filler.values] : []
    const near = (a: number, b: number) => Math.abs(a - b) <= 1e-5 * Math.abs(b)
    // A folded batch normalization with its initial statistics changes a weight by a few millionths.
    const isSame = (other: number[]) => other.length === values.length && values.every((x, i) => near(x, other[i]))
    const found =
      all.find(([other]) => other === name.replace(/\.folded$/, '')) ??
      all.find(([, { value }]) => new Set(value).size > 1 && (isSame(value) || values.every(x => value.includes(x))))
    if (found === undefined) {
      if (!/^onnx::Conv/.test(name)) wrong.push(`'${name}' is trained, but is no parameter that requires a gradient`)
      continue
    }
    const [own, { value, gradient }] = found
    const expected = isSame(value) ? gradient : values.map(x => gradient[value.indexOf(x)])
    const worst = Math.max(...expected.map((x, i) => Math.abs(gradients.get(name)![i] - x)))
    if (!(worst <= 1e-3 * Math.max(...expected.map(Math.abs)) + 1e-6 * largest)) wrong.push(`the gradient of '${name}' is off by ${worst}`)
    absent.delete(own)
    compared++
  }
  return { wrong, compared, absent: [...absent] }
}
