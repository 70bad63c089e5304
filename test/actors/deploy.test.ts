// runs long
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { PassThrough } from 'node:stream'
import { encode } from 'cborg'
import t, { type Test } from 'tap'
import { contentId } from '../../actors/content.ts'
import { bundleModule } from '../../actors/deploy/bundle.ts'
import { CodeStore } from '../../actors/deploy/code-store.ts'
import { Delivery } from '../../actors/deploy/delivery.ts'
import { Deployments } from '../../actors/deploy/deployments.ts'
import { environmentOf, mergeEnvironment, visiblePolicy, withoutSecrets } from '../../actors/deploy/environment.ts'
import { checkCode, type Manifest, openManifest, RUNTIME_API, sealManifest } from '../../actors/deploy/manifest.ts'
import { Names } from '../../actors/deploy/names.ts'
import { policyOf, readPolicy, writePolicy } from '../../actors/deploy/policy.ts'
import * as face from '../../actors/sandbox/face.ts'
import { framedPort } from '../../actors/sandbox/frames.ts'
import { defaultLimits, Watchdog } from '../../actors/sandbox/watchdog.ts'
import { type Clock, rendezvousOrder, silentLogger } from '../../common/index.ts'
import * as gradmesh from '../../index.ts'
import { type Authority, createIdentity, type MemberSignature, savedAuthority, signAsMember, verifyMember } from '../../mesh/index.ts'
import { admittedBy, newAuthority } from '../mesh/fixtures.ts'
import { Meshes, until } from './meshes.ts'

const code = new TextEncoder().encode('export const nothing = 0\n')
const traits = { methods: ['add'], fenced: true, runs: false, hasDown: false }
const manifest: Manifest = {
  api: RUNTIME_API,
  code: contentId(code),
  bytes: code.byteLength,
  actors: [{ name: 'counter', defined: 'counter', traits }]
}

const signer = (authority: Authority) => (bytes: Uint8Array) => signAsMember(authority, bytes)
const verifier = (authority: Authority) => (bytes: Uint8Array, signed: MemberSignature) => verifyMember(authority, bytes, signed)

function folder(t: Test): string {
  const path = mkdtempSync(join(tmpdir(), 'gradmesh-code-'))
  // Data from other nodes may still be being written to disk.
  t.teardown(() => rmSync(path, { recursive: true, force: true, maxRetries: 20 }))
  return path
}

t.test("a bundle's contents, requirements and member signature can be verified", async t => {
  const member = newAuthority()
  const verify = verifier(admittedBy(member))
  const sealed = sealManifest(manifest, signer(member))
  t.same(openManifest(sealed.envelope, sealed.version, verify).manifest, manifest)
  t.equal(sealManifest(manifest, signer(admittedBy(member))).version, sealed.version, 'the version does not depend on the signer')
  checkCode(sealed, code)

  const refused = (envelope: Uint8Array, name: string, message: RegExp, version = sealed.version) =>
    t.throws(() => openManifest(envelope, version, verify), { name, message })
  t.throws(() => checkCode(sealed, code.subarray(1)), { name: 'MalformedError', message: /its manifest names/ })
  const other = sealManifest({ ...manifest, bytes: 1 }, signer(member))
  refused(other.envelope, 'MalformedError', /received a different manifest/)
  refused(new Uint8Array(3), 'MalformedError', /not dag-cbor|manifest/)
  refused(sealed.envelope.slice(0, -1), 'MalformedError', /not dag-cbor/)

  const forged = { ...member, identity: { ...member.identity, sign: () => new Uint8Array(64) } }
  refused(sealManifest(manifest, signer(forged)).envelope, 'AdmissionError', /signature .* is wrong/)
  refused(sealManifest(manifest, signer(newAuthority())).envelope, 'AdmissionError', /is of mesh/)
  const stranger = createIdentity()
  const borrowed = { ...member, identity: stranger }
  refused(sealManifest(manifest, signer(borrowed)).envelope, 'AdmissionError', /its holder is/)
  const process = createIdentity()
  const trainer = savedAuthority(process, member.mesh, member.certifyTrainer(process.peer))
  refused(sealManifest(manifest, signer(trainer)).envelope, 'AdmissionError', /is a trainer/)
  const newer = sealManifest({ ...manifest, api: RUNTIME_API + 1 }, signer(member))
  refused(newer.envelope, 'VersionError', /update gradmesh/, newer.version)
  const wrong = sealManifest({ ...manifest, actors: [] }, signer(member))
  refused(wrong.envelope, 'MalformedError', /actors/, wrong.version)
})

/** Creates nodes that store bundles. The last one has the authority of another mesh. */
async function holders(t: Test, names: string[]) {
  const meshes = await Meshes.of(t, [...names, 'stranger'])
  const member = newAuthority()
  return [...names, 'stranger'].map(name => {
    const authority = name === 'stranger' ? newAuthority() : name === names[0] ? member : admittedBy(member)
    const store = new CodeStore(folder(t))
    const alive = () => names
    const mesh = { ...meshes.node(name).mesh, alive: name === 'stranger' ? () => [...names, name] : alive, verify: verifier(authority) }
    return { name, authority, store, delivery: new Delivery(mesh, store, silentLogger) }
  })
}

t.test('a bundle is stored by the first members in its rendezvous order, and any other member can fetch it', async t => {
  const nodes = await holders(t, ['a', 'b', 'c', 'd', 'e'])
  const [first] = nodes
  const sealed = sealManifest(manifest, signer(first!.authority))
  const { version } = sealed
  await first!.store.put(sealed, code)
  const kept = await first!.delivery.spread(version)
  t.same(kept, first!.delivery.keepers(version))
  t.equal(kept.length, 3)
  for (const { name, store } of nodes.slice(1)) t.equal(store.versions().includes(version), kept.includes(name), name)
  await first!.store.remove(version)
  for (const { delivery, store } of nodes.slice(0, 5)) {
    t.same((await delivery.obtain(version)).manifest, manifest)
    t.same(new Uint8Array(await store.code(version)), code)
  }
  await t.rejects(first!.delivery.obtain('bafyabsent'), { name: 'NotFoundError', message: /no live member holds/ })
  await t.rejects(first!.delivery.obtain('../etc'), { name: 'MalformedError', message: /invalid bundle version/ })
})

t.test('code whose signer has been revoked runs again when another member deploys it', async t => {
  const [a, b] = (await holders(t, ['a', 'b'])) as Awaited<ReturnType<typeof holders>>
  // This simulates revoking the node that signed it.
  const gone = sealManifest(manifest, signer(newAuthority()))
  const { version } = gone
  for (const { store } of [a!, b!]) await store.put(gone, code)
  await t.rejects(b!.delivery.obtain(version), { name: 'AdmissionError' })
  await a!.store.put(sealManifest(manifest, signer(a!.authority)), code)
  t.same((await a!.delivery.spread(version)).sort(), ['a', 'b'])
  t.same((await b!.delivery.obtain(version)).manifest, manifest)
})

t.test('cancelling one fetch of a bundle does not affect other callers that wait for it', async t => {
  const [a, b] = (await holders(t, ['a', 'b'])) as Awaited<ReturnType<typeof holders>>
  const sealed = sealManifest(manifest, signer(a!.authority))
  const { version } = sealed
  await a!.store.put(sealed, code)
  const caller = new AbortController()
  const first = b!.delivery.obtain(version, { signal: caller.signal })
  const second = b!.delivery.obtain(version)
  caller.abort()
  await t.rejects(first, { name: 'AbortedError' })
  t.same((await second).manifest, manifest)
})

t.test('a holder that returns the wrong bundle is skipped, and a non-member neither serves nor stores bundles', async t => {
  const [a, b, c, stranger] = (await holders(t, ['a', 'b', 'c'])) as Awaited<ReturnType<typeof holders>>
  const sealed = sealManifest(manifest, signer(a!.authority))
  const { version } = sealed
  await a!.store.put(sealed, new TextEncoder().encode('export const nothing = 1\n'))
  await t.rejects(b!.delivery.obtain(version, { first: 'a' }), { name: 'MalformedError', message: /does not match the content id/ })
  t.same(b!.store.versions(), [], 'and nothing of it stays')
  await c!.store.put(sealed, code)
  await b!.delivery.obtain(version, { first: 'a' })
  t.same(new Uint8Array(await b!.store.code(version)), code)

  const foreign = sealManifest({ ...manifest, bytes: manifest.bytes + 1 }, signer(stranger!.authority))
  await stranger!.store.put(foreign, code)
  t.same(await stranger!.delivery.spread(foreign.version, { members: ['a', 'b', 'c'] }), [], 'deploying from no member')
  for (const { store } of [a!, b!, c!]) t.notOk(store.versions().includes(foreign.version))
  await t.rejects(stranger!.delivery.obtain(version), { name: 'AdmissionError' })
})

/** A clock whose timers the test fires. */
function handClock() {
  const timers = new Set<() => void>()
  const clock: Clock = {
    now: () => performance.now(),
    setTimer(_, callback) {
      timers.add(callback)
      return () => timers.delete(callback)
    }
  }
  const ring = () => {
    const due = [...timers]
    timers.clear()
    for (const callback of due) callback()
  }
  return { clock, ring }
}

t.test('lost bundle replicas are replaced, and a node that leaves hands over its bundles', async t => {
  const names = ['a', 'b', 'c', 'd', 'e']
  const meshes = await Meshes.of(t, names)
  const member = newAuthority()
  const nodes = names.map(name => {
    const path = folder(t)
    const { clock, ring } = handClock()
    const mesh = { ...meshes.node(name).mesh, sign: signer(member), verify: verifier(member) }
    const deployments = new Deployments({ mesh, clock, logger: silentLogger, folder: path })
    deployments.attach({
      registered: [],
      active: () => [],
      activate: () => {},
      deactivate: async () => {},
      wake: () => {},
      startDeviceActors: () => {}
    })
    t.teardown(() => deployments.close())
    return { name, mesh, ring, deployments, store: new CodeStore(join(path, 'bundles')) }
  })
  const sealed = sealManifest(manifest, signer(member))
  const { version } = sealed
  const order = rendezvousOrder(`code/${version}`, names).map(name => nodes.find(n => n.name === name)!)
  const holders = () => order.filter(n => n.store.has(version)).map(n => n.name)
  const [first, second, third, fourth, fifth] = order as [(typeof order)[0], ...typeof order]
  await first.store.put(sealed, code)
  first.deployments.names.deploy('counter', { version, defined: 'counter', traits }, false)
  first.ring()
  await until('three to keep it', () => holders().length === 3)
  t.same(
    holders(),
    [first, second, third].map(n => n!.name)
  )

  meshes.kill(second!.name)
  third!.ring()
  await until('another to keep it', () => fourth!.store.has(version))
  t.notOk(fifth!.store.has(version), 'no more than are needed')
  await first.deployments.drain()
  t.ok(fifth!.store.has(version), 'as many without the one that leaves')
})

t.test("a non-member's deployment is refused and registers no name", async t => {
  const names = ['a', 'b', 'stranger']
  const meshes = await Meshes.of(t, names)
  const member = newAuthority()
  const [a, , stranger] = names.map(name => {
    const mesh = { ...meshes.node(name).mesh, sign: signer(name === 'stranger' ? newAuthority() : member), verify: verifier(member) }
    const deployments = new Deployments({ mesh, clock: handClock().clock, logger: silentLogger, folder: folder(t) })
    // This is what the sandbox process would report.
    deployments.sandboxes.describe = async () => [{ defined: 'counter', traits }]
    t.teardown(() => deployments.close())
    return deployments
  })
  await t.rejects(stranger!.deploy(code), { name: 'AdmissionError' })
  t.equal(a!.names.get('counter'), undefined)
  t.match(await a!.deploy(code), { names: ['counter'], holders: { length: 3 } })
})

t.test(
  'an actor with a loop restarts by itself when its code is replaced immediately, on the same node if it is pinned and fits',
  async t => {
    const { mesh } = (await Meshes.of(t, ['a'])).node('a')
    const signed = { ...mesh, sign: signer(newAuthority()), verify: verifier(newAuthority()) }
    const deployments = new Deployments({ mesh: signed, clock: handClock().clock, logger: silentLogger, folder: folder(t) })
    deployments.sandboxes.prepare = async () => ({ entry: '', read: '' })
    t.teardown(() => deployments.close())
    const done: string[] = []
    deployments.attach({
      registered: [],
      startDeviceActors: () => {},
      active: () =>
        ['loop/x', 'loop/pinned', 'loop/large', 'counter/x'].map(name => {
          return { name, version: 'bafyversion1', epoch: 1, pinned: !name.endsWith('/x'), busy: false, idle: 0 }
        }),
      activate: ({ name }, key) => {
        if (key === 'large') throw new Error('the new version finds no room')
        done.push(`${name}/${key} activated`)
      },
      deactivate: async ({ name }, key) => void done.push(`${name}/${key} ended`),
      wake: name => void done.push(`${name} woken`)
    })
    for (const name of ['loop', 'counter']) {
      const version = { version: 'bafyversion2', defined: name, traits: { ...traits, runs: name === 'loop' } }
      deployments.names.deploy(name, version, false)
      deployments.names.deploy(name, version, true)
    }
    await until('the end of all', () => done.length >= 7)
    const large = ['loop/large ended', 'loop/large woken']
    t.same(done.splice(0).sort(), [
      'counter/x ended',
      ...large,
      'loop/pinned activated',
      'loop/pinned ended',
      'loop/x ended',
      'loop/x woken'
    ])
    deployments.names.undeploy('loop')
    await until('the end of the loops', () => done.length >= 4)
    t.same(done.sort(), ['loop/large ended', 'loop/pinned ended', 'loop/x ended', 'loop/x woken'], 'who finds no code for it gives it up')
  }
)

t.test('a deployment remembers its versions and can switch between them', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [here, there] = [new Names(meshes.node('a').mesh), new Names(meshes.node('b').mesh)]
  const version = (n: number) => ({ version: `bafyversion${n}`, defined: 'counter', traits })
  for (const n of [1, 2, 3]) here.deploy('counter', version(n), false)
  t.equal(there.get('counter')?.current?.version, 'bafyversion3')
  t.equal(there.rollBack('counter', undefined, false).current?.version, 'bafyversion2')
  t.equal(here.rollBack('counter', undefined, true).current?.version, 'bafyversion1')
  t.match(there.get('counter'), { now: true, versions: [{ by: 'a' }, {}, {}] })
  t.throws(() => here.rollBack('counter', undefined, false), {
    name: 'InvalidParametersError',
    message: /before the current one; its versions are/
  })
  t.equal(here.rollBack('counter', 'ersion3', false).current?.version, 'bafyversion3')
  t.throws(() => here.rollBack('counter', 'n3', false), { name: 'InvalidParametersError' }, 'an end that is too short says nothing')
  t.equal(here.rollBack('counter', undefined, false).current?.version, 'bafyversion2')
  there.undeploy('counter')
  t.equal(here.get('counter')?.current, undefined)
  t.throws(() => here.undeploy('counter'), { name: 'NotFoundError' })
  t.throws(() => here.rollBack('absent', undefined, false), { name: 'NotFoundError' })
  t.equal(here.rollBack('counter', undefined, false).current?.version, 'bafyversion2', 'what was ended comes back')
  for (let n = 4; n < 40; n++) here.deploy('counter', version(n), false)
  t.equal(there.get('counter')?.versions.length, 16)
  meshes.node('b').mesh.records.put('deployment', 'broken', new Uint8Array([1, 2]))
  t.same(
    here.list().map(d => d.name),
    ['counter'],
    'an invalid record is ignored'
  )
})

t.test('the policy applies to the whole mesh and is validated', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [a, b] = [meshes.node('a').mesh.records, meshes.node('b').mesh.records]
  t.same(policyOf(a, ['link']), defaultLimits)
  writePolicy(a, { network: ['link', 'names'], memory: 512 })
  t.match(policyOf(b, ['link']), { network: true, memory: 512 * 1048576, stall: 5000 })
  t.equal(policyOf(b, ['link', 'other']).network, false, 'a process has what all of its actors may')
  t.throws(() => writePolicy(b, { stall: -1 }))
  t.equal(readPolicy(b).memory, 512)
  const write = [
    { name: 'link', path: '/data' },
    { name: 'names', path: '/database' }
  ]
  writePolicy(a, { addons: ['link'], write, read: [{ name: 'names', path: '/data/names' }] })
  const granted = { ...defaultLimits, memory: 512 * 1048576, network: true }
  t.same(policyOf(b, ['link']), { ...granted, addons: true, write: ['/data'] })
  t.same(policyOf(b, ['link', 'names']), { ...granted, read: ['/data/names'] }, 'of paths, too, what all of them may')
  t.same(policyOf(b, []), { ...granted, network: false }, 'a bundle whose names are not known yet has nothing')
  for (const path of ['data', '/data/*', '/da\0ta', '']) t.throws(() => writePolicy(a, { read: [{ name: 'link', path }] }))
})

t.test('a variable is left out with a warning if it has two values or none', async t => {
  const saved = withoutSecrets({ env: [{ name: 'a', variable: 'KEY', value: 'xyzzy', secret: true }] }).env
  const regions = ['a', 'b'].map(name => ({ name, variable: 'REGION', value: name }))
  const env = mergeEnvironment(regions, saved)
  const warnings: string[] = []
  const variablesOf = (...names: string[]) => environmentOf(env, names, why => warnings.push(why))
  t.same([variablesOf('b'), variablesOf('a', 'b')], [{ REGION: 'b' }, {}])
  t.match(warnings, [/KEY has no value.*mesh env a --secret KEY/, /REGION is not set, because a and b share a process/])
  const shown = visiblePolicy({ env }).env
  t.same(shown, [{ ...saved[0], missing: true }, ...regions])
  t.same(mergeEnvironment(env, shown), env, 'the mark is not stored')
  t.same(mergeEnvironment(env, [{ name: 'a', variable: 'KEY', value: 'new' }])[0], { ...saved[0], value: 'new' }, 'a secret stays one')
})

t.test("a module gets gradmesh's zod only if its project has none", async t => {
  const path = folder(t)
  const module = join(path, 'a.ts')
  writeFileSync(module, "import { z } from 'zod'\nexport const parsed = z.number().default(7).parse(undefined)\n")
  writeFileSync(join(path, 'bundle.mjs'), await bundleModule(module))
  t.equal((await import(join(path, 'bundle.mjs'))).parsed, 7)
  mkdirSync(join(path, 'node_modules/zod'), { recursive: true })
  writeFileSync(join(path, 'node_modules/zod/index.js'), "export const z = 'the copy of the project'\n")
  t.match(new TextDecoder().decode(await bundleModule(module)), /the copy of the project/)
})

t.test('a module is bundled with its imports, except for this package', async t => {
  const path = folder(t)
  const write = (name: string, text: string) => {
    writeFileSync(join(path, name), text)
    return join(path, name)
  }
  write('step.ts', 'export const step: number = 7 + 34\n')
  const module = write(
    'a.ts',
    "import { actor } from 'gradmesh'\nimport { step } from './step.ts'\nexport const A = actor('a', { calls: { step: () => step } })\n"
  )
  const text = new TextDecoder().decode(await bundleModule(module))
  t.match(text, /7 \+ 34/)
  t.match(text, /import \{ actor \} from "gradmesh"/)
  t.notMatch(text, /: number/)
  const again = new TextDecoder().decode(await bundleModule(module))
  t.equal(again, text, 'the same bytes every time: they are its name')
  const example = new URL('../../examples/url-shortener.ts', import.meta.url).pathname
  t.match(new TextDecoder().decode(await bundleModule(example)), /from "gradmesh"/)
  await t.rejects(bundleModule(join(path, 'absent.ts')), { name: 'InvalidParametersError', message: /cannot be read/ })
  await t.rejects(bundleModule(write('b.ts', 'export const = 1\n')), { name: 'InvalidParametersError', message: /b\.ts:1: Expected/ })
  await t.rejects(bundleModule(write('c.ts', "import 'no-such-package'\n")), {
    name: 'InvalidParametersError',
    message: /c\.ts:1: Could not resolve/
  })
})

t.test('every name that a bundle can import from this package is available', async t => {
  t.same(
    Object.keys(gradmesh).filter(name => !(name in face)),
    []
  )
  t.throws(() => face.join(), { name: 'InvalidParametersError', message: /a deployed actor has no join/ })
  t.equal(face.NotFoundError, gradmesh.NotFoundError)
})

t.test('a process is killed only for exceeding its resource limits', async t => {
  const limits = { ...defaultLimits, memory: 100, stall: 1000 }
  const idle = new Watchdog(limits)
  t.equal(idle.shouldPing({ rss: 1, cpu: 10 }, 100), true, 'the first sign of life is asked for: it has loaded its code then')
  idle.answered(20)
  t.equal(idle.shouldPing({ rss: 1, cpu: 30 }, 500), false, 'one that has not worked is not asked')
  t.equal(idle.reasonToKill({ rss: 1, cpu: 30 }, 1e6), undefined)
  t.match(idle.reasonToKill({ rss: 101, cpu: 30 }, 1e6), /MiB of memory/)
  t.equal(idle.shouldPing({ rss: 1, cpu: 30 }, 30_100), true, 'but after a while: its thread may wait for ever')
  t.match(idle.reasonToKill({ rss: 1, cpu: 30 }, 90_101), /did not yield for 60 s/)

  const busy = new Watchdog(limits)
  busy.shouldPing({ rss: 1, cpu: 0 }, 0)
  t.equal(busy.reasonToKill({ rss: 1, cpu: 1000 }, 50_000), undefined, 'a busy machine is no fault of its own')
  t.match(busy.reasonToKill({ rss: 1, cpu: 1001 }, 50_000), /computed for 1 s without yielding/)
  busy.answered(1000)
  t.equal(busy.shouldPing({ rss: 1, cpu: 1500 }, 51_000), true)
  t.equal(busy.shouldPing({ rss: 1, cpu: 1600 }, 51_100), false, 'one question at a time')
  t.match(busy.reasonToKill({ rss: 1, cpu: 1600 }, 111_001), /did not yield for 60 s/)
  const greedy = new Watchdog(limits)
  for (let at = 0; at < 60_000; at += 1000) {
    greedy.answered(at * 3)
    const why = greedy.reasonToKill({ rss: 1, cpu: at * 3 }, at)
    if (at <= 40_000) t.equal(why, undefined)
    else t.match(why, /more than 2 processors/)
  }
})

t.test('messages on the pipe are reassembled from any chunks, and invalid ones are rejected', async t => {
  const frame = (bytes: Uint8Array) => {
    const header = Buffer.alloc(4)
    header.writeUInt32BE(bytes.byteLength)
    return Buffer.concat([header, bytes])
  }
  const hear = async (chunks: Uint8Array[]) => {
    const pipe = new PassThrough()
    const heard: unknown[] = []
    const broken: string[] = []
    framedPort(pipe, reason => broken.push(reason)).listen(message => heard.push(message))
    for (const chunk of chunks) {
      pipe.write(chunk)
      await new Promise(setImmediate)
    }
    pipe.end()
    await new Promise(setImmediate)
    return { heard, broken }
  }
  const messages = [{ type: 'ready' }, { type: 'reply', id: 1, value: new Uint8Array(1000) }]
  const all = Buffer.concat(messages.map(m => frame(encode(m))))
  for (const size of [1, 3, 999, all.byteLength]) {
    const chunks = Array.from({ length: Math.ceil(all.byteLength / size) }, (_, i) => all.subarray(i * size, (i + 1) * size))
    t.same(await hear(chunks), { heard: messages, broken: [] }, `${size} bytes`)
  }
  t.match(await hear([Buffer.from([255, 255, 255, 255])]), { heard: [], broken: [/too long/] })
  t.same(await hear([all.subarray(0, -1)]), { heard: [messages[0]], broken: [] }, 'a process that exits while writing is not malformed')
  t.match(await hear([frame(new Uint8Array([0xff])), all]), { heard: [], broken: [/CBOR/] }, 'and nothing more is read')
})

t.test("the package pins the bundler's version, because bundles are named by its output", async t => {
  const { dependencies } = JSON.parse(readFileSync(new URL('../../package.json', import.meta.url), 'utf8'))
  t.match(dependencies.esbuild, /^\d/)
})

t.test('a module that imports a missing package is told how to install it', async t => {
  const folder = t.testdir({ 'package.ts': "import '@absent/package/part'", 'file.ts': "import './absent.ts'" })
  await t.rejects(bundleModule(join(folder, 'package.ts')), { exitCode: 2, message: /; run npm install @absent\/package in/ })
  await t.rejects(bundleModule(join(folder, 'file.ts')), { exitCode: 2, message: /Could not resolve ".\/absent.ts"$/ })
})
