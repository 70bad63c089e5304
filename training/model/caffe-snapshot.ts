import { basename } from 'node:path'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import {
  type CaffeBlob,
  type CaffeModel,
  learnable,
  loadWeights,
  readSolverState,
  readWeights,
  writeSolverState,
  writeWeights
} from '../../models/index.ts'
import { modelFileName } from '../names/model-file.ts'
import { type CaffeFiles, find, MAX_WEIGHTS_BYTES, readBytes } from './caffe-files.ts'
import type { RestoredState, SnapshotFile, TrainedState } from './source.ts'

/**
 * Converts a checkpoint to a Caffe snapshot: `PREFIX_iter_N.caffemodel` and `.solverstate`. The solver's history is the optimizer state,
 * with all parameters listed once per state buffer: the momentum for SGD, or the first and then the second moments for Adam. The history
 * of running statistics and frozen parameters is zero.
 */
export function snapshot({ train }: CaffeModel, { solver, net }: CaffeFiles, { step, value, optimizer }: TrainedState): SnapshotFile[] {
  const prefix = modelFileName(basename(solver?.snapshotPrefix ?? (net.string('name') || 'net')))
  const name = `${prefix}_iter_${step}`
  const tensorOf = (name: string) => (train.graph.parameters.get(name) ?? train.graph.states.get(name))!
  const shapeOf = (name: string) => tensorOf(name).shape
  const blob = (name: string): CaffeBlob => {
    const { shape, filler } = tensorOf(name)
    // A frozen parameter is not in the arena. It must have been loaded from a file, and its filler still has those values.
    return { shape, data: value(name) ?? (filler as Extract<typeof filler, { type: 'given' }>).values }
  }
  const history = optimizer.flatMap(part =>
    learnable(train).map(name => {
      const shape = shapeOf(name)
      return { shape, data: part(name) ?? new Float32Array(shape.reduce((a, b) => a * b, 1)) }
    })
  )
  const passed = solver?.policy.policy === 'multistep' ? solver.policy.stepValues.filter(s => s <= step).length : 0
  return [
    { name: `${name}.caffemodel`, parts: writeWeights(net.string('name'), train, blob) },
    { name: `${name}.solverstate`, parts: writeSolverState({ iter: step, learnedNet: `${name}.caffemodel`, currentStep: passed, history }) }
  ]
}

/**
 * Reads a `.solverstate` and the weights file that it refers to, which is searched for like a net.
 *
 * @throws NotFoundError, InvalidParametersError, MalformedError naming the file
 */
export async function restore({ train }: CaffeModel, path: string, { signal }: { signal?: AbortSignal }): Promise<RestoredState> {
  const { iter, learnedNet, history } = readSolverState(await readBytes(path, MAX_WEIGHTS_BYTES, signal), path)
  const weights = learnedNet === '' ? undefined : await find(learnedNet, path)
  if (weights === undefined) throw new NotFoundError(`${path}: its weights file '${learnedNet}' was not found; put it in the same folder`)
  loadWeights(train, [train.graph], readWeights(await readBytes(weights, MAX_WEIGHTS_BYTES, signal), weights), weights)
  const names = learnable(train)
  if (history.length % names.length !== 0) {
    throw new InvalidParametersError(`${path}: its ${history.length} history tensors do not match a net with ${names.length} parameters`)
  }
  const tensor = (name: string) => train.graph.parameters.get(name) ?? train.graph.states.get(name)!
  const rounds = Array.from({ length: history.length / names.length }, (_, round) => {
    const part = new Map(names.map((name, i) => [name, history[round * names.length + i]!.data]))
    for (const [name, data] of part) {
      const size = tensor(name).shape.reduce((a, b) => a * b, 1)
      if (data.length !== size)
        throw new InvalidParametersError(`${path}: the history of '${name}' has ${data.length} values, but the parameter has ${size}`)
    }
    return (name: string) => part.get(name)!
  })
  const value = (name: string) => {
    const { filler } = tensor(name)
    return filler.type === 'given' ? filler.values : undefined
  }
  return { step: iter, value, optimizer: rounds }
}
