import { existsSync, readdirSync, rmSync, statSync } from 'node:fs'
import { mkdir, mkdtemp, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { pathToFileURL } from 'node:url'
import { MalformedError, NotFoundError, OverloadedError } from '../../common/index.ts'
import { createFolderAtomically, writeAtomically } from '../../system/disk/index.ts'
import { checkCode, type SignedManifest } from './manifest.ts'
import { splitBundle } from './model-files.ts'

const CODE = 'bundle.mjs'
/** What follows the code in a bundle that has ONNX files. */
const MODELS = 'models.bin'
const ENVELOPE = 'manifest.cbor'
/** Limits on the number and total size of the bundles on one node. */
const MAX_BUNDLES = 4096
const MAX_BYTES = 4 * 1024 * 1024 * 1024
const VERSION_PATTERN = /^[a-z0-9]{1,128}$/

/** Stores bundles on this node's disk. Each bundle has its own folder, which is created atomically. */
export class CodeStore {
  readonly #folder: string

  constructor(folder: string) {
    this.#folder = folder
    // Remove the drafts that an earlier run of this node left behind.
    for (const entry of this.#entries()) if (!VERSION_PATTERN.test(entry)) rmSync(join(folder, entry), { recursive: true, force: true })
  }

  versions(): string[] {
    return this.#entries().filter(entry => VERSION_PATTERN.test(entry))
  }

  has(version: string): boolean {
    return VERSION_PATTERN.test(version) && existsSync(join(this.#folder, version))
  }

  /** Returns the encoded signed manifest as it was received. @throws NotFoundError */
  async envelope(version: string): Promise<Uint8Array> {
    return await this.#read(version, ENVELOPE)
  }

  /** Returns the whole bundle, with its ONNX files. */
  async code(version: string): Promise<Uint8Array> {
    const code = await this.#read(version, CODE)
    return existsSync(join(this.#path(version), MODELS)) ? Buffer.concat([code, await this.#read(version, MODELS)]) : code
  }

  bytesOf(version: string): number {
    const sizeOf = (file: string): number => statSync(join(this.#path(version), file), { throwIfNoEntry: false })?.size ?? 0
    return sizeOf(CODE) + sizeOf(MODELS)
  }

  /** Returns the code's URL and the folder that a process must be allowed to read. @throws MalformedError if the file has changed */
  async open(signed: SignedManifest): Promise<{ url: string; read: string }> {
    const { version } = signed
    checkCode(signed, await this.code(version))
    const read = join(this.#folder, version)
    return { url: pathToFileURL(join(read, CODE)).href, read }
  }

  /**
   * Stores a bundle. If it is already stored, only the envelope is replaced, because the previous signer may no longer be a member.
   *
   * @param code - code that the caller has already checked against the manifest
   * @throws OverloadedError if the store is full
   */
  async put({ version, envelope }: Pick<SignedManifest, 'version' | 'envelope'>, code: Uint8Array): Promise<void> {
    if (this.has(version)) return await writeAtomically(join(this.#path(version), ENVELOPE), envelope)
    const sizes = this.versions().map(stored => this.bytesOf(stored))
    if (sizes.length >= MAX_BUNDLES || sizes.reduce((sum, size) => sum + size, code.byteLength) > MAX_BYTES) {
      throw new OverloadedError(`this node's bundle store is full (${sizes.length} bundles)`)
    }
    await createFolderAtomically(this.#path(version), async folder => {
      const parts = splitBundle(code)
      await writeFile(join(folder, CODE), parts.code, { flush: true })
      if (parts.rest.length > 0) await writeFile(join(folder, MODELS), parts.rest, { flush: true })
      await writeFile(join(folder, ENVELOPE), envelope, { flush: true })
    })
  }

  /** Writes the code to a temporary folder that exists until `use` settles. */
  async draft<T>(code: Uint8Array, use: (folder: string, url: string) => Promise<T>): Promise<T> {
    await mkdir(this.#folder, { recursive: true, mode: 0o700 })
    const folder = await mkdtemp(join(this.#folder, 'draft-'))
    try {
      await writeFile(join(folder, CODE), splitBundle(code).code, { flush: true })
      return await use(folder, pathToFileURL(join(folder, CODE)).href)
    } finally {
      await rm(folder, { recursive: true, force: true })
    }
  }

  async remove(version: string): Promise<void> {
    await rm(this.#path(version), { recursive: true, force: true })
  }

  /** Returns when the bundle's folder was last modified, in milliseconds since 1970. */
  async modifiedAt(version: string): Promise<number> {
    return (await stat(this.#path(version))).mtimeMs
  }

  #entries(): string[] {
    try {
      return readdirSync(this.#folder)
    } catch {
      return []
    }
  }

  async #read(version: string, file: string): Promise<Uint8Array> {
    try {
      return await readFile(join(this.#path(version), file))
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === 'ENOENT') throw new NotFoundError(`this node does not hold bundle ${version}`)
      throw error
    }
  }

  #path(version: string): string {
    if (!VERSION_PATTERN.test(version)) throw new MalformedError(`invalid bundle version ${JSON.stringify(version.slice(0, 80))}`)
    return join(this.#folder, version)
  }
}
