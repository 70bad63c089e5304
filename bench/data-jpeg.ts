import { execFile } from 'node:child_process'
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import sharp from 'sharp'
import { createRng } from '../common/index.ts'
import { openDataset, sampleOrder } from '../datasets/index.ts'

const [IMAGES, BATCH, EPOCHS] = [192, 64, 4]
/** The most common size of ImageNet's photographs. With the detail and the quality below, a file has about 110 KB, which is their average. */
const [HEIGHT, WIDTH] = [375, 500]

/** Images per second of CPU time. */
export interface JpegRates {
  gradmesh: number
  /** It is undefined if no Python was given. */
  pytorch?: number
}

/**
 * Measures reading JPEG files, decoding them, and applying a random resized crop to 224, a random flip and normalization. Both libraries
 * read the same files, in one process each, after an epoch of warm-up.
 *
 * @param python - a Python with torchvision
 */
export async function measureJpeg(python?: string): Promise<JpegRates> {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-bench-jpeg-'))
  try {
    await writeImages(join(folder, 'train'))
    const gradmesh = await measureGradmesh(folder)
    if (python === undefined) return { gradmesh }
    const script = fileURLToPath(new URL('data-jpeg.py', import.meta.url))
    const { stdout } = await promisify(execFile)(python, [script, join(folder, 'train'), String(BATCH), String(EPOCHS)])
    return { gradmesh, pytorch: Number(stdout) }
  } finally {
    await rm(folder, { recursive: true })
  }
}

async function measureGradmesh(folder: string): Promise<number> {
  const dataset = await openDataset(`${folder}?augment=imagenet&test-data=${folder}/train`)
  const runEpoch = async (epoch: number): Promise<void> => {
    const order = sampleOrder(dataset.train.count, 1, epoch)
    for (let at = 0; at < order.length; at += BATCH)
      await dataset.train.load(order.subarray(at, at + BATCH), { training: { seed: 1, epoch } })
  }
  try {
    await runEpoch(0)
    const started = process.cpuUsage()
    for (let epoch = 1; epoch <= EPOCHS; epoch++) await runEpoch(epoch)
    const { user, system } = process.cpuUsage(started)
    return (EPOCHS * dataset.train.count) / ((user + system) / 1e6)
  } finally {
    await dataset.close()
  }
}

/** Writes overlapping parts of one large image of waves and noise. */
async function writeImages(folder: string): Promise<void> {
  const rng = createRng(1)
  const raw = { height: HEIGHT + IMAGES, width: WIDTH, channels: 3 as const }
  const pixels = new Uint8Array(raw.height * WIDTH * 3)
  for (let i = 0; i < pixels.length / 3; i++) {
    const noise = rng.int(48)
    for (let c = 0; c < 3; c++) pixels[3 * i + c] = 100 + 90 * Math.sin((i % WIDTH) / (20 + 9 * c) + i / WIDTH / 31) + noise
  }
  for (const name of ['even', 'odd']) await mkdir(join(folder, name), { recursive: true })
  for (let i = 0; i < IMAGES; i++) {
    const part = sharp(pixels, { raw }).extract({ top: i, left: 0, height: HEIGHT, width: WIDTH })
    await part.jpeg({ quality: 92, chromaSubsampling: '4:4:4' }).toFile(join(folder, i % 2 === 0 ? 'even' : 'odd', `${i}.jpg`))
  }
}
