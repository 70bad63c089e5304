import { NotFoundError } from '../common/index.ts'
import type { NodeService } from '../node/service-types.ts'

/**
 * Lets the mesh delete an ended job that gradmesh submitted for its own purposes, once its outcome has been read. The mesh would otherwise
 * keep the job until someone downloads its model. A failure only causes a warning, because the outcome is not affected.
 */
export async function releaseJob(
  service: Pick<NodeService, 'markFetched'>,
  job: string,
  { signal, warn }: { signal?: AbortSignal; warn(message: string): void }
): Promise<void> {
  try {
    await service.markFetched(job, { signal })
  } catch (error) {
    // The job is gone already.
    if (error instanceof NotFoundError) return
    warn(`the mesh may keep job ${job} until you run mesh rm ${job}: ${(error as Error).message}`)
  }
}
