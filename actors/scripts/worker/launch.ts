/** Decides the command, the working directory and the environment of a rank. */
import { createReadStream, existsSync } from 'node:fs'
import { readFile, stat } from 'node:fs/promises'
import { delimiter, dirname, isAbsolute, join } from 'node:path'
import { createFolderAtomically } from '../../../disk/index.ts'
import { extractArchive } from '../files/archive.ts'
import { listFolder } from '../files/listing.ts'
import { INPUTS, type ScriptRecord } from '../records.ts'
import { CHECKPOINT_VARIABLE } from '../types.ts'
import type { ScriptInit, Start } from './calls.ts'
import { type Rank, rankEnvironment } from './ranks-core.ts'
import { interfaceOf } from './routes.ts'
import type { ScriptProcessInit } from './script-process.ts'

/** `python -m` would import from the working directory, whose code may differ from what was submitted. */
const RUN_MODULE = "import runpy, sys; del sys.path[0]; runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"

/** A job's project on this node. */
export interface Project {
  /** The folder with the submitted files. */
  source: string
  /** The original folder if this machine has it, so that the script finds data that has not travelled. Otherwise it is `source`. */
  cwd: string
  /** The values of `--env`. */
  env: Record<string, string>
}

/** Unpacks the project. Several workers may do this at the same time. */
export async function openProject({ spec }: ScriptRecord, folder: string): Promise<Project> {
  const source = join(folder, 'project')
  const extract = async (scratch: string) => void (await extractArchive(createReadStream(join(folder, INPUTS.project)), scratch))
  if (!existsSync(source)) await createFolderAtomically(source, extract)
  const hasEnv = Object.keys(spec.env).length > 0
  const env = hasEnv ? JSON.parse(await readFile(join(folder, INPUTS.environment), 'utf8')).values : {}
  return { source, cwd: existsSync(spec.project) ? spec.project : source, env }
}

/** Returns the files that the script would read from its working directory with another content than the submitted one. */
export async function staleFiles({ source, cwd }: Project): Promise<string[]> {
  if (cwd === source) return []
  const stale: string[] = []
  for (const { path, type, bytes } of await listFolder(source, ({ path }) => !/(\.py|__pycache__)$/.test(path))) {
    if (type !== 'file') continue
    const found = await stat(join(cwd, path)).catch(() => undefined)
    const isSame = found?.size === bytes && (await readFile(join(cwd, path))).equals(await readFile(join(source, path)))
    if (!isSame) stale.push(path)
  }
  return stale
}

export function commandOf(
  record: ScriptRecord,
  { python, gpus, threads }: ScriptInit,
  { source, cwd, env }: Project,
  place: { ranks: readonly Rank[]; self: Rank; start: Start; checkpointFolder: string }
): Omit<ScriptProcessInit, 'log'> {
  const { script, args, module } = record.spec
  const { ranks, self, start } = place
  // A script selects its GPU by its local rank, so it sees those of all ranks on its node.
  const visible = ranks.flatMap(({ node, slot }) => (node === self.node ? (gpus[slot.slice(node.length + 1)] ?? []) : []))
  const defaults = {
    OMP_NUM_THREADS: String(threads),
    TORCH_NCCL_ASYNC_ERROR_HANDLING: '1',
    // Gloo would use the address of the host name, which is a loopback address on many machines.
    GLOO_SOCKET_IFNAME: interfaceOf(start.cluster[self.rank]!.host)
  }
  const inherited: NodeJS.ProcessEnv = { ...defaults, ...process.env, ...env }
  const prepend = (first: string, name: string): string => [first, inherited[name]].filter(Boolean).join(delimiter)
  const withFolder = (argument: string): string => argument.replaceAll('{checkpoint_dir}', () => place.checkpointFolder)
  return {
    python,
    args: [...(module ? ['-c', RUN_MODULE, script] : [join(source, script)]), ...args.map(withFolder)],
    cwd,
    env: {
      ...inherited,
      ...rankEnvironment(record, ranks, self, start),
      // The programs of the interpreter's environment, such as ninja, are found as if that had been activated.
      ...(isAbsolute(python) && { PATH: prepend(dirname(python), 'PATH') }),
      PYTHONPATH: prepend(source, 'PYTHONPATH'),
      PYTHONUNBUFFERED: '1',
      PYTHONIOENCODING: 'utf-8:backslashreplace',
      CUDA_VISIBLE_DEVICES: visible.join(),
      [CHECKPOINT_VARIABLE]: place.checkpointFolder
    }
  }
}
