// Nodes of release 0.4.0 have no store. They send a file as one stream on the control connection, which cannot be resumed.
import { encode } from 'cborg'
import { z } from 'zod'
import { MalformedError, NotFoundError } from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import { download } from '../../runtime/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { type Block, decodeOrUndefined } from '../records.ts'
import type { Holders } from '../store/holders.ts'
import { chunks, pathOf, store } from './file-store.ts'
import type { FilesInit } from './holdings.ts'

const FILE_PROTOCOL = '/gradmesh/file/1.0.0'

const requestSchema = z.object({ job: z.string().max(256), cid: z.string().max(128) })

/** @returns a function that stops serving */
export function serveWholeFiles({ mesh, jobs, store }: FilesInit): () => void {
  return mesh.handleStream(FILE_PROTOCOL, async function* (request, { from }) {
    const parsed = requestSchema.safeParse(decodeOrUndefined(request))
    if (!parsed.success) throw new MalformedError('a file request needs job and cid')
    const job = jobs.get(parsed.data.job)
    const block = [...(job?.files.values() ?? [])].find(b => b.cid === parsed.data.cid)
    if (job === undefined || block === undefined) throw new NotFoundError(`no file ${parsed.data.cid} of job ${parsed.data.job} here`)
    for await (const chunk of chunks(pathOf(job.folder, block.name))) {
      store.addReader(block.cid, from)
      yield chunk
    }
  })
}

export async function fetchWholeFile(mesh: Mesh, job: LocalJob, block: Block, holders: Holders, signal: AbortSignal): Promise<void> {
  const request = encode({ job: job.record.job, cid: block.cid })
  for (;;) {
    const holder = await holders.next(signal)
    try {
      return await store(job.folder, block, download(mesh, holder, FILE_PROTOCOL, request, { signal }))
    } catch (error) {
      if (signal.aborted) throw error
      holders.failed(holder, error as Error)
    }
  }
}
