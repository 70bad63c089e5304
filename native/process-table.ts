// Finds the descendants of a process and measures their memory. The files are described in proc(5).
import { readdir, readFile } from 'node:fs/promises'

/** Remembers each process's parent, so that a repeated call reads only the processes that are new or have been adopted. */
export class ProcessTable {
  #parents = new Map<number, number>()

  /** Returns each of `roots` with all its descendants. The lists have only the roots on a system without `/proc`. */
  async families(roots: readonly number[]): Promise<number[][]> {
    const names = await readdir('/proc').catch(() => [])
    const pids = new Set(names.filter(name => /^\d+$/.test(name)).map(Number))
    const parents = new Map<number, number>()
    for (const pid of pids) {
      const known = this.#parents.get(pid)
      const parent = known === 0 || pids.has(known ?? -1) ? known : /\) \S (\d+) [^)]*$/.exec(await readProcessFile(pid, 'stat'))?.[1]
      if (parent !== undefined) parents.set(pid, Number(parent))
    }
    this.#parents = parents
    const children = Map.groupBy(parents.keys(), pid => parents.get(pid))
    return roots.map(root => {
      // A set's iterator also visits the elements that are added meanwhile.
      const family = new Set([root])
      for (const pid of family) for (const child of children.get(pid) ?? []) family.add(child)
      return [...family]
    })
  }
}

/** Returns the bytes that processes hold and the kernel cannot reclaim. It is quick, but counts a shared page once for each process. */
export function residentBytes(pids: readonly number[]): Promise<number> {
  return sumOver(pids, async pid => kilobytesIn(await readProcessFile(pid, 'status'), /^Rss(?:Anon|Shmem):\s+(\d+)/gm))
}

/** Like {@link residentBytes}, but divides each page among the processes that share it. It takes about 10 ms per gigabyte. */
export function proportionalBytes(pids: readonly number[]): Promise<number> {
  return sumOver(pids, async pid => {
    const text = await readProcessFile(pid, 'smaps_rollup')
    // Kernels before 5.3 give only the total, and those before 4.14 do not have the file.
    return kilobytesIn(text, /^Pss_(?:Anon|Shmem):\s+(\d+)/gm) || kilobytesIn(text, /^Pss:\s+(\d+)/gm) || (await residentBytes([pid]))
  })
}

async function sumOver(pids: readonly number[], bytesOf: (pid: number) => Promise<number>): Promise<number> {
  let sum = 0
  for (const pid of pids) sum += await bytesOf(pid)
  return sum
}

/** Adds the fields that `pattern` matches, and returns bytes. */
function kilobytesIn(text: string, pattern: RegExp): number {
  return [...text.matchAll(pattern)].reduce((sum, [, value]) => sum + 1024 * Number(value), 0)
}

/** Returns an empty string if the process has ended. */
function readProcessFile(pid: number, name: string): Promise<string> {
  return readFile(`/proc/${pid}/${name}`, 'utf8').catch(() => '')
}
