// A stream without a usable `state_dict()` is read from the start of its epoch. A joining trainer does that before the group waits for it.
import { NotFoundError } from '../../../../common/index.ts'
import type { CoordinatorStatus } from '../../../../jobs/actors.ts'
import type { SavedRun } from '../../../checkpoint/saved-run.ts'
import { scriptLoopOf } from '../../../engines/pytorch/own-data.ts'
import type { NodeClient } from '../../network/node-client.ts'
import type { TrainingRun } from '../../run/run.ts'
import { InitialState } from '../../session/initial-state.ts'

/** The trainer is near enough to the group once a round of reading takes less than this. */
const NEAR_MS = 1000
/** It gives up unless each round takes at most this fraction of the previous one. */
const MIN_GAIN = 0.95
/** The script has to restart if the epoch ends meanwhile, so it does not read ahead in an epoch that is shorter than this. */
const MIN_EPOCH_SECONDS = 30

/** Whether a script has to read all earlier samples of an epoch, and can do so without the other parts of a split model. */
export function seeksSlowly({ dataset, part }: TrainingRun): boolean {
  return scriptLoopOf(dataset)?.seeksSlowly === true && part === undefined
}

/**
 * Runs the script up to its loader, and reads on until it has nearly caught up with the running job, or no longer gains on it.
 *
 * @param resumed - the checkpoint that the job has started from
 */
export async function readAhead(run: TrainingRun, node: NodeClient, resumed: SavedRun | undefined): Promise<void> {
  if (!seeksSlowly(run)) return
  let status = await node.jobStatus()
  if (!isUnderWay(status) || run.dataset.train.count < MIN_EPOCH_SECONDS * (status.samplesPerSecond ?? 0)) return
  if (!(await loadStateOfEpoch(run, node, resumed, status.progress.epoch))) return
  const message = `${node.peer} reads the first ${status.progress.position} samples of the stream before it joins`
  await node.notify({ type: 'events', events: [{ type: 'log', level: 'info', message, node: node.peer }] })
  for (let before = Number.POSITIVE_INFINITY; status !== undefined; status = await node.jobStatus()) {
    const began = performance.now()
    const { epoch, position } = status.progress
    await run.engine.script!.seek!({ ahead: [epoch, position] })
    const ms = performance.now() - began
    if (ms < NEAR_MS || ms > MIN_GAIN * before) return
    before = ms
  }
}

function isUnderWay(status: CoordinatorStatus | undefined): status is CoordinatorStatus {
  return status !== undefined && status.members.length > 0 && status.progress.position > 0
}

/** The code at the start of an epoch must see a state of that epoch. Returns false if the job has saved none. */
async function loadStateOfEpoch(run: TrainingRun, node: NodeClient, resumed: SavedRun | undefined, epoch: number): Promise<boolean> {
  const state = new InitialState(run, node, resumed)
  if ((resumed?.progress.epoch ?? 0) !== epoch) {
    const [newest] = await node.checkpoints()
    if (newest === undefined) return false
    await state.use(newest).catch(error => {
      // A later checkpoint has replaced it, or its only holder has died.
      if (!(error instanceof NotFoundError)) throw error
    })
    if (state.saved?.progress.epoch !== epoch || state.saved.stage?.number !== run.job.script?.stage?.number) return false
  }
  const { progress } = run
  await state.load()
  // This state must not count in a vote.
  run.initialised = false
  run.progress = progress
  return true
}
