import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { Deployments } from '../../actors/deploy/deployments.ts'
import { Actors } from '../../actors/deploy/service.ts'
import { actor } from '../../actors/index.ts'
import { silentLogger, systemClock } from '../../common/index.ts'
import { type MemberSignature, signAsMember, verifyMember } from '../../mesh/index.ts'
import { newAuthority } from '../mesh/fixtures.ts'
import { Meshes } from './meshes.ts'

const member = newAuthority()

/** Returns the actor service of a node's current incarnation. */
function serviceOf(t: Test, meshes: Meshes, peer: string) {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-service-'))
  const { mesh, runtime } = meshes.node(peer)
  const signed = {
    ...mesh,
    sign: (bytes: Uint8Array) => signAsMember(member, bytes),
    verify: (bytes: Uint8Array, signature: MemberSignature) => verifyMember(member, bytes, signature)
  }
  const deployments = new Deployments({ mesh: signed, clock: systemClock, logger: silentLogger, folder })
  t.teardown(async () => {
    await deployments.close()
    rmSync(folder, { recursive: true, force: true })
  })
  return { deployments, actors: new Actors(signed, runtime, deployments) }
}

const traits = { methods: ['add'], fenced: true, runs: false, hasDown: false }
const counter = (n: number) => ({ version: `bafyversion${n}`, defined: 'counter', traits })

t.test('following an actor resumes without duplicates after its node restarts', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [a, b] = [serviceOf(t, meshes, 'a'), serviceOf(t, meshes, 'b')]
  a.deployments.names.deploy('counter', counter(1), false)
  const caller = new AbortController()
  const lines = a.actors.logs('counter/x', { live: true, signal: caller.signal })[Symbol.asyncIterator]()
  const first = lines.next()
  b.deployments.logs.add('counter/x', 'info', 'one')
  t.match(await first, { value: { node: 'b', text: 'one' } })
  meshes.cut(['a'], ['b'])
  b.deployments.logs.add('counter/x', 'info', 'meanwhile')
  meshes.heal()
  t.match(await lines.next(), { value: { node: 'b', text: 'meanwhile' } }, 'what it had said before is not said again')
  meshes.kill('b')
  await meshes.restart('b')
  const again = serviceOf(t, meshes, 'b')
  const next = lines.next()
  again.deployments.logs.add('counter/x', 'info', 'two')
  t.match(await next, { value: { node: 'b', text: 'two' } })
  a.deployments.logs.add('counter/x', 'info', 'three')
  t.match(await lines.next(), { value: { node: 'a', text: 'three' } })
  caller.abort()
  t.same(await lines.next(), { done: true, value: undefined })
})

t.test('a cancelled call changes nothing, and one that waits for members ends', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const { deployments, actors } = serviceOf(t, meshes, 'a')
  for (const n of [1, 2]) deployments.names.deploy('counter', counter(n), false)
  const given = { signal: AbortSignal.abort() }
  const before = await actors.deployments()
  const calls: Promise<unknown>[] = [
    actors.rollBack('counter', given),
    actors.undeploy('counter', given),
    actors.erase('counter/x', given),
    actors.deployments(given),
    actors.policy({ memory: 512 }, given)
  ]
  for (const call of calls) await t.rejects(() => call, { name: 'AbortedError' })
  t.same(await actors.deployments(), before)
  t.not((await actors.policy()).memory, 512)

  const asked = Promise.withResolvers<void>()
  meshes.node('b').mesh.handle('/gradmesh/deployment-known/1.0.0', (_, { signal }) => {
    asked.resolve()
    return new Promise((_, reject) => signal.addEventListener('abort', reject))
  })
  const caller = new AbortController()
  const undeployed = actors.undeploy('counter', { signal: caller.signal })
  await asked.promise
  caller.abort()
  await t.rejects(undeployed, { name: 'AbortedError' })
})

t.test("the logs of a program's own actor can be read from every node", async t => {
  const services = new Map<string, ReturnType<typeof serviceOf>>()
  const meshes = await Meshes.of(t, ['a', 'b'], peer => ({
    deployed: {
      kind: () => undefined,
      actorLogger: (name, logger) => services.get(peer)!.deployments.actorLogger(name, logger),
      checkTarget: () => {},
      drain: async () => {},
      close: async () => {}
    }
  }))
  for (const peer of ['a', 'b']) services.set(peer, serviceOf(t, meshes, peer))
  const Own = actor('own', { calls: { say: ({ logger }) => logger.warn('hot', { celsius: 90 }) } })
  const { runtime } = meshes.node('b')
  runtime.register(Own)
  await runtime.at(Own, 'x').call('say')
  const lines = []
  for await (const line of services.get('a')!.actors.logs('own/x')) lines.push(line)
  t.match(lines, [{ node: 'b', level: 'warn', text: 'hot { celsius: 90 }' }])
  await t.rejects(services.get('a')!.actors.logs('nobody/x')[Symbol.asyncIterator]().next(), { name: 'NotFoundError' })
})
