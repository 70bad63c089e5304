// A complete engine: softmax regression in plain TypeScript. See docs/internals/engines.md. To train with it, run
//   mesh train --engine-module examples/softmax-engine.ts --engine softmax --model linear --data digits
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { type Batch, type EngineArenas, type EngineDefinition, InvalidParametersError, type Outcome } from '../index.ts'

const softmax: EngineDefinition = {
  name: 'softmax',
  open({ data }) {
    const [input] = data.inputs
    if (data.targets || data.positions !== undefined || input.shape.includes(-1)) {
      throw new InvalidParametersError('the softmax engine needs samples of a fixed size with one class each; choose other data')
    }
    const { classes } = data
    const features = input.shape.reduce((a, b) => a * b, 1)
    const bias = classes * features
    const total = bias + classes
    let arenas: EngineArenas

    /** Computes the loss of a batch, and adds its gradients to `gradients` if that is given. */
    function run(batch: Batch, parameters: Float32Array, gradients?: Float32Array): Outcome {
      const start = performance.now()
      const sums = { lossSum: 0, denominator: 0, correct: 0 }
      for (const [i, label] of batch.labels.data.entries()) {
        if (label < 0) continue
        const x = batch.inputs[input.name].data.subarray(i * features, (i + 1) * features)
        const scores = Array.from({ length: classes }, (_, c) => {
          let score = parameters[bias + c]
          for (let k = 0; k < features; k++) score += parameters[c * features + k] * x[k]
          return score
        })
        const top = Math.max(...scores)
        const logSum = top + Math.log(scores.reduce((sum, score) => sum + Math.exp(score - top), 0))
        sums.lossSum += logSum - scores[label]
        sums.denominator++
        if (scores.indexOf(top) === label) sums.correct++
        for (let c = 0; gradients !== undefined && c < classes; c++) {
          const slope = Math.exp(scores[c] - logSum) - (c === label ? 1 : 0)
          for (let k = 0; k < features; k++) gradients[c * features + k] += slope * x[k]
          gradients[bias + c] += slope
        }
      }
      return { ...sums, computeMs: performance.now() - start }
    }

    return {
      layout: {
        total,
        parameters: [
          { name: 'weight', shape: [classes, features], offset: 0, size: bias, lrMult: 1, decayMult: 1 },
          { name: 'bias', shape: [classes], offset: bias, size: classes, lrMult: 1, decayMult: 0 }
        ]
      },
      statistics: { total: 0, parameters: [] },
      classifies: true,
      // The loss is convex, so zeros are as good as random values.
      initialize: (_part, _seed, into) => into.fill(0),
      start(given) {
        arenas = given
      },
      async forwardBackward(batch) {
        const outcome = run(batch, arenas.parameters, arenas.gradients.fill(0))
        arenas.gradients.set([outcome.lossSum, outcome.denominator, outcome.correct, batch.count], total)
        return outcome
      },
      forward: async (batch, parameters) => run(batch, parameters),
      async export(folder, parameters, metadata) {
        const model = { ...metadata, weight: [...parameters.subarray(0, bias)], bias: [...parameters.subarray(bias)] }
        await writeFile(join(folder, 'model.json'), JSON.stringify(model))
        return ['model.json']
      },
      close() {}
    }
  }
}

export default softmax
