import { readdirSync } from 'node:fs'
import { readdir, readFile, readlink } from 'node:fs/promises'
import { targetOf } from '../projects/listing.ts'

/** The bits of a descriptor's flags that are set if it is open for writing. */
const WRITE_ACCESS = 0o3

/** Returns the real paths of the files that a process on this machine has open for writing, among those that `accepts` selects. */
export async function openForWriting(accepts: (path: string) => boolean): Promise<Set<string>> {
  const paths = new Set<string>()
  // These reads fail for the processes of other users, and for processes and descriptors that have just gone.
  const inspect = async (pid: string, descriptor: string): Promise<void> => {
    const target = await readlink(`/proc/${pid}/fd/${descriptor}`).catch(() => '')
    if (target.endsWith(' (deleted)') || !accepts(target)) return
    const [, flags = '0'] = /^flags:\s*(\d+)/m.exec(await readFile(`/proc/${pid}/fdinfo/${descriptor}`, 'utf8').catch(() => '')) ?? []
    if ((Number.parseInt(flags, 8) & WRITE_ACCESS) !== 0) paths.add(target)
  }
  for (const pid of (await readdir('/proc')).filter(name => /^\d+$/.test(name))) {
    const descriptors = await readdir(`/proc/${pid}/fd`).catch(() => [])
    await Promise.all(descriptors.map(descriptor => inspect(pid, descriptor)))
  }
  return paths
}

/** `mapped` stands for a map through which the file can change. */
export type Use = 'open' | 'mapped'

/** Returns the real paths of the files that the processes which work below `root` have open, or in a shared memory map. */
export async function filesInUse(root: string): Promise<Map<string, Use>> {
  const files = new Map<string, Use>()
  for (const pid of processesIn(root)) {
    const add = (path: string, use: Use) => files.get(path) === 'mapped' || files.set(path, use)
    // The process may have just ended.
    for (const descriptor of await readdir(`/proc/${pid}/fd`).catch(() => [])) add(targetOf(`/proc/${pid}/fd/${descriptor}`) ?? '', 'open')
    const maps = await readFile(`/proc/${pid}/maps`, 'utf8').catch(() => '')
    for (const [, access, path] of maps.matchAll(/^\S+ .(.).s \S+ \S+ \d+ +(.+)$/gm)) add(path!, access === 'w' ? 'mapped' : 'open')
  }
  return files
}

/** Returns the ids of this user's processes that work below a folder. */
export function processesIn(folder: string): string[] {
  return readdirSync('/proc').filter(name => /^\d+$/.test(name) && targetOf(`/proc/${name}/cwd`)?.startsWith(`${folder}/`))
}
