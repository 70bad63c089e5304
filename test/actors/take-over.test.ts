import t from 'tap'
import { contentId } from '../../actors/content.ts'
import { CodeStore } from '../../actors/deploy/code-store.ts'
import { openManifest, RUNTIME_API, sealManifest } from '../../actors/deploy/manifest.ts'
import { type TakeOverInit, takeOver } from '../../actors/deploy/take-over.ts'
import { signAsMember, verifyMember } from '../../mesh/index.ts'
import { admittedBy, folder, newAuthority } from '../mesh/fixtures.ts'

t.test("a revoked node's bundle has this node's signature and the same version before anything is spread", async t => {
  const self = newAuthority()
  const lost = admittedBy(self)
  const { peer } = lost.identity
  const code = new TextEncoder().encode('export {}')
  const actors = ['a', 'b'].map(name => ({ name, defined: name, traits: { methods: [], fenced: false, runs: false, hasDown: false } }))
  const sealed = sealManifest({ api: RUNTIME_API, code: contentId(code), bytes: code.length, actors }, bytes => signAsMember(lost, bytes))
  const store = new CodeStore(folder(t))
  await store.put(sealed, code)
  const obtain = async (version: string) =>
    openManifest(await store.envelope(version), version, (bytes, signed) => verifyMember(self, bytes, signed))
  const current = { version: sealed.version, by: peer }
  const spread: string[] = []
  const init = {
    mesh: { records: { get: () => undefined }, sign: (bytes: Uint8Array) => signAsMember(self, bytes), alive: () => [peer] },
    names: { list: () => actors.map(({ name }) => ({ name, versions: [current], current })), adopt() {} },
    store,
    delivery: { obtain, spread: async (version: string) => spread.push((await obtain(version)).signed.signer) }
  } as unknown as TakeOverInit
  const isRevoked = (node: string) => self.revoked(node) !== undefined
  const left = await takeOver(init, { peer, rollBack: false, isRevoked, revoke: () => self.revoke(peer, Date.now()) })
  t.same([spread, left.warnings, left.deployments.map(({ name }) => name)], [[self.identity.peer], [], ['a', 'b']])
})
