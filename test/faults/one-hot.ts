// A model that records how often each sample was applied, independently of any count that the trainers keep.
//
// Sample i is the i-th unit vector and the model is linear, so the gradient of sample i touches weight i only. The loss is the absolute
// error against a target that is never reached, so that gradient is always -1. With a suitable learning rate each application adds 1.
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { RunFolder } from '../../library/run-folder.ts'
import type { JobEvent, NodeService } from '../../node/service-types.ts'
import { type JobSpec, readSafetensors } from '../../training/index.ts'
import { npy } from '../datasets/fixtures.ts'
import { spec, until } from '../processes/cluster.ts'

const TARGET = 100_000

/** Writes the model and `samples` samples into `folder`, and returns a job that trains on them until it is stopped. */
export async function oneHotJob(folder: string, samples: number): Promise<JobSpec> {
  await mkdir(folder, { recursive: true })
  // An embedding of size 1 is the product of a one-hot vector and the weights. It needs only the index, and not a row of zeros.
  const ids = Int32Array.from({ length: samples }, (_, i) => i)
  const layer = { type: 'embedding', name: 'counts', vocabulary: samples, size: 1, weight: { filler: { type: 'constant', value: 0 } } }
  const files = {
    'x_train.npy': npy([samples, 1], ids),
    'y_train.npy': npy([samples, 1], new Float32Array(samples).fill(TARGET)),
    'x_test.npy': npy([1, 1], Int32Array.of(0)),
    'y_test.npy': npy([1, 1], Float32Array.of(TARGET)),
    'model.json': JSON.stringify({ layers: [layer, { type: 'flatten' }] })
  }
  for (const [name, content] of Object.entries(files)) await writeFile(join(folder, name), content)
  const { batch: _, ...rest } = spec({ model: join(folder, 'model.json'), data: `npy:${folder}`, loss: 'l1', epochs: 1000, logEvery: 20 })
  return { ...rest, optimizer: { name: 'sgd', momentum: 0 } }
}

export interface Applied {
  /** The folder of the checkpoint, to resume from. */
  checkpoint: string
  /** The number of finished epochs, according to the checkpoint. */
  epochs: number
  /** Weight i, which is how often sample i was applied. */
  weights: Float32Array
}

/** Fetches the files of a job that has ended into `path`, and reads its last checkpoint. */
export async function readApplied(service: NodeService, job: string, path: string): Promise<Applied> {
  return await readCheckpoint(await fetchCheckpoint(service, job, path))
}

/** Fetches the files of a job that has ended into `path`, and returns the folder of its last checkpoint. */
export async function fetchCheckpoint(service: NodeService, job: string, path: string): Promise<string> {
  const folder = RunFolder.create(path)
  const { state, checkpoint: last } = await service.job(job)
  // The event for a job's end may arrive before the events for its last files.
  const awaited = state === 'done' ? 'model.onnx' : `checkpoints/${last}/manifest.json`
  await until(awaited, async () => (await service.files(job)).some(file => file.name === awaited))
  const files = await folder.sync(service, job).finally(() => folder.close())
  const manifests = files.map(file => file.name).filter(name => /^checkpoints.*manifest.json$/.test(name))
  return join(path, manifests.sort().at(-1)!, '..')
}

/** Reads the checkpoint in a folder. `position` is the number of samples that it counts in its unfinished epoch. */
export async function readCheckpoint(checkpoint: string): Promise<Applied & { position: number }> {
  const { epoch, position } = JSON.parse(await readFile(join(checkpoint, 'manifest.json'), 'utf8'))
  const { tensors } = await readSafetensors(join(checkpoint, 'state.safetensors'))
  return { checkpoint, epochs: epoch, position, weights: [...tensors].find(([name]) => name.startsWith('counts'))![1].data }
}

/** Returns how often a trainer has reported a step that it had reported before. */
export function repeatedSteps(events: JobEvent[]): number {
  const steps = events.flatMap(e => (e.type === 'metrics' ? `${e.trainer} ${e.step}` : []))
  return steps.length - new Set(steps).size
}

/** Returns how many samples were applied how often, such as `{ 3: 1190, 4: 10 }`. Weights that are not whole keep two decimals. */
export function histogram(weights: Float32Array): Record<number, number> {
  const counts: Record<number, number> = {}
  for (const weight of weights) {
    const times = Math.round(weight * 100) / 100
    counts[times] = (counts[times] ?? 0) + 1
  }
  return counts
}
