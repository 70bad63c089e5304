// The parts of stand-in.test.ts that run in a process with a device.
import '../../training/platform/onnx-runtime.ts'
import { Device, type Formula } from '../../training/engines/device/device.ts'
import { type Counts, ownCounts, subtract } from './stand-in.ts'

const sum: Formula = (apply, { a, b }) => ({ result: apply('Add', [a, b]) })

/** Uploads a vector, adds it to itself and downloads it. Returns the counts of the second round, when the sessions exist. */
export function addOnDevice(floats: number): { counts: Counts; unchanged: boolean } {
  const device = new Device({ provider: 'cuda', threads: 1 })
  const values = Float32Array.from({ length: floats }, (_, i) => i)
  const downloaded = new Float32Array(floats)
  const round = (): Counts => {
    const a = device.upload(values)
    device.compute(sum, { a, b: a })
    device.download(a, downloaded)
    return ownCounts()
  }
  const first = round()
  return { counts: subtract(round(), first), unchanged: downloaded.every((value, i) => value === i) }
}

/** Returns the error of an allocation, or undefined if it succeeds. */
export function allocate(bytes: number): string | undefined {
  try {
    new Device({ provider: 'cuda', threads: 1 }).allocate([bytes / 4])
    return undefined
  } catch (error) {
    return (error as Error).message
  }
}
