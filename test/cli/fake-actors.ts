import type {
  ActorPage,
  ActorService,
  ActorStatus,
  Deployed,
  DeploymentStatus,
  DeployOptions,
  ExportedActor,
  ImportOptions,
  ImportResult,
  ListOptions,
  LogLine,
  Policy,
  ProcessStatus,
  RollBackOptions,
  SetStateOptions,
  SetStateResult,
  StoredState,
  Told
} from '../../actors/index.ts'
import { NotFoundError } from '../../common/index.ts'

const told: Told = { known: 2, members: 3 }
const version = 'bafyreiaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa'

/** An in-memory actor service. It has one deployment, `counter`, whose instance `counter/a` is active. */
export class FakeActors implements ActorService {
  readonly calls: unknown[] = []
  cpu = 0
  // test/actors/map/workers.test.ts runs these on a real node.
  declare tasks: ActorService['tasks']
  declare maps: ActorService['maps']

  async deploy(code: Uint8Array, { name = 'counter', now }: DeployOptions = {}): Promise<Deployed> {
    this.calls.push(['deploy', code.byteLength > 0, name, now])
    return { version, names: [name], holders: ['12D3KooWFakeFakeA'], warnings: ['a warning'], ...told }
  }

  async rollBack(name: string, options: RollBackOptions = {}): Promise<Deployed> {
    this.calls.push(['rollBack', name, options.to, options.now])
    return { version, names: [name], holders: [], warnings: [], ...told }
  }

  async erase(address: string): Promise<boolean> {
    this.calls.push(['erase', address])
    return !address.endsWith('/never')
  }

  state: unknown = { n: Number.NaN, raw: new Uint8Array([1, 2]) }
  granted: Partial<Policy> = {}

  async getState(): Promise<StoredState> {
    return { version: 1, state: this.state, timers: [] }
  }

  async setState(_: string, state: unknown, { version = 1 }: SetStateOptions = {}): Promise<SetStateResult> {
    this.state = state
    return { version, unknownFields: [] }
  }

  stored: ExportedActor[] = [{ address: 'counter/a', version: 1, state: { n: 1 }, timers: [], storage: 'record' }]

  async list({ prefix = '', after = '', limit = 1000 }: ListOptions = {}): Promise<ActorPage> {
    const found = this.stored.filter(({ address }) => address.startsWith(prefix) && address > after)
    const actors = found.slice(0, limit).map(({ address }) => ({ address, storage: 'record' as const }))
    return { actors, next: found.length > limit ? actors.at(-1)!.address : null }
  }

  async *export({ prefix = '' }: ListOptions = {}): AsyncIterable<ExportedActor> {
    yield* this.stored.filter(({ address }) => address.startsWith(prefix))
  }

  async import(actors: readonly ExportedActor[], { replace }: ImportOptions = {}): Promise<ImportResult> {
    const kept = replace ? [] : actors.map(({ address }) => address).filter(address => this.stored.some(old => old.address === address))
    const written = actors.filter(({ address }) => !kept.includes(address))
    this.stored = [...this.stored.filter(old => !written.some(({ address }) => old.address === address)), ...written]
    return { written: written.length, unchanged: 0, kept, withoutCode: [] }
  }

  async kill(address: string): Promise<string[]> {
    return address === 'counter/a' ? ['12D3KooWFakeFakeA'] : []
  }

  async undeploy(name: string): Promise<Told> {
    if (name !== 'counter') throw new NotFoundError(`nothing is deployed under the name ${name}`)
    this.calls.push(['undeploy', name])
    return told
  }

  async deployments(): Promise<DeploymentStatus[]> {
    const before = version.replace(/a$/, 'b')
    const by = '12D3KooWFakeFakeA'
    return [
      {
        name: 'counter',
        current: version,
        methods: ['add', 'get'],
        versions: [
          { version: before, at: 1, by },
          { version, at: 2, by }
        ]
      }
    ]
  }

  async call(address: string, method: string, argument: unknown): Promise<unknown> {
    this.calls.push(['call', address, method, argument])
    return { n: 3, raw: new Uint8Array([1, 2]), large: 2n ** 60n }
  }

  async actors(): Promise<ActorStatus[]> {
    return [{ address: 'counter/a', node: '12D3KooWFakeFakeA', version, epoch: 4, busy: false, idle: 3000 }]
  }

  async processes(): Promise<ProcessStatus[]> {
    this.cpu += 500
    return [
      {
        node: '12D3KooWFakeFakeA',
        names: ['counter'],
        version,
        pid: 4242,
        state: 'running',
        actors: 1,
        memory: 50e6,
        memoryLimit: 256e6,
        cpu: this.cpu,
        network: false
      }
    ]
  }

  async *logs(address: string): AsyncGenerator<LogLine> {
    yield { node: '12D3KooWFakeFakeA', time: 0, level: 'warn', text: `${address} says so` }
  }

  async policy(change: Partial<Policy> = {}): Promise<Policy> {
    return { network: [], childProcesses: [], addons: [], read: [], write: [], memory: 256, cpus: 2, stall: 5, ...this.granted, ...change }
  }
}
