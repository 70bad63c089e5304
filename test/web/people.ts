import type { Test } from 'tap'
import { ControlClient } from '../../cli/control/client.ts'
import { silentLogger } from '../../common/index.ts'
import type { MeshRecord } from '../../mesh/index.ts'
import { Tokens } from '../../node/access/tokens.ts'
import type { AccessService, AuditEntry, JobSpec, Role, SubmitOptions } from '../../node/service-types.ts'
import { socketPath } from '../../web/client/index.ts'
import type { HttpOptions } from '../../web/index.ts'
import { serveNode } from '../../web/server.ts'
import { type FakeInit, goodFiles, goodRun } from '../cli/fake-node.ts'
import { TestWorld } from '../cli/world.ts'

/** The records of a mesh whose nodes all see a change at once. */
export function sharedRecords() {
  const stored = new Map<string, MeshRecord>()
  const listeners: ((record: MeshRecord) => void)[] = []
  return {
    stored,
    define() {},
    list: () => [...stored.values()],
    get: (_: string, key: string) => stored.get(key),
    put(kind: string, key: string, payload: Uint8Array) {
      const record = { kind, key, payload, author: 'node', sequence: 1, expiry: Number.POSITIVE_INFINITY }
      stored.set(key, record)
      for (const listener of listeners) listener(record)
      return record
    },
    on(_: string, listener: (record: MeshRecord) => void) {
      listeners.push(listener)
      return () => {}
    }
  }
}

export function tokensOf(records = sharedRecords(), saved = new Map<string, Uint8Array>()): Tokens {
  const kv = { entries: () => [...saved], put: saved.set.bind(saved), delete: saved.delete.bind(saved) }
  return new Tokens({ mesh: { peer: 'node', records }, kv, logger: silentLogger })
}

/** Serves a fake node with real tokens, whose one job belongs to alice. @param options.proxied - goes through the control socket, as `mesh ui` does */
export async function serveWithTokens(
  t: Test,
  { proxied, events = goodRun(), ...options }: HttpOptions & Pick<FakeInit, 'events'> & { proxied?: boolean } = {}
) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  const tokens = tokensOf()
  const logged: Partial<AuditEntry>[] = []
  const submissions: SubmitOptions[] = []
  const access: AccessService = {
    createToken: async options => ({ ...tokens.create(options, options.caller?.name ?? 'operator'), warnings: [] }),
    tokens: async () => tokens.list(),
    revokeToken: async token => ({ ...tokens.revoke(token), warnings: [] }),
    findToken: async secret => tokens.find(secret),
    audit: async () => ({ entries: [], warnings: [] }),
    record: entry => void logged.push(entry)
  }
  const node = await world.node('node', { events, files: goodFiles })
  await node.submit({ model: 'mlp', data: 'digits' } as JobSpec)
  const [job, submit] = [node.job.bind(node), node.submit.bind(node)]
  Object.assign(node, {
    access,
    job: async (id: string) => ({ ...(await job(id)), owner: 'alice' }),
    submit(spec: JobSpec, how: SubmitOptions) {
      submissions.push(how)
      return submit(spec)
    }
  })
  const service = proxied ? new ControlClient(socketPath(node.stateDir)) : node
  const server = await serveNode(async () => ({ service }), { port: 0, ...options })
  t.teardown(() => server.close())
  const person = (name: string, role: Role) => ({ url: server.url, ...tokens.create({ name, role }, 'operator') })
  return { world, node, server, tokens, logged, submissions, person }
}
