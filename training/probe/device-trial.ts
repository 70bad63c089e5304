/** Trains a zoo model for a few steps as a trainer would, for `mesh doctor --gpu`. It runs in the probe process. */
import { mkdtemp, readdir, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { openDataset } from '../../datasets/index.ts'
import { startFromSeed } from '../engines/arenas.ts'
import { onnxEngine } from '../engines/onnx.ts'
import type { Trial, TrialResult } from '../engines/probe.ts'
import { type Placement, placementOf } from '../engines/profile.ts'
import { resolveSpec } from '../spec/spec.ts'
import { TrainingRun } from '../trainer/run/run.ts'

/** The steps whose results are compared. They all train on one small batch, so that a software GPU finishes too. */
const COMPARED_STEPS = 3
const SMALL_BATCH = 4
/** A device whose small steps take less than this is timed on a larger batch, for about {@link TIMING_MS}. */
const FAST_STEP_MS = 100
const LARGE_BATCH = 64
const TIMING_MS = 500
/** Float16 starts with a loss scale that is too large, to check that the device reports overflows instead of clamping them. */
const OVERFLOWING_SCALE = 2 ** 20

export async function runTrial({ provider, ...settings }: Trial): Promise<TrialResult> {
  const optimizer = { name: 'sgd', momentum: 0.9 } as const
  const spec = resolveSpec({ trainers: 1, epochs: 1, batch: SMALL_BATCH, lr: 0.002, optimizer, schedule: { policy: 'fixed' }, ...settings })
  const { fingerprint } = await openDataset(spec.data)
  const job = { job: 'trial', spec, submitted: 0, submitter: 'doctor', voters: [], fingerprint }
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-trial-'))
  try {
    const run = await TrainingRun.open({ job, provider, threads: 1, folder })
    try {
      return { ...(await train(run)), ...(provider !== 'cpu' && { placement: await profile(run, provider, folder) }) }
    } finally {
      await run.close()
    }
  } finally {
    await rm(folder, { recursive: true, force: true })
  }
}

async function train(run: TrainingRun): Promise<TrialResult> {
  const skippedSteps = () => run.scaler?.save().skippedSteps ?? 0
  const copied = () => ({ toDevice: 0, fromDevice: 0, ...run.engine.device.copied })
  /** Takes one step, and repeats it with a smaller loss scale for as long as it overflows. */
  const step = async (size: number) => {
    for (;;) {
      const batch = await run.dataset.train.load(Uint32Array.from({ length: size }, (_, id) => id))
      const [skipped, before, start] = [skippedSteps(), copied(), performance.now()]
      const { lossSum, denominator } = await run.compute({ ...batch, epoch: 0 })
      run.apply(1)
      await run.device.idle()
      const stepMs = performance.now() - start
      run.divergence.throwIfDiverged()
      const bytes = { bytesToDevice: copied().toDevice - before.toDevice, bytesFromDevice: copied().fromDevice - before.fromDevice }
      if (skippedSteps() === skipped) return { loss: lossSum / denominator, batch: size, stepMs, ...bytes }
    }
  }
  const weights = async () => {
    await run.device.toHost()
    return run.arenas.parameters.slice(0, run.engine.layout.total)
  }

  run.device.localGradients = true
  run.fromSeed()
  run.scaler?.restore({ scale: OVERFLOWING_SCALE, goodSteps: 0, skippedSteps: 0 })
  const initial = await weights()
  const steps = [await step(SMALL_BATCH)]
  const update = (await weights()).map((value, i) => value - initial[i]!)
  while (steps.length < COMPARED_STEPS) steps.push(await step(SMALL_BATCH))

  let timed = steps.slice(-1)
  if (timed[0]!.stepMs < FAST_STEP_MS) {
    // The first step with a new shape allocates memory and selects kernels.
    await step(LARGE_BATCH)
    timed = []
    for (const end = performance.now() + TIMING_MS; performance.now() < end;) timed.push(await step(LARGE_BATCH))
  }
  const { loss: _, ...median } = timed.sort((a, b) => a.stepMs - b.stepMs)[timed.length >> 1]!
  const scaling = run.scaler && { lossScale: run.scaler.save().scale, skippedSteps: skippedSteps() }
  return { losses: steps.map(({ loss }) => loss), update, ...median, ...scaling }
}

/** Runs one more pass on an engine of its own, because profiling would have distorted the timing. */
async function profile({ job: { spec }, dataset }: TrainingRun, provider: string, folder: string): Promise<Placement> {
  const engine = await onnxEngine.open({
    spec,
    data: dataset,
    folder,
    mode: 'train',
    provider,
    threads: 1,
    profile: join(folder, 'profile')
  })
  try {
    await startFromSeed(engine, spec.seed)
    await engine.forwardBackward({ ...(await dataset.train.load(Uint32Array.from({ length: SMALL_BATCH }, (_, id) => id))), epoch: 0 })
  } finally {
    await engine.close()
  }
  const files = (await readdir(folder)).filter(name => name.startsWith('profile'))
  const profiles = await Promise.all(files.map(async name => JSON.parse(await readFile(join(folder, name), 'utf8'))))
  return placementOf(profiles.flat())
}
