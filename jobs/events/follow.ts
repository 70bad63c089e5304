import { join } from 'node:path'
import { decode, encode } from 'cborg'
import { z } from 'zod'
import { MalformedError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import { type AgentContext, jobNamed, type LocalJob } from '../agent/local-job.ts'
import { type FollowOptions, isFinal, type JobEvent } from '../types.ts'
import { EventFilter, type ReceivedEvent } from './event-filter.ts'
import { Journal, type JournalEntry, type ReadOptions } from './journal.ts'
import { authorSchema, keepersOf, logFolderOf } from './kept-logs.ts'
import { parseReceivedEvent } from './received-event.ts'

const FOLLOW_PROTOCOL = '/gradmesh/follow/1.0.0'
const requestSchema = z.object({
  job: z.string().max(256),
  live: z.boolean(),
  since: z.number().optional(),
  author: authorSchema.optional()
})
/** The limit on entries that are buffered for a slow reader, over all nodes. */
const MAX_BUFFERED_ENTRIES = 10_000
/** If a node has not sent its history in this time, its entries are passed on as they arrive instead of being sorted. */
const HISTORY_TIMEOUT_MS = 3000
/** The final state is emitted once all streams have ended, or no event has arrived for this long. */
const FINAL_QUIET_MS = 1000

/** Serves the events that this node recorded for a job to other nodes. Each frame is one JSON entry, and `null` ends the history. */
export function serveFollow({ mesh, jobs }: AgentContext): () => void {
  return mesh.handleStream(FOLLOW_PROTOCOL, async function* (request, { signal }) {
    const parsed = requestSchema.safeParse(decode(request))
    if (!parsed.success) throw new MalformedError('a follow request needs job and live')
    const job = jobNamed(jobs, parsed.data.job)
    for await (const entry of readJournal(job, parsed.data.author, { live: parsed.data.live, since: parsed.data.since, signal })) {
      yield new TextEncoder().encode(JSON.stringify(entry ?? null))
    }
  })
}

/** Reads this node's own events, or those that `author` has handed over. */
function readJournal(job: LocalJob, author: string | undefined, options: ReadOptions): AsyncGenerator<JournalEntry | undefined> {
  if (author === undefined) return job.journal.read(options)
  return new Journal(join(logFolderOf(job, author), 'events.jsonl')).read({ ...options, live: false })
}

/** Whether an event reports on a branch that a node has given up. A stop on such a branch still holds. */
function isDiscarded({ standings }: LocalJob, { type, branch }: JobEvent & { branch?: string }): boolean {
  return branch !== undefined && type !== 'state' && [...standings.values()].some(({ discarded }) => discarded.includes(branch))
}

/** Whether an event is the end of another branch, with which the job has not ended on this node. */
function isEndOfRival(job: LocalJob, event: JobEvent & { branch?: string }): boolean {
  return event.type === 'state' && job.isOfRival(event) && (job.result === undefined || (job.result.branch ?? '') !== (event.branch ?? ''))
}

type Received = JournalEntry & ReceivedEvent

interface Source {
  node: string
  past: Received[] | undefined
  /** Whether the node has sent all of its history, so that its entries now arrive as they happen. */
  live: boolean
  ended: boolean
  /** The number of the last entry taken and the latest time of any entry. They filter repeats when a node is read again from the start. */
  last: { n: number; time: number }
}

/**
 * Merges the events that all nodes recorded for a job: first the history, ordered by time, and then new events as they arrive. Repeats are
 * dropped (see {@link EventFilter}), and the job's final state comes last even if some node's clock is ahead.
 */
export async function* follow(mesh: Mesh, job: LocalJob, options: FollowOptions): AsyncGenerator<JobEvent> {
  const live = options.live ?? true
  const stop = new AbortController()
  const signal = options.signal === undefined ? stop.signal : AbortSignal.any([options.signal, stop.signal])
  const sources = new Map<string, Source>()
  /** The merged history, newest first. Entries are popped from the end, because shifting a large array is slow. */
  let past: Received[] = []
  const queue: Received[] = []
  const filter = new EventFilter()
  /** Callbacks that resume the sources which are blocked by backpressure. */
  const blocked = new Set<() => void>()
  const release = () => {
    for (const resume of blocked) resume()
    blocked.clear()
  }
  let wake = () => {}
  let merged = false
  const deadline = performance.now() + HISTORY_TIMEOUT_MS

  const take = (source: Source, entry: JournalEntry) => {
    // After a power failure a node may continue from an older number, so the time is compared too.
    if (entry.n <= source.last.n && entry.time <= source.last.time) return
    source.last = { n: entry.n, time: Math.max(entry.time, source.last.time) }
    if (isDiscarded(job, entry.event) || isEndOfRival(job, entry.event)) return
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
  const open = (peer: string, holder = peer) => {
    const before = sources.get(peer)
    const last = before?.last ?? { n: 0, time: 0 }
    const source: Source = { node: peer, past: merged ? undefined : (before?.past ?? []), live: false, ended: false, last }
    sources.set(peer, source)
    waiting.add(source)
    const since = Object.entries(options.since ?? {}).find(([end]) => peer.endsWith(end))?.[1] ?? 0
    void (async () => {
      try {
        for await (const entry of entries(mesh, job, { peer, holder }, { live, since: Math.max(since, last.time), signal })) {
          if (entry === undefined) {
            source.live = true
            settle(source)
          } else take(source, entry)
          // Backpressure: a slow reader blocks the sources instead of filling this node's memory.
          while (merged && queue.length >= MAX_BUFFERED_ENTRIES && !signal.aborted) await new Promise<void>(resolve => blocked.add(resolve))
        }
      } catch {
        // The node died or does not know the job yet. `update` reopens the stream while the node is alive.
      }
      source.ended = true
      settle(source)
      wake()
    })()
  }
  /** The nodes of other branches. They are read once one branch is left, so that the steps of two are not reported as one run. */
  let postponed: string[] = []
  const update = () => {
    const due = postponed
    const nodes = new Set(mesh.alive())
    postponed = []
    for (const peer of mesh.alive({ withClients: true }).filter(peer => peer === job.record.submitter || nodes.has(peer))) {
      const source = sources.get(peer)
      const goesOn = live && job.result === undefined
      if (source !== undefined && !(source.ended && goesOn) && !due.includes(peer)) continue
      if (goesOn && !job.isOnBranch(peer)) postponed.push(peer)
      else open(peer)
    }
    settle()
    wake()
  }
  const off = mesh.onMembers(update)
  const timer = setInterval(update, 250)
  for (const [peer, keeper] of keepersOf(mesh, job)) open(peer, keeper)
  update()
  const onAbort = () => wake()
  options.signal?.addEventListener('abort', onAbort)
  let end: JobEvent | undefined
  let lastEventAt = 0
  try {
    while (options.signal?.aborted !== true) {
      const received = past.pop() ?? queue.shift()
      if (queue.length < MAX_BUFFERED_ENTRIES) release()
      if (received !== undefined) {
        const { event } = received
        const timed = (event: JobEvent): JobEvent => (options.times ? { time: received.time, ...event } : event) as JobEvent
        if (event.type === 'state' && isFinal(event.state)) end ??= timed(event)
        else for (const accepted of filter.accept(received)) yield timed(accepted)
        lastEventAt = performance.now()
        continue
      }
      const silent = live && end !== undefined && performance.now() - lastEventAt > FINAL_QUIET_MS
      const ended = merged && postponed.length === 0 && [...sources.values()].every(s => s.ended)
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
  { peer, holder }: { peer: string; holder: string },
  { live, since, signal }: Required<ReadOptions>
): AsyncGenerator<JournalEntry | undefined> {
  const author = holder === peer ? undefined : peer
  if (holder === mesh.peer) {
    yield* readJournal(job, author, { live, since, signal })
    return
  }
  const request = encode({ job: job.record.job, live, since, ...(author && { author }) })
  for await (const frame of mesh.stream(holder, FOLLOW_PROTOCOL, request, { signal })) {
    // A malformed entry throws, which ends the stream from this node.
    const entry = entrySchema.parse(JSON.parse(new TextDecoder().decode(frame)))
    const event = entry === null ? undefined : parseReceivedEvent(entry.event)
    if (entry === null) yield undefined
    else if (event !== undefined) yield { ...entry, event }
  }
}

const entrySchema = z.object({ n: z.number().int().positive(), time: z.number(), event: z.unknown() }).nullable()
