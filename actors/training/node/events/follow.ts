import { decode, encode } from 'cborg'
import { z } from 'zod'
import { MalformedError } from '../../../../common/index.ts'
import type { Mesh } from '../../../../mesh/index.ts'
import { type CallOptions, isFinal, type JobEvent } from '../../service-types.ts'
import type { NodeAgent } from '../agent.ts'
import type { LocalJob } from '../local-job.ts'
import { EventFilter, type ReceivedEvent } from './event-filter.ts'
import type { JournalEntry } from './journal.ts'
import { parseToldEvent } from './received-event.ts'

export const FOLLOW_PROTOCOL = '/gradmesh/follow/1.0.0'
const requestSchema = z.object({ job: z.string().max(256), live: z.boolean() })
/** Entries that wait for a slow reader, over all nodes. */
const MAX_WAITING = 10_000
/** A node that says nothing of its past in this time is merged as it comes, ms. */
const PAST_DEADLINE = 3000
/** The end of a job is told once all nodes have said all, or none has said more for so long, ms. */
const LAST_WORDS = 1000

/** Serves this node's share of a job's events to other nodes: JSON lines, `null` where the past ends. */
export function serveFollow(mesh: Mesh, agent: NodeAgent): () => void {
  return mesh.handleStream(FOLLOW_PROTOCOL, async function* (request, { signal }) {
    const parsed = requestSchema.safeParse(decode(request))
    if (!parsed.success) throw new MalformedError('a follow request needs job and live')
    const job = agent.job(parsed.data.job)
    for await (const entry of job.journal.read({ live: parsed.data.live, signal })) {
      yield new TextEncoder().encode(JSON.stringify(entry ?? null))
    }
  })
}

type Received = JournalEntry & ReceivedEvent

interface Source {
  node: string
  past: Received[] | undefined
  /** Whether the node has sent all of its history, so that its entries now arrive as they happen. */
  live: boolean
  ended: boolean
  /** Number of the last entry taken, and the latest time of any: a node that comes back is read from its start again. */
  last: { n: number; time: number }
}

/**
 * Merges the events that all nodes recorded for a job: first the history, ordered by time, and then new events as they arrive. Repeats are
 * dropped (see {@link EventFilter}), and the job's final state comes last even if some node's clock is ahead.
 */
export async function* follow(mesh: Mesh, job: LocalJob, options: CallOptions & { live?: boolean }): AsyncGenerator<JobEvent> {
  const live = options.live ?? true
  const stop = new AbortController()
  const signal = options.signal === undefined ? stop.signal : AbortSignal.any([options.signal, stop.signal])
  const sources = new Map<string, Source>()
  /** The newest first: it is taken from the end, since many are slow to shift. */
  let past: Received[] = []
  const queue: Received[] = []
  const filter = new EventFilter()
  /** Lets the sources go on that are ahead of the reader. */
  const blocked = new Set<() => void>()
  const release = () => {
    for (const resume of blocked) resume()
    blocked.clear()
  }
  let wake = () => {}
  let merged = false
  const deadline = performance.now() + PAST_DEADLINE

  const take = (source: Source, entry: JournalEntry) => {
    // After a power cut a node may count on from an older number.
    if (entry.n <= source.last.n && entry.time <= source.last.time) return
    source.last = { n: entry.n, time: Math.max(entry.time, source.last.time) }
    const received = { ...entry, node: source.node, live: source.live }
    if (!merged) source.past?.push(received)
    else queue.push(received)
    wake()
  }
  const waiting = new Set<Source>()
  const settle = (source?: Source) => {
    if (source !== undefined) waiting.delete(source)
    if (merged || (waiting.size > 0 && performance.now() < deadline)) return
    merged = true
    past = [...sources.values()].flatMap(s => s.past ?? [])
    past.sort((a, b) => a.time - b.time || a.n - b.n).reverse()
    for (const s of sources.values()) s.past = undefined
  }
  const open = (peer: string) => {
    const before = sources.get(peer)
    const last = before?.last ?? { n: 0, time: 0 }
    const source: Source = { node: peer, past: merged ? undefined : (before?.past ?? []), live: false, ended: false, last }
    sources.set(peer, source)
    waiting.add(source)
    void (async () => {
      try {
        for await (const entry of entries(mesh, job, peer, live, signal)) {
          if (entry === undefined) {
            source.live = true
            settle(source)
          } else take(source, entry)
          // A slow reader holds up the nodes it reads from, not this one's memory.
          while (merged && queue.length >= MAX_WAITING && !signal.aborted) await new Promise<void>(resolve => blocked.add(resolve))
        }
      } catch {
        // The node died or does not know the job yet: it is asked again while it lives.
      }
      source.ended = true
      settle(source)
      wake()
    })()
  }
  const update = () => {
    for (const peer of mesh.alive()) {
      const source = sources.get(peer)
      if (source === undefined || (source.ended && live && job.result === undefined)) open(peer)
    }
    settle()
    wake()
  }
  const off = mesh.onMembers(update)
  const timer = setInterval(update, 250)
  update()
  const onAbort = () => wake()
  options.signal?.addEventListener('abort', onAbort)
  let end: JobEvent | undefined
  let heard = 0
  try {
    while (options.signal?.aborted !== true) {
      const received = past.pop() ?? queue.shift()
      if (queue.length < MAX_WAITING) release()
      if (received !== undefined) {
        const { event } = received
        if (event.type === 'state' && isFinal(event.state)) end ??= event
        else yield* filter.accept(received)
        heard = performance.now()
        continue
      }
      const silent = live && end !== undefined && performance.now() - heard > LAST_WORDS
      const ended = merged && [...sources.values()].every(s => s.ended)
      if (silent || (ended && (!live || job.result !== undefined))) break
      await new Promise<void>(resolve => {
        wake = resolve
      })
    }
    if (end !== undefined) yield end
  } finally {
    off()
    options.signal?.removeEventListener('abort', onAbort)
    clearInterval(timer)
    stop.abort()
    release()
  }
}

async function* entries(
  mesh: Mesh,
  job: LocalJob,
  peer: string,
  live: boolean,
  signal: AbortSignal
): AsyncGenerator<JournalEntry | undefined> {
  if (peer === mesh.peer) {
    yield* job.journal.read({ live, signal })
    return
  }
  const request = encode({ job: job.record.job, live })
  for await (const frame of mesh.stream(peer, FOLLOW_PROTOCOL, request, { signal })) {
    // What is no entry at all ends the reading of that node.
    const entry = entrySchema.parse(JSON.parse(new TextDecoder().decode(frame)))
    const event = entry === null ? undefined : parseToldEvent(entry.event)
    if (entry === null) yield undefined
    else if (event !== undefined) yield { ...entry, event }
  }
}

const entrySchema = z.object({ n: z.number().int().positive(), time: z.number(), event: z.unknown() }).nullable()
