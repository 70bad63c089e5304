// Moves what only one node has of its jobs to another: files without a second copy, events and output.

import { join } from 'node:path'
import { encode } from 'cborg'
import { z } from 'zod'
import { MalformedError, rendezvousOrder, repeat, UnreachableError } from '../../../common/index.ts'
import { bytes as sizeText } from '../../../common/text/index.ts'
import { supports } from '../../compatibility.ts'
import { announceKeptLogs, authorSchema, keptAuthors, logFolderOf, namesIn, renewKeptLogs } from '../../events/kept-logs.ts'
import type { Files } from '../../files/file-exchange.ts'
import { keepersOf } from '../../files/keepers.ts'
import { isExchanged, offersOf } from '../../files/offers.ts'
import { type Block, blockSchema, check, decodeOrUndefined } from '../../records.ts'
import { contentOf } from '../../store/content.ts'
import { type AgentContext, jobNamed, type LocalJob } from '../local-job.ts'
import type { JobVoters } from '../voters.ts'

/** The feature of a node that leaves when it is idle. */
export const IDLE_FEATURE = 'leaves-when-idle'
const KEEP_PROTOCOL = '/gradmesh/keep/1.0.0'
const RENEW_INTERVAL_MS = 3_600_000
const MAX_ATTEMPTS = 3
const LOG_NAME = /^(events\.jsonl|printed\/[\w:.-]+\.log)$/

const logSchema = blockSchema.extend({ author: authorSchema, name: z.string().regex(LOG_NAME) })
const requestSchema = z.object({ job: z.string().max(256), files: z.array(blockSchema), logs: z.array(logSchema) })

export type LastCopiesInit = AgentContext & { files: Files; voters: JobVoters }

/** Takes the last copies of other nodes. Returns functions that end that. */
export function keepLastCopies({ mesh, jobs, files, stopping, clock, logger }: LastCopiesInit): (() => void)[] {
  const renew = () =>
    void renewKeptLogs(mesh, jobs.values()).catch(error => logger.warn(`cannot offer the logs of other nodes: ${error.message}`))
  const unhandle = mesh.handleStream(KEEP_PROTOCOL, async function* (bytes, { from, signal }) {
    const request = check('handover of files', requestSchema, decodeOrUndefined(bytes))
    const job = jobNamed(jobs, request.job)
    if (!request.files.every(({ name }) => isExchanged(job.kind, name))) throw new MalformedError('a handover names an invalid file')
    const checkStaying = () => {
      if (stopping.aborted) throw new UnreachableError(`${mesh.peer} is stopping too`)
    }
    checkStaying()
    if (request.files.length > 0) await files.take(job, request.files)
    for (const { author, name, ...content } of request.logs)
      await files.store.fetch(content, join(logFolderOf(job, author), name), { name, holders: () => [from], signal })
    if (request.logs.length > 0) await announceKeptLogs(mesh, job)
    checkStaying()
    yield Uint8Array.of(1)
  })
  return [unhandle, repeat(clock, RENEW_INTERVAL_MS, renew)]
}

/** Has other nodes copy all that only this one has, however long that takes. @returns a line for each job for which that has failed */
export async function handOverLastCopies(init: LastCopiesInit): Promise<string[]> {
  const problems: string[] = []
  for (const job of [...init.jobs.values()]) {
    await handOver(init, job).catch(({ message }: Error) => {
      problems.push(`only this node has some files or logs of job ${job.record.job}: ${message}`)
    })
  }
  return problems
}

async function handOver(init: LastCopiesInit, job: LocalJob): Promise<void> {
  const { mesh, voters, closed } = init
  const { job: id, requires } = job.record
  await init.files.discovered(job)
  // A node does not announce each file that it has fetched.
  if (job.files.size > 0) await init.files.offer(job, [])
  for (let attempt = 0; ; attempt++) {
    const others = voters.staying(requires).filter(peer => peer !== mesh.peer && keepersOf(mesh, job).includes(peer))
    const request = { job: id, files: lastFiles(init, job, others), logs: await serveLogs(init, job) }
    if (request.files.length + request.logs.length === 0) return
    const mayLeave = (peer: string) => Number(supports(mesh, peer, [IDLE_FEATURE]))
    const able = others.filter(peer => job.isOnBranch(peer))
    const keepers = rendezvousOrder(`${id}/files`, able).sort((a, b) => mayLeave(a) - mayLeave(b))
    if (keepers.length === 0) throw new UnreachableError('no other node could run that job')
    if (attempt === 0 && request.files.length > 0) {
      const size = sizeText(request.files.reduce((sum, { bytes }) => sum + bytes, 0))
      init.logger.info(`handing over ${size} of job ${id}; if this node is killed first, those files stay only in ${job.folder}`)
    }
    try {
      for await (const _ of mesh.stream(keepers[attempt % keepers.length], KEEP_PROTOCOL, encode(request), { signal: closed })) return
      throw new UnreachableError('the copy was not confirmed')
    } catch (error) {
      // That node's disk may be full, or a log may have grown during the copy.
      if (attempt + 1 >= MAX_ATTEMPTS) throw error
    }
  }
}

/** Returns the files that this node offers and none of `others` does. */
function lastFiles({ mesh }: LastCopiesInit, job: LocalJob, others: readonly string[]): Block[] {
  const offers = offersOf(mesh, job)
  const offeredBy = (nodes: readonly string[]) => offers.flatMap(({ holder, blocks }) => (nodes.includes(holder) ? blocks : []))
  const elsewhere = new Set(offeredBy(others).map(({ name }) => name))
  return offeredBy([mesh.peer]).flatMap(({ name, cid, bytes }) => (elsewhere.has(name) ? [] : { name, cid, bytes }))
}

/** Adds this node's logs, and those that it keeps for others, to the store. */
async function serveLogs({ mesh, files }: LastCopiesInit, job: LocalJob): Promise<z.infer<typeof logSchema>[]> {
  await job.journal.flush()
  const logs = []
  const kept = (await keptAuthors(job)).filter(author => !mesh.alive().includes(author))
  for (const author of [undefined, ...kept]) {
    const folder = logFolderOf(job, author)
    const printed = (await namesIn(join(folder, 'printed'))).map(name => `printed/${name}`)
    for (const name of [...(await namesIn(folder)), ...printed].filter(name => LOG_NAME.test(name))) {
      const content = await contentOf(join(folder, name))
      await files.store.add(content, join(folder, name), { isForeign: true })
      logs.push({ ...content, name, author: author ?? mesh.peer })
    }
  }
  return logs
}
