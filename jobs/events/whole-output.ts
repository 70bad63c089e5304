/** Collects the output files of a job's scripts from the nodes that have written them. */
import { decode, encode } from 'cborg'
import { z } from 'zod'
import { MalformedError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import { type AgentContext, jobNamed, type LocalJob } from '../agent/local-job.ts'
import { type OutputOptions, type OutputPiece, trainerName } from '../types.ts'
import { absentNodes } from './absent-history.ts'
import { authorSchema, keepersOf, logFolderOf } from './kept-logs.ts'
import { readOutputFiles, readOutputSpan } from './output-files.ts'

const OUTPUT_PROTOCOL = '/gradmesh/output/1.0.0'
const spanSchema = z.object({ device: z.string().max(256), from: z.int().nonnegative(), to: z.int().nonnegative() })
const requestSchema = z.object({ job: z.string().max(256), author: authorSchema.optional(), span: spanSchema.optional() })
const pieceSchema = z.object({ device: z.string().max(256), text: z.string() })

function read(folder: string, span: z.infer<typeof spanSchema> | undefined) {
  return span === undefined ? readOutputFiles(folder) : readOutputSpan(folder, span)
}

export function serveOutput({ mesh, jobs }: AgentContext): () => void {
  return mesh.handleStream(OUTPUT_PROTOCOL, async function* (request) {
    const parsed = requestSchema.safeParse(decode(request))
    if (!parsed.success) throw new MalformedError('a request for output needs a job')
    // A node that has only just joined may not know the job, and then has none of its output.
    if (!jobs.has(parsed.data.job)) return
    const { job, author, span } = parsed.data
    for await (const piece of read(logFolderOf(jobNamed(jobs, job), author), span)) yield encode(piece)
  })
}

/** Yields the output of one trainer after another, and a warning for each node whose files cannot be read. */
export async function* wholeOutput(mesh: Mesh, job: LocalJob, options: OutputOptions = {}): AsyncGenerator<OutputPiece> {
  const { signal, range } = options
  const warning = (peer: string, reason: string): OutputPiece => ({
    type: 'warning',
    message: `the output of any trainers on ${mesh.hostName(peer)} is missing: ${mesh.withHostNames(reason)}`
  })
  for (const peer of range ? [] : absentNodes(mesh, job)) yield warning(peer, 'that node is not running')
  const keepers = keepersOf(mesh, job)
  const peers = [...mesh.alive(), ...keepers.keys()].sort((a, b) => mesh.hostName(a).localeCompare(mesh.hostName(b)))
  if (range && !peers.includes(range.node)) yield warning(range.node, 'that node is not running')
  for (const peer of peers.filter(peer => peer === (range?.node ?? peer))) {
    try {
      for await (const { device, text } of outputOf(mesh, peer, keepers.get(peer) ?? peer, job, options))
        yield { type: 'output', trainer: trainerName(mesh.hostName(peer), device), text }
    } catch (error) {
      if (signal?.aborted) throw error
      yield warning(peer, (error as Error).message)
    }
  }
}

async function* outputOf(
  mesh: Mesh,
  peer: string,
  holder: string,
  job: LocalJob,
  { signal, range }: OutputOptions
): AsyncGenerator<z.infer<typeof pieceSchema>> {
  const author = holder === peer ? undefined : peer
  if (holder === mesh.peer) return yield* read(logFolderOf(job, author), range)
  const request = encode({ job: job.record.job, ...(author && { author }), ...(range && { span: range }) })
  for await (const frame of mesh.stream(holder, OUTPUT_PROTOCOL, request, { signal })) yield pieceSchema.parse(decode(frame))
}
