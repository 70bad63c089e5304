/** One spare process, as its node sees it. python/gradmesh_engine/spare/process.py is the other side. */
import { randomUUID } from 'node:crypto'
import { existsSync, mkdirSync, writeFileSync } from 'node:fs'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { temporaryFolderOf } from '../../system/disk/index.ts'
import type { SpareRecipe } from './spare-core.ts'
import { SPARE_FOLDER, type SpareAddress, type Supervisor, startSupervisor } from './supervisor.ts'

/** The supervisor is killed too if it has not ended this long after the spare was. */
const KILL_TIMEOUT_MS = 30_000

export class Spare {
  /** Resolves when a worker can connect, or with undefined if the spare has ended before that. */
  readonly address: Promise<SpareAddress | undefined>
  /** Resolves when nothing is left of the spare, with the reason if it has given one. It never rejects. */
  readonly ended: Promise<string | undefined>
  readonly #temporary = temporaryFolderOf(randomUUID())
  readonly #supervisor: Supervisor

  /** @throws if the temporary folder cannot be written */
  constructor({ command, ...recipe }: SpareRecipe) {
    const folder = join(this.#temporary, SPARE_FOLDER)
    const cwd = join(folder, 'empty')
    mkdirSync(this.#temporary, { mode: 0o700 })
    mkdirSync(cwd, { recursive: true })
    writeFileSync(join(folder, 'recipe.json'), JSON.stringify({ ...recipe, python: command.python }))
    const env = { ...command.env, GRADMESH_SPARE: folder }
    this.#supervisor = startSupervisor({ ...command, env }, { cwd, temporary: this.#temporary })
    const { pid, pipes, cgroup } = this.#supervisor
    const listening = Promise.withResolvers<SpareAddress | undefined>()
    const errors: string[] = []
    createInterface({ input: pipes[1]! }).on('line', line => {
      if (line === 'listening') listening.resolve({ pid: pid!, temporary: this.#temporary, cgroup: cgroup?.path })
    })
    createInterface({ input: pipes[2]! }).on('line', line => errors.push(line))
    this.address = listening.promise
    this.ended = this.#supervisor.exited
      .catch(error => errors.push(error.message))
      .then(async () => {
        listening.resolve(undefined)
        await cgroup?.remove()
        // A supervisor that was killed has left the folder. The system deletes it later if this fails.
        await rm(this.#temporary, { recursive: true, force: true }).catch(() => {})
        for (const pipe of pipes) pipe.destroy()
        return errors.at(-1)
      })
  }

  /** That of its supervisor. */
  get pid(): number | undefined {
    return this.#supervisor.pid
  }

  /** Whether its imports are done. */
  get isReady(): boolean {
    return existsSync(join(this.#temporary, SPARE_FOLDER, 'ready'))
  }

  /** Kills it, also if a worker has taken it over. */
  end(): void {
    this.#supervisor.pipes[0]!.destroy()
    setTimeout(() => this.#supervisor.kill(), KILL_TIMEOUT_MS).unref()
  }
}
