// Every format that the runtime stores is checked by its reader: data without a version opens, and data of a newer format is refused.
import { decode, encode } from '@ipld/dag-cbor'
import t from 'tap'
import { contentId } from '../../actors/content.ts'
import { openManifest } from '../../actors/deploy/manifest.ts'
import { Names } from '../../actors/deploy/names.ts'
import { policyOf, readPolicy, writePolicy } from '../../actors/deploy/policy.ts'
import { Replicas } from '../../actors/fenced/replicas.ts'
import { open } from '../../actors/fenced/snapshot.ts'
import { decodeState } from '../../actors/state/index.ts'
import { encodeValue } from '../../actors/values.ts'
import { silentLogger } from '../../common/index.ts'
import { Meshes, memoryStore } from './meshes.ts'

const newer = { name: 'MalformedError', message: /format version 2.*upgrade gradmesh/ }
const newerDeployment = { ...newer, message: /format version 3.*upgrade gradmesh/ }

t.test('passivated states, snapshots and replicas', async t => {
  const value = encodeValue(5, 'field')
  const patch = (...format: number[]) => encodeValue([3, [['sn', value]], [], ...format], 'patch')
  const readers = [decodeState, (bytes: Uint8Array) => open([{ cid: '', bytes }], []), (bytes: Uint8Array) => open([], [bytes])]
  for (const read of readers) {
    t.same(read(patch()), { version: 3, fields: new Map([['sn', value]]) })
    t.throws(() => read(patch(2)), newer)
  }
  const store = memoryStore()
  const load = () => new Replicas({ store, logger: silentLogger, reply: () => {} }).names()
  store.put('m/counter/a', encodeValue([1, 1, 0, 0], 'replica'))
  t.same(load(), ['counter/a'])
  store.put('m/counter/a', encodeValue([1, 1, 0, 0, 2], 'replica'))
  t.throws(load, newer)
})

t.test('the policy and deployment records, which are never overwritten when they are newer', async t => {
  const { mesh } = (await Meshes.of(t, ['a'])).node('a')
  const { records } = mesh
  const raise = (kind: string, key: string, format = 3) => {
    const record = decode(records.get(kind, key)!.payload) as object
    records.put(kind, key, encode({ ...record, format }))
  }
  writePolicy(records, { memory: 512 })
  raise('actor-policy', 'mesh', 4)
  for (const use of [() => readPolicy(records), () => policyOf(records, ['x']), () => writePolicy(records, {})]) {
    t.throws(use, { ...newer, message: /format version 4/ })
  }
  records.put('actor-policy', 'mesh', new Uint8Array([1, 2]))
  t.throws(() => readPolicy(records), { message: /damaged/ })
  t.equal(writePolicy(records, { memory: 300 }).memory, 300)

  const names = new Names(mesh)
  const version = { version: 'bafyversion1', defined: 'counter', traits: { methods: [], fenced: true, runs: false, hasDown: false } }
  names.deploy('counter', version, false)
  raise('deployment', 'counter')
  t.equal(names.get('counter'), undefined)
  for (const use of [() => names.deploy('counter', version, false), () => names.undeploy('counter')]) t.throws(use, newerDeployment)
})

t.test('manifests', async t => {
  const manifest = encode({ format: 3, somethingNew: true })
  const envelope = encode({ manifest, signer: 'a', signature: new Uint8Array(1), certificate: new Uint8Array(1) })
  t.throws(() => openManifest(envelope, contentId(manifest, 0x71), () => {}), newerDeployment)
})
