/** Decides the command, the working directory and the environment of a rank. */
import { existsSync, readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { delimiter, dirname, isAbsolute, join } from 'node:path'
import { type LeftBehind, type PrivateFolder, withLocalPaths } from '../../../files/projects/index.ts'
import type { JobPython } from '../../../jobs/python/index.ts'
import { type NumaPlace, onlyVisibleByNumber } from '../../../mesh/index.ts'
import { withWorld } from '../placeholders-core.ts'
import type { ScriptRecord } from '../records.ts'
import { CHECKPOINT_VARIABLE, NUMA_VARIABLE } from '../types.ts'
import type { ScriptInit, Start } from './calls.ts'
import { startsFolderOf } from './other-files.ts'
import type { RankFiles } from './rank-files.ts'
import { type Rank, rankEnvironment, worldOf } from './ranks-core.ts'
import { interfaceOf } from './routes.ts'
import type { ScriptProcessInit } from './script-process.ts'
import { spreadVariable } from './spread.ts'

/**
 * A job's project on this node, and the Python that runs it. Only another machine than the user's has `left`. It has the path of the user's
 * list of `packages` if its own differ, and the script must not compute with those.
 */
export type Project = PrivateFolder & JobPython & { left?: LeftBehind | undefined; packages?: string | undefined }

export function commandOf(
  record: ScriptRecord,
  { gpus, threads, folder: jobFolder }: ScriptInit,
  project: Project,
  place: { ranks: readonly Rank[]; self: Rank; start: Start; checkpointFolder: string; files: RankFiles }
): Omit<ScriptProcessInit, 'output'> {
  const { perNode = false, isPlain, privateFolder } = record.spec
  const { cwd, journal, python, env, folder, memory } = project
  const { ranks, self, start, files } = place
  const world = worldOf(ranks, self, start)
  const given = withLocalPaths([...record.spec.args, ...start.restartArgs], project)
  const args = isPlain ? given : given.map(argument => withWorld(argument, world))
  // python/gradmesh_engine/startup/sitecustomize.py reads this.
  const writes = {
    journal,
    folders: [cwd, place.checkpointFolder],
    ...(ranks.some(({ node }) => node !== self.node) && { barriers: files.barriers }),
    ...(privateFolder && { is_trial: true }),
    ...(project.left && { starts: startsFolderOf(jobFolder) }),
    ...(project.packages && { releases: { packages: project.packages, report: files.reportOf(self.rank) } }),
    ...(!isPlain && {
      world: { size: ranks.length, per_node: perNode, report: files.reportOf(self.rank), is_told_rank: isToldRank(record.spec, cwd) }
    })
  }
  // A script selects its GPU by its local rank, so it sees those of all ranks on its node.
  const devices = ranks.filter(({ node }) => node === self.node).map(({ node, slot }) => slot.slice(node.length + 1))
  const visible = devices.filter(id => id in gpus).map(id => ({ id, uuid: gpus[id]! }))
  const defaults = {
    OMP_NUM_THREADS: String(threads),
    TORCH_NCCL_ASYNC_ERROR_HANDLING: '1',
    // Without GPUs, Accelerate forms a group only if it is told to use CPUs.
    ...(visible.length === 0 && ranks.length > 1 && { ACCELERATE_USE_CPU: 'true' }),
    // Gloo would use the address of the host name, which is a loopback address on many machines.
    GLOO_SOCKET_IFNAME: interfaceOf(start.cluster[self.rank]!.host)
  }
  const inherited: NodeJS.ProcessEnv = { ...process.env, ...env }
  const prepend = (first: string, name: string): string => [first, inherited[name]].filter(Boolean).join(delimiter)
  const withFolder = (argument: string): string => argument.replaceAll('{checkpoint_dir}', () => place.checkpointFolder)
  return {
    python,
    args: [...programOf(record.spec, cwd), ...args.map(withFolder)],
    cwd,
    folder,
    memory: perNode && memory !== undefined ? memory * devices.length : memory,
    defaults,
    env: {
      ...env,
      ...(isPlain ? spreadVariable(record, jobFolder, devices[0]!) : rankEnvironment(record, world, self, start)),
      // The programs of the interpreter's environment, such as ninja, are found as if that had been activated.
      ...(isAbsolute(python) && { PATH: prepend(dirname(python), 'PATH') }),
      GRADMESH_WRITES: JSON.stringify(writes),
      PYTHONUNBUFFERED: '1',
      PYTHONIOENCODING: 'utf-8:backslashreplace',
      ...onlyVisibleByNumber(visible, Object.values(gpus)),
      [CHECKPOINT_VARIABLE]: place.checkpointFolder
    }
  }
}

/** Whether the Python program gets its rank in an argument, from the user or from a shell script. */
function isToldRank({ script, args, noPython }: ScriptRecord['spec'], cwd: string): boolean {
  if (args.some(argument => /\{(node|local)_rank\}|\$\{?\w*RANK\b/.test(argument))) return true
  return noPython === true && existsSync(join(cwd, script)) && /\$\{?\w*RANK\b/.test(readFileSync(join(cwd, script), 'utf8'))
}

/** Returns the place to whose cores a rank is bound, if its job asks for that. A launcher's ranks have several GPUs. */
export function bindingOf(
  { perNode }: Pick<ScriptRecord['spec'], 'perNode'>,
  { numa }: Pick<ScriptInit, 'numa'>,
  { env }: Pick<Project, 'env'>
): NumaPlace | undefined {
  return env?.[NUMA_VARIABLE] === '1' && !perNode ? numa : undefined
}

/** Returns the interpreter's arguments that start the program. */
function programOf({ script, module, noPython }: ScriptRecord['spec'], cwd: string): string[] {
  if (module) return ['-m', script]
  if (!noPython) return [join(cwd, script)]
  const root = dirname(createRequire(import.meta.url).resolve('gradmesh/package.json'))
  return ['-I', '-S', join(root, 'python/gradmesh_engine/tools/command.py'), script]
}
