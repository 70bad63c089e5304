import { z } from 'zod'
import { Node } from '../actors.ts'
import type { AgentContext, LocalJob } from '../agent/local-job.ts'
import { holderOf } from '../queue/types.ts'
import type { JobStacks, Stack } from '../types.ts'
import { readStacks } from './read.ts'
import { grouped, MAX_FRAMES } from './text.ts'

const ANSWER_TIMEOUT_MS = 10_000

const text = z.string().max(4096)
const stacksSchema = z.array(z.object({ of: z.array(text), frames: z.array(text).max(MAX_FRAMES) }))

export async function localStacks({ workers }: LocalJob): Promise<Stack[]> {
  const stacks = await Promise.all([...workers.values()].map(({ slot, roots }) => readStacks(slot, roots())))
  return grouped(stacks.flat())
}

/** Asks every node on which a job holds a device for the stacks of its workers. */
export async function collectStacks({ mesh, runtime }: AgentContext, { record: { job } }: LocalJob): Promise<JobStacks> {
  const nodes = mesh.alive().filter(node => Object.values(mesh.capabilities(node)?.held ?? {}).includes(holderOf(job)))
  const warnings: string[] = []
  const ask = async (node: string): Promise<Stack[]> => {
    try {
      return stacksSchema.parse(await runtime.at(Node, node, { node }).call('stacks', { job }, { deadline: ANSWER_TIMEOUT_MS }))
    } catch (error) {
      warnings.push(mesh.withHostNames(`${node} has not sent its stacks: ${(error as Error).message}`))
      return []
    }
  }
  const stacks = grouped((await Promise.all(nodes.map(ask))).flat())
  return { job, stacks: stacks.map(({ of, frames }) => ({ of: of.map(name => mesh.withHostNames(name)), frames })), warnings }
}
