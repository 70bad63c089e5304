/** The entry point of a script job's worker. */

import { type Handlers, type ProcessContext, serve } from '../../../actors/index.ts'
import { AdmissionError } from '../../../common/index.ts'
import type { ScriptCalls, ScriptInit } from './calls.ts'
import { Worker } from './worker.ts'

serve((context: ProcessContext<ScriptInit>) => {
  /** Workers on other nodes can call this one, but only its own node may control it. */
  const own = ({ state, from }: { state: Worker; from: string }): Worker => {
    if (from !== context.self) throw new AdmissionError('a worker accepts this call from its own node only')
    return state
  }
  return {
    create: () => new Worker(context),
    reentrant: true,
    calls: {
      group: (call, record) => own(call).group(record),
      // The script need not pause for a vote, because the leaders of two generations cannot both control a rank.
      freeze: () => {},
      frozen: ({ state }) => state.frozen(),
      checkpoint: (call, request) => own(call).checkpoint(request?.unlessBlocked),
      leave: call => own(call).leave(),
      status: ({ state }) => state.status(),
      prepare: ({ state, from }, request) => state.prepare(from, request),
      probe: ({ state, from }, request) => state.attempt(from, request).probe(request.hosts, request.port),
      restore: ({ state, from }, request) => state.attempt(from, request).restore(request.snapshot),
      start: ({ state, from }, request) => state.attempt(from, request).start(request),
      poll: ({ state, from }, request) => state.attempt(from, request).poll(request),
      read: ({ state, from }, request) => state.attempt(from, request).read(request.path, request.offset, request.length),
      merge: ({ state, from }, request) => state.attempt(from, request).merge(request.snapshot, request.listing),
      updateFiles: ({ state, from }, request) => state.attempt(from, request).updateFiles(request),
      saveFiles: ({ state, from }, request) => state.attempt(from, request).saveFiles(request),
      release: ({ state, from }, request) => state.attempt(from, request).files.release(request.barriers),
      stop: ({ state, from }, request) => state.attempt(from, request).stop(),
      suspend: ({ state }, request) => state.suspend(request)
    } satisfies Handlers<Worker, ScriptCalls>
  }
})
