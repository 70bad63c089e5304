import { createHash } from 'node:crypto'
import { createReadStream, readdirSync, statSync } from 'node:fs'
import { isAbsolute, join } from 'node:path'
import { listPythonFiles } from '../../files/projects/index.ts'
import { listShared, versionOfFiles } from '../../files/sharing/index.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { type PluginReference, pluginsOf } from '../../training/names/plugins.ts'
import { bundlePlugin } from '../../training/plugins/bundle.ts'
import { parseModelReference } from '../../training/spec/index.ts'

/** Tracks the local files that travel with the jobs of a sweep, so that results from different versions of a file are never mixed. */
export class InputFiles {
  readonly #seen = new Map<string, { version: string; digest: string }>()
  /** The Python files of each script's project. Its other files may be results. */
  readonly #code = new Map<string | undefined, string[]>()
  /** The digest of each plug-in with its imports, by reference. */
  readonly #plugins = new Map<string, string>()
  /** The version of each shared path. Its files may be too large to read here, so only their sizes and times count. */
  readonly #shared = new Map<string, string>()

  /** Returns the digests of a job's files. Each file is read once. */
  async digestsOf(spec: JobSpec, signal: AbortSignal): Promise<string[]> {
    const digests: string[] = []
    for (const file of await this.#filesOf(spec)) {
      if (!this.#seen.has(file)) {
        const version = versionOf(file)
        const hash = createHash('sha256')
        for await (const chunk of createReadStream(file)) {
          signal.throwIfAborted()
          hash.update(chunk)
        }
        this.#seen.set(file, { version, digest: hash.digest('hex') })
      }
      digests.push(this.#seen.get(file)!.digest)
    }
    for (const plugin of pluginsOf(spec)) {
      if (!this.#plugins.has(plugin.reference)) this.#plugins.set(plugin.reference, digestOf(plugin))
      digests.push(this.#plugins.get(plugin.reference)!)
    }
    for (const path of spec.share ?? []) {
      if (!this.#shared.has(path)) this.#shared.set(path, await versionOfShared(path, signal))
      digests.push(this.#shared.get(path)!)
    }
    return digests
  }

  /** Returns one of a job's files that has been modified since it was read. */
  async changed(spec: JobSpec): Promise<string | undefined> {
    for (const path of spec.share ?? []) if ((await versionOfShared(path)) !== this.#shared.get(path)) return path
    const file = [...filesOf(spec), ...(this.#code.get(spec.project) ?? [])].find(file => versionOf(file) !== this.#seen.get(file)?.version)
    return file ?? pluginsOf(spec).find(plugin => digestOf(plugin) !== this.#plugins.get(plugin.reference))?.reference
  }

  async #filesOf(spec: JobSpec): Promise<string[]> {
    const { project } = spec
    if (project !== undefined && !this.#code.has(project)) this.#code.set(project, await listPythonFiles(project, { shared: spec.share }))
    return [...filesOf(spec), ...(this.#code.get(project) ?? [])]
  }
}

async function versionOfShared(path: string, signal?: AbortSignal): Promise<string> {
  return versionOfFiles((await listShared(path, { signal })).files)
}

function digestOf(plugin: PluginReference): string {
  return createHash('sha256').update(bundlePlugin(plugin).code).digest('hex')
}

function filesOf({ model, engine, weights }: JobSpec): string[] {
  const isFolder = weights !== undefined && statSync(weights, { throwIfNoEntry: false })?.isDirectory()
  const shards = isFolder ? readdirSync(weights).filter(name => name.endsWith('.safetensors')) : []
  const names = [parseModelReference(model, engine).file, weights, ...shards.sort().map(name => join(weights!, name))]
  return names.filter(name => typeof name === 'string').filter(name => isAbsolute(name) && versionOf(name) !== '')
}

function versionOf(file: string): string {
  const stats = statSync(file, { throwIfNoEntry: false })
  return stats?.isFile() ? `${stats.size} ${stats.mtimeMs}` : ''
}
