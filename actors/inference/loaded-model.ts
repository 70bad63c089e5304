import { type ChildProcess, fork } from 'node:child_process'
import { once } from 'node:events'
import { CrashedError, fromWireError } from '../../common/index.ts'
import { childArgs, moduleUrl, startOf } from '../runtime/index.ts'
import { type InferenceService, withJobModel } from './client.ts'
import type { ModelReply } from './model-process.ts'
import type { InputTensor } from './types.ts'

/** A job's model in a process of its own. It computes one batch at a time. */
export class LoadedModel {
  /** The result of the actor's `describe` call. */
  signature: unknown
  readonly #child: ChildProcess
  /** Aborts when the process has ended. */
  readonly #ended = new AbortController()

  private constructor(folder: string) {
    const entry = startOf(moduleUrl(import.meta.url, './model-process'))
    this.#child = fork(entry, [folder], { execArgv: childArgs(), serialization: 'advanced', stdio: ['ignore', 'ignore', 'inherit', 'ipc'] })
    const end = (reason: unknown) => this.#ended.abort(new CrashedError(`the model's process has ended (${reason}); call it again`))
    this.#child.on('error', error => end(error.message)).on('exit', (code, signal) => end(signal ?? `exit code ${code}`))
  }

  /** @throws NotFoundError if there is no such job, InvalidParametersError if it has no ONNX model */
  static load(service: Pick<InferenceService, 'job' | 'file' | 'files'>, job: string): Promise<LoadedModel> {
    const start = async (folder: string) => {
      const model = new LoadedModel(folder)
      try {
        model.signature = await model.#reply()
        return model
      } catch (error) {
        model.close()
        throw error
      }
    }
    return withJobModel(service, job, start, { purpose: 'actor' })
  }

  get hasEnded(): boolean {
    return this.#ended.signal.aborted
  }

  async run(inputs: Record<string, InputTensor>): Promise<unknown> {
    this.#ended.signal.throwIfAborted()
    this.#child.send(inputs)
    return await this.#reply()
  }

  close(): void {
    this.#child.kill('SIGKILL')
  }

  async #reply(): Promise<unknown> {
    const { signal } = this.#ended
    const [reply] = (await once(this.#child, 'message', { signal }).catch(() => signal.throwIfAborted())) as [ModelReply]
    if ('error' in reply) throw fromWireError(reply.error)
    return reply.value
  }
}
