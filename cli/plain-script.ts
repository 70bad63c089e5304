/**
 * Decides when `mesh train` and `mesh sweep` run a script as plain Python would. They do so for one trainer, if gradmesh cannot take part
 * in the script's loop. Where the script's text does not show that, they submit a training job first, whose check refuses the script.
 */
import { resolve } from 'node:path'
import { dashed } from '../common/options/index.ts'
import { isRemote } from '../datasets/locations.ts'
import { environmentSpec, projectFolder } from '../files/projects/options.ts'
import { type RunFlags, trainOptions } from '../library/commands.ts'
import { appliesToPlainJob } from '../training/torchrun/plain.ts'
import type { World } from './context.ts'

/** With one of these, the script may attach or use a Trainer, or its text does not show what it imports. */
const MAY_HAND_OVER_LOOP = /gradmesh|trainer|lightning|hydra|importlib|__import__/i

/** Returns the text of a script and of the project's files that it imports, or undefined if the project does not have it. */
export async function codeOfScript(world: Pick<World, 'cwd' | 'env'>, { model, project, share }: RunFlags): Promise<string | undefined> {
  const { readScriptCode } = await import('../training/engines/pytorch/index.ts')
  const { cwd } = world
  return await readScriptCode({
    model: resolve(cwd, model!),
    project: projectFolder(cwd, model!, project),
    ...environmentSpec({ share }, world)
  })
}

export function looksPlain(code: string | undefined): boolean {
  return code !== undefined && !MAY_HAND_OVER_LOOP.test(code)
}

/** Returns the first of the flags that only a training job can follow. */
export function trainingFlagOf(flags: RunFlags): string | undefined {
  if (flags.trainers !== 1) return 'trainers'
  if (flags.out !== undefined && isRemote(flags.out)) return 'out'
  const name = Object.keys(trainOptions).find(name => !appliesToPlainJob(name) && flags[name as keyof RunFlags] !== undefined)
  return name && dashed(name)
}
