import { createHash } from 'node:crypto'
import { createRng } from '../../common/index.ts'
import { checkBuffers, checkId } from '../splits.ts'
import type { BasicDataset, BasicSplit, OpenOptions } from '../types.ts'
import type { BuiltInParameters } from '../uri.ts'

/** Increase this whenever the samples change. */
const VERSION = 1
const DIMENSIONS = 512
const CLASSES = 4
const CLUSTERS = 32
const DEVIATION = 0.5

/**
 * Opens the synthetic dataset `gaussian-mixture`. Each class consists of eight Gaussian clusters whose centres lie on the unit sphere.
 *
 * @see Liu et al. 2024, arXiv 2401.09135, whose toy example has this distribution
 */
export async function openGaussianMixture(given: BuiltInParameters, { seed: defaultSeed = 0 }: OpenOptions): Promise<BasicDataset> {
  const { train = 128_000, test = 4000, seed = defaultSeed } = given
  const uri = `gaussian-mixture?train=${train}&test=${test}&seed=${seed}`
  const random = createRng(`gaussian-mixture/${seed}`)
  const centres = Array.from({ length: CLUSTERS }, () => {
    const direction = Array.from({ length: DIMENSIONS }, () => random.normal())
    const length = Math.hypot(...direction)
    return direction.map(x => x / length)
  })
  const splitOf = (name: string, count: number): BasicSplit => ({
    count,
    read(ids, into, labels) {
      checkBuffers(ids, into, labels, DIMENSIONS)
      for (let i = 0; i < ids.length; i++) {
        const id = checkId(ids[i], count)
        const centre = centres[id % CLUSTERS]
        const noise = random.fork(`${name}/${id}`)
        for (let d = 0; d < DIMENSIONS; d++) into[i * DIMENSIONS + d] = centre[d] + DEVIATION * noise.normal()
        labels[i] = id % CLASSES
      }
    }
  })
  const layout = { shape: [DIMENSIONS], classes: CLASSES }
  const digest = createHash('sha256').update(`${uri} version ${VERSION}`).digest('hex')
  return {
    uri,
    ...layout,
    train: splitOf('train', train),
    test: splitOf('test', test),
    fingerprint: { count: train, testCount: test, ...layout, digest }
  }
}
