import { appendFileSync, createReadStream, existsSync, globSync, mkdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import type { Test } from 'tap'
import { NotFoundError } from '../../common/index.ts'
import { ScriptResults, WorkingFolder } from '../../files/index.ts'
import { archiveOfFolder, Journal, listProject, openPrivateFolder } from '../../files/projects/index.ts'
import { commitObjects } from '../../files/snapshots/objects.ts'
import type { ShellCommand } from '../../files/working/shell-appends.ts'
import { objectsOf, snapshotChain } from '../../jobs/records.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { until } from '../processes/cluster.ts'

export function write(folder: string, path: string, content: string | Uint8Array): void {
  mkdirSync(dirname(join(folder, path)), { recursive: true })
  writeFileSync(join(folder, path), content)
}

export function textsIn(folder: string): Record<string, string> {
  const names = globSync('**', { cwd: folder }).filter(name => statSync(join(folder, name)).isFile())
  return Object.fromEntries(names.map(name => [name, readFileSync(join(folder, name), 'utf8')]))
}

/** Makes a project and submits it. */
export function submit(t: Test, files: Parameters<Test['testdir']>[0] = {}) {
  return submitAgain(t.testdir({ project: { 'train.py': 'code', ...(files as object) } }), 'job')
}

/** The job's nodes keep their snapshots in folders of their own, and read those of the others in place. */
export async function submitAgain(root: string, job: string) {
  const [project, archive, out] = [join(root, 'project'), join(root, `${job}.safetensors`), join(root, `run-of-${job}`)]
  await writeAtomically(archive, archiveOfFolder(project, await listProject(project)))
  // The times of files come from a coarser clock than `Date.now()`.
  const now = () => {
    writeFileSync(join(root, 'clock'), '')
    return statSync(join(root, 'clock')).ctimeMs
  }
  const tick = async (before = now()) => (await until('the next tick', () => now() > before && now())) as number
  const since = await tick()
  const offered = new Map<string, string>()
  const chain = () => snapshotChain(offered.keys()).map(file => offered.get(file)!)
  /** The offered files that the node has given up after an edit. */
  const edited = new Set<string>()
  const lines: string[] = []
  const node = async (
    name: string,
    {
      hasOriginal = false,
      args = [] as string[],
      output = undefined as string | undefined,
      isExclusive = false,
      joinsAppended = false,
      keepsLocalFiles = false,
      command = undefined as ShellCommand | undefined,
      maxBytes = undefined as number | undefined
    } = {}
  ) => {
    const folder = join(root, `${job}-${name}`)
    const copy = await openPrivateFolder({
      folder,
      places: join(root, `places-${name}`),
      archive,
      origin: hasOriginal ? project : join(root, 'nowhere')
    })
    const store = {
      async offer(file: string) {
        if (offered.has(file)) return
        const objects =
          objectsOf(file).length === 0 ? [] : await commitObjects(folder, file, async name => statSync(join(folder, name)) && name)
        for (const name of [...objects, file]) offered.set(name, join(folder, name))
      },
      async locateSnapshot(id = '') {
        if (id !== '' && ![...offered.keys()].some(file => file > `snapshots/${id}`)) throw new NotFoundError('no node has it')
        return chain()
      }
    }
    const log = (_: string, added: string[]) => void lines.push(...added)
    const location = hasOriginal ? 'home' : 'away'
    const working = await WorkingFolder.open({
      ...copy,
      folder,
      node: name,
      store,
      log,
      maxBytes,
      args,
      output,
      location,
      isExclusive,
      joinsAppended,
      command,
      keepsLocalFiles
    })
    /** Appends as a script does. */
    const append = async (path: string, text: string) => {
      const file = join(copy.cwd, path)
      await tick()
      new Journal(copy.journal).add('appended', file, existsSync(file) ? statSync(file).size : 0)
      appendFileSync(file, text)
    }
    return { ...copy, folder, working, append }
  }
  /** @param options.local - the node is on this machine, and says this of its files */
  const fetch = ({ hasEnded = true, ownResults = false, replaces = false, local = undefined as { mayLink: boolean } | undefined } = {}) => {
    const service = {
      job: async () => ({ finished: hasEnded ? 1 : undefined, spec: { ownResults } }),
      files: async () =>
        Array.from(offered, ([name, file]) => ({
          name,
          cid: '',
          bytes: local ? statSync(file).size : 0,
          ...(edited.has(name) && { isEdited: true as const })
        })),
      file: (_: string, name: string, { offset = 0 }) => createReadStream(offered.get(name)!, { start: offset }),
      locateFile: async (_: string, name: string) => ({ path: offered.get(name), ...local })
    }
    return new ScriptResults({ service }, job, out, { destination: { project, since }, warn: line => lines.push(line) }).fetch({ replaces })
  }
  return { root, project, out, since, node, fetch, lines, chain, offered, edited, tick }
}
