import { UnreachableError } from '../../common/index.ts'
import type { Capabilities, KeyValue, Member } from '../../mesh/index.ts'
import type { RuntimeMesh } from '../runtime-types.ts'

const PEER = 'test-node'

const ignore = (): void => {}
const neverCalled = (): (() => void) => ignore

function unreachable(): never {
  throw new UnreachableError(`a test mesh has only the node ${PEER}, which replicates nothing`)
}

/** Only fenced actors use a node's store, records and agreement, and a test mesh keeps their state in memory. */
export const noStore: KeyValue = {
  get: () => undefined,
  entries: () => [],
  keysBetween: () => [],
  put: unreachable,
  delete: unreachable,
  write: unreachable
}

const noRecords: Partial<RuntimeMesh['records']> = {
  define: ignore,
  get: () => undefined,
  list: () => [],
  on: neverCalled,
  compare: async () => {}
}
const noAgreement: Partial<RuntimeMesh['agreement']> = {
  decided: () => undefined,
  keys: () => [],
  onDecided: neverCalled,
  registerReporter: neverCalled
}

/** A mesh whose only member has the given devices and labels. */
export function loneMesh(kinds: readonly ('cpu' | 'gpu')[], labels: Record<string, string>): RuntimeMesh {
  const counts = { cpu: 0, gpu: 0 }
  const devices = kinds.map(kind => ({
    id: `${kind}:${counts[kind]++}`,
    kind,
    name: `test ${kind}`,
    providers: [kind === 'gpu' ? 'cuda' : 'cpu']
  }))
  const capabilities: Capabilities = { peer: PEER, devices, fabrics: [], labels, free: devices.map(({ id }) => id) }
  const listeners = new Set<(capabilities: Capabilities) => void>()
  return {
    peer: PEER,
    isClient: false,
    hostName: peer => peer,
    alive: () => [PEER],
    members: () => [{ peer: PEER, state: 'alive' } as Member],
    missing: () => [],
    capabilities: peer => (peer === PEER ? capabilities : undefined),
    publishCapabilities(update) {
      Object.assign(capabilities, update)
      for (const listener of listeners) listener(capabilities)
    },
    onCapabilities(listener) {
      listeners.add(listener)
      return () => void listeners.delete(listener)
    },
    onMembers: neverCalled,
    handle: neverCalled,
    handleStream: neverCalled,
    onNotify: neverCalled,
    request: unreachable,
    stream: unreachable,
    notify: () => false,
    catchUp: { isBehind: () => false, isPreserving: () => false, register: neverCalled },
    records: noRecords as RuntimeMesh['records'],
    agreement: noAgreement as RuntimeMesh['agreement']
  }
}
