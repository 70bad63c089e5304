/**
 * Measures one update of Muon and of DeMo on a model's parameters, next to PyTorch on the same machine.
 *
 *   npm run bench -- methods [--models lenet,gpt-nano] [--threads 1] [--steps 7] [--no-pytorch]
 *
 * Muon is compared with `torch.optim.Muon`, both as it is, in bfloat16, and changed to float32. DeMo is one rank's whole step without the
 * gradients and the network, and is compared with the same arithmetic in PyTorch. Times are medians, and the ratio is PyTorch's time divided
 * by gradmesh's. GRADMESH_PYTHON selects the interpreter, and GRADMESH_NATIVE=off measures gradmesh without its addon.
 */
import { execFileSync } from 'node:child_process'
import { cpus } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { createRng } from '../common/index.ts'
import { buildModel, modelInput, type ParameterLayout, parameterLayout } from '../models/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { demo } from '../training/methods/demo.ts'
import { createOptimizer } from '../training/optimizers/index.ts'
import { type Group, isArithmetic, matricesOf, runArithmetic } from '../training/strategies/index.ts'
import { setMatmulThreads } from '../training/toolkit/matmul.ts'

const { values } = parseArgs({
  allowNegative: true,
  options: {
    models: { type: 'string', default: 'lenet,gpt-nano' },
    threads: { type: 'string', default: '1' },
    steps: { type: 'string', default: '7' },
    pytorch: { type: 'boolean', default: true }
  }
})

const found = values.pytorch ? findPython('torch') : undefined
if (found?.skip) console.error(`${found.skip}; only gradmesh is measured`)
const python = found?.skip === false ? found.path : undefined

const rng = createRng(1)
const random = (length: number) => Float32Array.from({ length }, () => rng.normal())
const median = (times: number[]) => times.toSorted((a, b) => a - b)[Math.floor(times.length / 2)]

function muonUpdate(layout: ParameterLayout): () => void {
  const optimizer = createOptimizer({ name: 'muon' }, layout)
  const arenas = { parameters: random(layout.total), gradients: random(layout.total), state: new Float32Array(optimizer.stateFloats) }
  return () => optimizer.apply({ ...arenas, rate: 1e-3, scale: 1 })
}

function demoUpdate({ total: size, parameters: tensors }: ParameterLayout): () => void {
  const members = [{ trainer: 'only', node: 'only' }]
  const sizes = { size, tail: 4, optimizer: 0, matrices: matricesOf(tensors), tensors }
  const group: Group = { job: 'bench', generation: 1, self: 'only', members, rank: 0, ...sizes }
  const state = demo.create({})
  const own = demo.arenas(state, group)
  const zeros = (length: number) => new Float32Array(length)
  const arenas = {
    ...{ parameters: random(size), gradients: zeros(size + group.tail), optimizer: zeros(0) },
    ...{ outgoing: zeros(own.outgoing), landing: zeros(own.landing), state: zeros(own.state) }
  }
  const gradients = random(arenas.gradients.length)
  const env = { now: 0, random: rng }
  let step = 0
  demo.step(state, { type: 'group', group, step }, env)
  return () => {
    // The strategy overwrites the gradients.
    arenas.gradients.set(gradients)
    const effects = demo.step(state, { type: 'gradients', generation: 1, step: ++step, samples: 1, rate: 1e-3 }, env)
    for (const effect of effects) if (isArithmetic(effect)) runArithmetic(effect, arenas)
  }
}

function measure(update: () => void): number {
  return median(
    Array.from({ length: Number(values.steps) }, () => {
      const started = performance.now()
      update()
      return performance.now() - started
    })
  )
}

function measurePytorch(method: string, { parameters }: ParameterLayout, threads: string): number | undefined {
  if (python === undefined) return undefined
  const shapes = parameters.map(({ size, shape }) => (shape.length < 2 ? [size] : [shape[0], size / shape[0]]))
  const args = [join(import.meta.dirname, 'methods.py'), method, JSON.stringify(shapes), threads, values.steps]
  const env = { ...process.env, OMP_NUM_THREADS: threads, OPENBLAS_NUM_THREADS: threads }
  return median(JSON.parse(execFileSync(python, args, { env, encoding: 'utf8' })))
}

console.log(`${cpus()[0]?.model}, ${cpus().length} cores; the median of ${values.steps} updates`)
console.log(`| Model | Threads | Method | gradmesh, ms | PyTorch, ms | Ratio |\n|${' --- |'.repeat(6)}`)
for (const model of values.models.split(',')) {
  const layout = parameterLayout(buildModel(model, modelInput(model)))
  for (const threads of values.threads.split(',')) {
    setMatmulThreads(Number(threads))
    const muonMs = measure(muonUpdate(layout))
    for (const [method, ms] of Object.entries({ muon: muonMs, 'muon-float32': muonMs, demo: measure(demoUpdate(layout)) })) {
      const theirs = measurePytorch(method, layout, threads)
      const cells = [model, threads, method, ms.toFixed(1), theirs?.toFixed(1), theirs && (theirs / ms).toFixed(2)]
      console.log(`| ${cells.map(cell => cell ?? '-').join(' | ')} |`)
    }
  }
}
