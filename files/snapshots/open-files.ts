import { readdir, readFile, readlink } from 'node:fs/promises'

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
