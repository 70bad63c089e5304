// Starts nodes whose actors can submit jobs with the library's options.
import { startEmbedded, startNode } from '../actors/node/index.ts'
import type { EmbeddedNode, RunningNode, StartEmbeddedOptions, StartNodeOptions } from '../actors/training/index.ts'
import { resolveSpec } from './actor-jobs.ts'

export function startLibraryNode(options: StartNodeOptions): Promise<RunningNode> {
  return startNode({ ...options, resolveSpec })
}

/** Starts a mesh of one node on the loopback interface in this process. Its state folder is deleted when it closes. */
export function embed(options: StartEmbeddedOptions): Promise<EmbeddedNode> {
  return startEmbedded({ ...options, resolveSpec })
}
