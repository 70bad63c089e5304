import { type Handlers, type ProcessContext, serve } from '../../actors/index.ts'
import { processLogger } from '../../jobs/worker-process/index.ts'
import { bindToPlace } from '../../mesh/index.ts'
import type { TrainerCalls, TrainerInit } from '../job/trainer-actor.ts'
import { Trainer } from './trainer.ts'

/** The entry point of a trainer process. */
serve((context: ProcessContext<TrainerInit>) => ({
  async create() {
    if (context.argument.numa) await bindToPlace(context.argument.numa, processLogger())
    return await Trainer.open(context)
  },
  // A freeze must get through while another call hashes or writes a large state.
  reentrant: true,
  calls: {
    group: ({ state }, record) => state.group(record),
    freeze: ({ state }, generation) => state.freeze(generation),
    frozen: ({ state }) => state.frozen(),
    checkpoint: ({ state }, request) => state.checkpoint(request ?? {}),
    checkpointSoon: ({ state }) => state.checkpointSoon(),
    saveFiles: ({ state }) => state.saveFiles(),
    stateProgress: ({ state }) => state.stateProgress(),
    leave: ({ state }) => state.leave(),
    status: ({ state }) => state.status()
  } satisfies Handlers<Trainer, TrainerCalls>
}))
