import { createHandle } from '../../actors/runtime/client.ts'
import type {
  ActorCallOptions,
  ActorService,
  ActorStatus,
  Deployed,
  DeploymentStatus,
  DeployOptions,
  LogLine,
  Policy,
  ProcessStatus,
  RollBackOptions,
  SetStateOptions,
  SetStateResult,
  StoredState,
  Told
} from '../../actors/runtime/index.ts'
import type { Transport } from '../../web/client/index.ts'
import { HttpCalls, stateFromJson, stateToJson } from '../../web/client/index.ts'

/** Implements the actor service by calling a node's control socket. */
export class ActorClient implements ActorService {
  readonly #node: Transport

  constructor(node: Transport) {
    this.#node = node
  }

  deploy(code: Uint8Array, { name, api, now = false, signal }: DeployOptions = {}): Promise<Deployed> {
    const query = new URLSearchParams({
      now: String(now),
      ...(name === undefined ? {} : { name }),
      ...(api === undefined ? {} : { api: String(api) })
    })
    return this.#node.json({ method: 'POST', path: `/deployments?${query}`, body: code, signal })
  }

  rollBack(name: string, { signal, ...body }: RollBackOptions = {}): Promise<Deployed> {
    return this.#node.json({ method: 'POST', path: `/deployments/${encodeURIComponent(name)}/rollback`, body, signal })
  }

  undeploy(name: string, { signal }: { signal?: AbortSignal } = {}): Promise<Told> {
    return this.#node.json({ method: 'POST', path: `/deployments/${encodeURIComponent(name)}/undeploy`, signal })
  }

  async erase(address: string, { signal }: { signal?: AbortSignal } = {}): Promise<void> {
    await this.#node.json({ method: 'POST', path: `/actors/${encodeURIComponent(address)}/erase`, signal })
  }

  async getState(address: string, { signal }: { signal?: AbortSignal } = {}): Promise<StoredState> {
    const stored = await this.#node.json<StoredState>({ method: 'GET', path: `/actors/${encodeURIComponent(address)}/state`, signal })
    return { ...stored, state: stateFromJson(stored.state) }
  }

  setState(address: string, state: unknown, { version, signal }: SetStateOptions = {}): Promise<SetStateResult> {
    const body = { state: stateToJson(state), version }
    return this.#node.json({ method: 'POST', path: `/actors/${encodeURIComponent(address)}/state`, body, signal })
  }

  kill(address: string, { signal }: { signal?: AbortSignal } = {}): Promise<string[]> {
    return this.#node.json({ method: 'POST', path: `/actors/${encodeURIComponent(address)}/kill`, signal })
  }

  deployments({ signal }: { signal?: AbortSignal } = {}): Promise<DeploymentStatus[]> {
    return this.#node.json({ method: 'GET', path: '/deployments', signal })
  }

  async call(address: string, method: string, argument: unknown, { deadline, signal, node }: ActorCallOptions = {}): Promise<unknown> {
    const path = `/actors/${encodeURIComponent(address)}/call`
    return (await this.#node.json<{ value: unknown }>({ method: 'POST', path, body: { method, argument, deadline, node }, signal })).value
  }

  at: ActorService['at'] = (type, key) => createHandle(new HttpCalls(this.#node), type, key)

  actors({ signal }: { signal?: AbortSignal } = {}): Promise<ActorStatus[]> {
    return this.#node.json({ method: 'GET', path: '/actors', signal })
  }

  processes({ signal }: { signal?: AbortSignal } = {}): Promise<ProcessStatus[]> {
    return this.#node.json({ method: 'GET', path: '/processes', signal })
  }

  async *logs(address: string, { live = false, signal }: { live?: boolean; signal?: AbortSignal } = {}): AsyncGenerator<LogLine> {
    yield* this.#node.lines<LogLine>({ method: 'GET', path: `/actors/${encodeURIComponent(address)}/log?live=${live}`, signal })
  }

  policy(change?: Partial<Policy>, { signal }: { signal?: AbortSignal } = {}): Promise<Policy> {
    return this.#node.json({ ...(change === undefined ? { method: 'GET' } : { method: 'POST', body: change }), path: '/policy', signal })
  }
}
