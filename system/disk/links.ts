import { link, stat } from 'node:fs/promises'
import { dirname } from 'node:path'

const SETGID = 0o2000

/**
 * Makes `target` a hard link to a file, if that has the owner, the group and the permissions that a copy would get.
 *
 * @returns false if the caller has to make a copy, as it also does across file systems
 */
export async function linkIfAlike(source: string, target: string, mode: number): Promise<boolean> {
  try {
    const [file, folder] = await Promise.all([stat(source), stat(dirname(target))])
    const group = (folder.mode & SETGID) === 0 ? process.getegid?.() : folder.gid
    if (file.uid !== process.geteuid?.() || file.gid !== group || (file.mode & 0o777) !== (mode & 0o777)) return false
    await link(source, target)
    return true
  } catch {
    // The copy reports any error that is not about links.
    return false
  }
}
