// Starts nodes whose actors can submit jobs with the library's options. Commands import this file, so it loads the runtime only on use.
import type { EmbeddedNode, RunningNode, StartEmbeddedOptions, StartNodeOptions } from '../node/service-types.ts'

export async function startLibraryNode(options: StartNodeOptions): Promise<RunningNode> {
  const { startNode } = await import('../node/index.ts')
  const { resolveSpec } = await import('./actor-jobs.ts')
  return await startNode({ ...options, resolveSpec })
}

/** Starts a mesh of one node on the loopback interface in this process. Its state folder is deleted when it closes. */
export async function embed(options: StartEmbeddedOptions): Promise<EmbeddedNode> {
  const { startEmbedded } = await import('../node/index.ts')
  const { resolveSpec } = await import('./actor-jobs.ts')
  return await startEmbedded({ ...options, resolveSpec })
}
