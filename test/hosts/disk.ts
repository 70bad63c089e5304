// The files that belong to one host. They are kept in a folder of this machine, and mounted over the usual paths for each command.
import { randomUUID } from 'node:crypto'
import { chmodSync, chownSync, existsSync, mkdirSync, readdirSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'

/** The home folder of the user, as the commands on a host see it. */
export const HOME = '/home/user'
/** The user's id and group id. Distributions give no account an id in this range. */
export const USER_ID = 60_900
const BOOT_ID = '/proc/sys/kernel/random/boot_id'
const TEMPORARY_FOLDERS = ['/tmp', '/var/tmp']

/** What all hosts of a network have in common, unless they share this machine's disk. */
export interface SharedFiles {
  /** The files and folders of this machine that stay readable. */
  paths: string[]
  /** The file that serves as /etc/hosts. */
  hostsFile: string
}

export class Disk {
  /** The host's own files are under this folder, by their paths on the host. */
  readonly folder: string
  /** The mounts that turn this machine's files into the host's. */
  readonly fstab: string
  readonly #sharedMemory: string
  readonly #mounts: string[] = []

  /** @param shared - without it, the host has only its own boot id and shared memory */
  constructor(folder: string, sharedMemory: string, shared?: SharedFiles) {
    this.folder = folder
    this.fstab = join(folder, 'fstab')
    this.#sharedMemory = sharedMemory
    this.#replaceFile(BOOT_ID, '')
    this.#mount(sharedMemory, '/dev/shm')
    if (shared !== undefined) this.#separate(shared)
    writeFileSync(this.fstab, this.#mounts.join(''))
    this.boot()
  }

  /** Draws a new boot id, and empties the shared memory. */
  boot(): void {
    writeFileSync(join(this.folder, BOOT_ID), `${randomUUID()}\n`)
    rmSync(this.#sharedMemory, { recursive: true, force: true })
    createTemporaryFolder(this.#sharedMemory)
  }

  #separate({ paths, hostsFile }: SharedFiles): void {
    this.#replaceFile('/etc/machine-id', `${randomUUID().replaceAll('-', '')}\n`)
    this.#replaceFile('/etc/passwd', `root:x:0:0::/root:/bin/sh\nuser:x:${USER_ID}:${USER_ID}::${HOME}:/bin/sh\n`)
    this.#replaceFile('/etc/group', `root:x:0:\nuser:x:${USER_ID}:\n`)
    // With no name server, a query fails at once.
    this.#replaceFile('/etc/resolv.conf', '')
    this.#mount(hostsFile, '/etc/hosts')
    for (const path of TEMPORARY_FOLDERS) createTemporaryFolder(join(this.folder, path))
    mkdirSync(join(this.folder, HOME), { recursive: true })
    chownSync(join(this.folder, HOME), USER_ID, USER_ID)

    // A folder that only its owner may enter, such as /root, is replaced too, so that the user can reach the software in it.
    const readable = outermost(paths).flatMap(path => (isClosed(path) ? readdirSync(path).map(name => join(path, name)) : [path]))
    const replaced = outermost(['/home', ...TEMPORARY_FOLDERS, ...readable.flatMap(ancestorsOf).filter(isClosed)])
    for (const path of readable) if (replaced.some(folder => isInside(path, folder))) this.#keepVisible(path)
    // The folder that contains the host's files is covered last.
    replaced.sort((a, b) => Number(isInside(this.folder, a)) - Number(isInside(this.folder, b)))
    for (const path of replaced) this.#mount(join(this.folder, path), path)
  }

  #keepVisible(path: string): void {
    const mountPoint = join(this.folder, path)
    if (statSync(path).isDirectory()) mkdirSync(mountPoint, { recursive: true })
    else createFile(mountPoint, '')
    this.#mount(path, mountPoint)
  }

  #replaceFile(path: string, text: string): void {
    createFile(join(this.folder, path), text)
    if (existsSync(path)) this.#mount(join(this.folder, path), path)
  }

  #mount(source: string, target: string): void {
    const fields = [source, target].map(path => path.replaceAll(' ', '\\040'))
    this.#mounts.push(`${fields.join(' ')} none rbind\n`)
  }
}

function createFile(path: string, text: string): void {
  mkdirSync(dirname(path), { recursive: true })
  writeFileSync(path, text)
}

function createTemporaryFolder(path: string): void {
  mkdirSync(path, { recursive: true })
  chmodSync(path, 0o1777)
}

function isClosed(path: string): boolean {
  const status = statSync(path)
  return status.isDirectory() && (status.mode & 0o001) === 0
}

function isInside(path: string, folder: string): boolean {
  return path.startsWith(`${folder}/`)
}

function outermost(paths: string[]): string[] {
  return [...new Set(paths)].filter(path => !paths.some(other => isInside(path, other)))
}

function ancestorsOf(path: string): string[] {
  return path === '/' ? [] : [dirname(path), ...ancestorsOf(dirname(path))]
}
